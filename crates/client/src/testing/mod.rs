//! An in-memory lock service for testing code that uses a [`Client`].
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), redlock_client::AcquireError> {
//! use redlock_client::testing::FakeService;
//!
//! let service = FakeService::default();
//! let (ours, theirs) = (service.client(), service.client());
//! let lease = ours.lock("report").acquire().await?;
//! assert!(theirs.lock("report").try_acquire().await?.is_none());
//! service.lose("report");
//! assert!(!lease.is_valid());
//! # Ok(())
//! # }
//! ```

mod table;
mod validation;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use redlock_proto::Holder;
use tokio::sync::mpsc;

use self::table::{LeaseKey, LockTable};
use crate::command::{AcquireOptions, Command};
use crate::lease_state::LeaseState;
use crate::outcome::AcquireError;
use crate::{Client, clock};

/// The interval at which a waiting acquire tries again.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A lock service without proxies or Redis. Its clients exclude each other, and their leases last
/// until they are released, reach their `max_hold`, or are [lost](Self::lose). A lease that is
/// detached, or whose client is shut down, expires after its TTL.
///
/// It supports every lock type, and rejects the requests that a proxy with the default limits
/// rejects. It has no access control, deadlock detection or `take_over`.
#[derive(Clone, Debug, Default)]
pub struct FakeService(Arc<Mutex<ServiceState>>);

#[derive(Debug, Default)]
struct ServiceState {
    table: LockTable,
    last_client: u64,
    /// The longest TTL that the service accepts, or `None` for a proxy's default.
    max_ttl: Option<Duration>,
}

/// One client's connection to a [`FakeService`].
#[derive(Clone, Debug)]
pub(crate) struct FakeConnection {
    service: FakeService,
    client: u64,
}

impl FakeService {
    /// Returns a new client of this service. Must be called within a Tokio runtime.
    pub fn client(&self) -> Client {
        let (sender, commands) = mpsc::unbounded_channel();
        let mut state = self.state();
        state.last_client += 1;
        let connection = FakeConnection { service: self.clone(), client: state.last_client };
        tokio::spawn(connection.clone().serve(commands));
        Client::builder(Vec::<String>::new()).build(sender, Vec::new(), Some(connection))
    }

    /// Ends every lease and `at_most_every` period on the lock `name`. The holders see their leases
    /// as lost.
    pub fn lose(&self, name: &str) {
        self.state().table.lose(name);
    }

    /// Makes acquires and queries fail with [`AcquireError::Unavailable`], or succeed again.
    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.state().table.is_unavailable = is_unavailable;
    }

    /// Simulates an outage of the counter server, or ends it. Acquires then fail with
    /// [`AcquireError::Unavailable`], except that those with
    /// [`best_effort_token`](crate::LockRequest::best_effort_token) get a lease without a token.
    pub fn set_counter_unavailable(&self, is_unavailable: bool) {
        self.state().table.is_counter_unavailable = is_unavailable;
    }

    /// Sets the longest TTL that the service accepts, like a proxy's `limits.max_ttl`. Default: 5
    /// minutes.
    pub fn set_max_ttl(&self, max_ttl: Duration) {
        self.state().max_ttl = Some(max_ttl);
    }

    /// Locks the state, and removes the leases and `at_most_every` periods that have expired.
    fn state(&self) -> MutexGuard<'_, ServiceState> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.table.remove_expired();
        state
    }
}

impl FakeConnection {
    fn key(&self, id: u64) -> LeaseKey {
        LeaseKey { client: self.client, id }
    }

    pub(crate) fn holder(&self, name: &str) -> Result<Option<Holder>, AcquireError> {
        validation::check_name(name).map_err(AcquireError::Invalid)?;
        self.service.state().table.holder(name)
    }

    pub(crate) fn attach(
        &self,
        lock_id: &str,
        id: u64,
        options: &AcquireOptions,
    ) -> Result<Option<(Arc<LeaseState>, bool)>, AcquireError> {
        self.service.state().table.attach(lock_id, self.key(id), options)
    }

    async fn serve(self, mut commands: mpsc::UnboundedReceiver<Command>) {
        let mut is_closed = false;
        loop {
            let has_waiters = self.service.state().table.serve_waiters(self.client);
            let command = tokio::select! {
                command = commands.recv() => command,
                () = clock::sleep_until(clock::now() + POLL_INTERVAL), if has_waiters => continue,
            };

            let ServiceState { table, max_ttl, .. } = &mut *self.service.state();
            match command {
                None => return,
                Some(Command::Attach { .. }) => {}
                Some(Command::Acquire { caller, .. }) if is_closed => {
                    let _ = caller.reply.send(Err(AcquireError::Closed));
                }
                Some(Command::Acquire { id, options, caller, .. }) => {
                    match validation::check(&options, *max_ttl) {
                        Ok(()) => table.enqueue(self.key(id), *options, caller),
                        Err(problem) => {
                            let _ = caller.reply.send(Err(AcquireError::Invalid(problem)));
                        }
                    }
                }
                Some(Command::Release { id, skip_min_hold, reply }) => {
                    let released = table.release(self.key(id), skip_min_hold);
                    if let Some(reply) = reply {
                        let _ = reply.send(Ok(released));
                    }
                }
                Some(Command::Downgrade { id, reply }) => {
                    let _ = reply.send(table.downgrade(self.key(id)));
                }
                Some(Command::Detach { id, reply }) => {
                    let _ = reply.send(table.detach(self.key(id)));
                }
                Some(Command::Close { done }) => {
                    table.close(self.client);
                    is_closed = true;
                    if !table.has_undecided_period(self.client) {
                        commands.close();
                    }
                    let _ = done.send(());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{LossReason, Released};

    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn the_longest_ttl_can_be_raised() {
        let service = FakeService::default();
        let request = service.client().lock("a").ttl(HOUR);
        assert_matches!(request.clone().acquire().await, Err(AcquireError::Invalid(_)));
        service.set_max_ttl(HOUR);
        assert!(request.acquire().await.is_ok());
    }

    #[tokio::test]
    async fn work_that_ends_because_of_the_loss_is_not_a_result() {
        let service = FakeService::default();
        let client = service.client();
        let lose = async |_: &crate::Lease| service.lose("a");
        assert_matches!(
            client.with_lock(client.lock("a"), lose).await,
            Err(crate::WithLockError::Lost(_))
        );
        let mut terms = 0;
        let work = |_| {
            terms += 1;
            let (term, service) = (terms, &service);
            async move {
                if term == 1 {
                    service.lose("a");
                }
                term
            }
        };
        assert_eq!(client.lead(client.lock("a"), work).await, Ok(2));
    }

    #[tokio::test]
    async fn a_waiter_gets_a_lost_lock_and_a_hold_outlasts_its_release() {
        let service = FakeService::default();
        let (first, second) = (service.client(), service.client());
        let lease = first.lock("a").owner("first").acquire().await.unwrap();
        assert_eq!(second.leader("a").await.unwrap().as_deref(), Some("first"));
        let waiter =
            tokio::spawn(second.lock("a").wait(HOUR).at_most_every(HOUR).reason("daily").acquire());
        service.lose("a");
        assert_eq!(lease.lost().await.reason, LossReason::NotHeld);
        assert_eq!(waiter.await.unwrap().unwrap().release().await, Ok(Released::Freed));
        assert_eq!(first.hold("a").await.unwrap().unwrap().reason, "daily");
        assert!(first.lock("a").try_acquire().await.unwrap().is_none());
        service.set_unavailable(true);
        assert_matches!(first.lock("b").try_acquire().await, Err(AcquireError::Unavailable { .. }));
    }

    #[tokio::test]
    async fn a_detached_lease_keeps_its_token_in_another_client() {
        let service = FakeService::default();
        let (first, second) = (service.client(), service.client());
        let lease = first.lock("a").acquire().await.unwrap();
        let (token, lock_id) = (lease.token(), lease.detach().await.unwrap());
        assert!(second.lock("a").try_acquire().await.unwrap().is_none());
        let lease = second.attach(lock_id.as_str(), second.lock("")).await.unwrap().unwrap();
        assert_eq!((lease.token(), lease.release().await), (token, Ok(Released::Freed)));
        assert!(second.attach(lock_id.as_str(), second.lock("")).await.unwrap().is_none());
    }
}
