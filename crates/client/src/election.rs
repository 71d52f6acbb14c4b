//! Leader election: the process that holds a lock is the leader.

use std::time::Duration;

use super::Client;
use super::lease::Lease;
use super::outcome::AcquireError;
use super::request::LockRequest;
use super::work_output::{Plain, WorkOutput};

impl Client {
    /// Runs `work` whenever this process is the leader, that is, while it holds the lock.
    ///
    /// Waits for the lock indefinitely, ignoring the request's `wait`. If the lease is lost, drops
    /// the `work` future, waits for the lock again and restarts `work`. When `work` completes,
    /// releases the lock and returns its output, unless the request has
    /// [`repeat`](LockRequest::repeat). Dropping the returned future stops the work and leaves the
    /// election.
    ///
    /// With [`at_most_every`](LockRequest::at_most_every), `work` returns a `Result`, or `()` if it
    /// cannot fail. If there is a period, an `Err` ends it, and is returned even with `repeat`.
    ///
    /// ```no_run
    /// # async fn example(client: redlock_client::Client) {
    /// tokio::spawn(async move {
    ///     let scheduler = client.lock("scheduler").owner("machine-1");
    ///     client.lead(scheduler, async |lease| loop { next_job(lease.token()).await }).await
    /// });
    /// # }
    /// # async fn next_job(_token: Option<redlock_client::Token>) {}
    /// ```
    pub async fn lead<W: Future<Output: WorkOutput<K>>, K>(
        &self,
        request: LockRequest<K>,
        mut work: impl FnMut(Lease) -> W,
    ) -> Result<W::Output, AcquireError> {
        let request = request.wait(Duration::MAX).into_kind::<Plain>();
        let has_period = request.lock.min_hold.is_some();
        loop {
            let lease = request.clone().acquire().await?;
            let done = lease.run_block(work(lease.clone_guard()), W::Output::is_failure).await;
            if let Ok(done) = lease.release_after(done).await
                && (!request.repeats || (has_period && done.is_failure()))
            {
                return Ok(done);
            }
        }
    }

    /// Returns the owner label of the current leader, or of the holder of any lock. The label is
    /// empty if the holder set none. Returns `None` if the lock is free.
    pub async fn leader(&self, name: impl Into<String>) -> Result<Option<String>, AcquireError> {
        Ok(self.holder(name.into()).await?.map(|holder| holder.owner))
    }
}
