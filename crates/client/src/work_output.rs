//! Decides from the output of a block's work whether its `at_most_every` period counts.

/// The kind of a [`LockRequest`](crate::LockRequest) without a period. Its work can return anything.
#[derive(Clone, Copy, Debug)]
pub enum Plain {}

/// The kind of a [`LockRequest`](crate::LockRequest) after
/// [`at_most_every`](crate::LockRequest::at_most_every). Its work returns a `Result`, or `()` if it
/// cannot fail.
#[derive(Clone, Copy, Debug)]
pub enum Periodic {}

/// The output of work that runs under a request of the kind `K`.
#[diagnostic::on_unimplemented(
    message = "work with `at_most_every` must return a `Result` or `()`, not `{Self}`",
    note = "`Ok` keeps the period, and `Err` ends it so that the work can be retried"
)]
pub trait WorkOutput<K> {
    /// Returns whether the work has failed, which ends its period.
    fn is_failure(&self) -> bool;
}

impl<T> WorkOutput<Plain> for T {
    fn is_failure(&self) -> bool {
        false
    }
}

impl<T, E> WorkOutput<Periodic> for Result<T, E> {
    fn is_failure(&self) -> bool {
        self.is_err()
    }
}

impl WorkOutput<Periodic> for () {
    fn is_failure(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::Client;
    use crate::testing::FakeService;

    const HOUR: Duration = Duration::from_secs(3_600);

    async fn is_free(client: &Client, name: &str) -> bool {
        client.lock(name).try_acquire().await.unwrap().is_some()
    }

    #[tokio::test]
    async fn only_an_error_ends_the_period() {
        let client = FakeService::default().client();
        let hourly = |name| client.lock(name).at_most_every(HOUR);

        for (block, leader, output) in [("a", "b", Ok(7)), ("c", "d", Err("no input"))] {
            assert_eq!(client.with_lock(hourly(block), async |_| output).await, Ok(output));
            assert_eq!(client.lead(hourly(leader), async |_| output).await, Ok(output));

            assert_eq!(is_free(&client, block).await, output.is_err());
            assert_eq!(is_free(&client, leader).await, output.is_err());
        }

        client.with_lock(hourly("e"), async |_| {}).await.unwrap();
        assert!(!is_free(&client, "e").await);
    }

    #[tokio::test]
    async fn an_error_ends_a_repeating_leader_instead_of_repeating_without_a_pause() {
        let client = FakeService::default().client();
        let request = client.lock("a").at_most_every(Duration::from_millis(10)).repeat();
        let mut outputs = [Ok(()), Ok(()), Err(3)].into_iter();

        let work = |_| std::future::ready(outputs.next().unwrap());
        assert_eq!(client.lead(request, work).await, Ok(Err(3)));
    }

    #[tokio::test]
    async fn a_repeating_leader_without_a_period_continues_after_an_error() {
        let client = FakeService::default().client();
        let request = client.lock("a").at_most_every(None).repeat();
        let (runs, mut started) = tokio::sync::mpsc::unbounded_channel();

        let work = |_| {
            runs.send(()).unwrap();
            async {
                tokio::task::yield_now().await;
                Err::<(), _>("no input")
            }
        };
        tokio::select! {
            result = client.lead(request, work) => panic!("the leader returned {result:?}"),
            () = async { for _ in 0..3 { started.recv().await; } } => {}
        }
    }

    #[tokio::test]
    async fn the_error_of_an_inner_block_does_not_end_the_outer_period() {
        let client = FakeService::default().client();
        let request = client.lock("a").at_most_every(HOUR).reentrant();

        let inner = async |_: &_| Err::<(), _>("no input");
        let outer = async |_: &_| client.with_lock(request.clone(), inner).await;
        assert_eq!(client.with_lock(request.clone(), outer).await, Ok(Ok(Err("no input"))));
        assert!(!is_free(&client, "a").await);
    }
}
