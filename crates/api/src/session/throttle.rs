//! Limits the concurrency of background session work: automatic renewals, and releases for sessions
//! that end.
//!
//! Thousands of sessions can have such work at once, for example when the host of all their clients
//! stops. The throttle keeps it from filling the nodes' operation queues and delaying requests that
//! clients are waiting for.

use std::time::Duration;

use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::lease::Ttl;
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::node::wire::script_args::MAX_BATCH;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum number of background releases in flight, not counting slow ones.
///
/// A release is slow once it has run for `RELEASE_START_PERIOD`. The limit is low because the
/// releases of closing sessions delay new acquires in each batch sent to a Redis node.
const MAX_STARTING_RELEASES: usize = 8;

/// How long a background release counts towards `MAX_STARTING_RELEASES`.
///
/// A release that takes longer is assumed to be waiting on the network and not on a busy Redis
/// node, so it no longer delays other releases.
const RELEASE_START_PERIOD: Duration = Duration::from_millis(2);

/// Concurrency limits for background renewals and releases, shared by all sessions of a proxy.
pub(super) struct BackgroundWorkLimiter {
    /// The semaphore that limits concurrent background renewals.
    ///
    /// Releases use a separate semaphore, so that they cannot delay renewals.
    renewals: Semaphore,
    releases: Semaphore,
    starting_releases: Semaphore,
}

impl Default for BackgroundWorkLimiter {
    fn default() -> Self {
        // One node batch each, so that the next batch is ready when a node finishes the current
        // one.
        Self {
            renewals: Semaphore::new(MAX_BATCH),
            releases: Semaphore::new(MAX_BATCH),
            starting_releases: Semaphore::new(MAX_STARTING_RELEASES),
        }
    }
}

impl BackgroundWorkLimiter {
    /// Runs a background lock release, after waiting until the concurrency limits allow it.
    pub(super) async fn release<T>(
        &self,
        env: &dyn Env,
        mut release: impl Future<Output = T> + Unpin,
    ) -> T {
        // The semaphores are never closed.
        let _permit = self.releases.acquire().await;
        let start_permit = self.starting_releases.acquire().await;

        tokio::select! {
            biased;
            done = &mut release => return done,
            () = env.sleep_until(env.now() + RELEASE_START_PERIOD) => drop(start_permit),
        }
        release.await
    }

    /// Waits until the concurrency limit allows another background lease renewal.
    ///
    /// Returns the semaphore permit, and `ttl` minus the time waited, so that the wait does not
    /// postpone the lease's new expiry time.
    pub(super) async fn renewal(
        &self,
        router: &NodeGroupRouter,
        ttl: Ttl,
    ) -> (Option<SemaphorePermit<'_>>, Ttl) {
        if let Ok(permit) = self.renewals.try_acquire() {
            return (Some(permit), ttl);
        }
        let began = router.now();
        let permit = self.renewals.acquire().await.ok();
        (permit, shorten_ttl(ttl, router.now() - began))
    }
}

/// Subtracts `by` from `ttl`, but does not go below the minimum TTL.
///
/// Rounding up to the minimum is harmless because a renewal never shortens a lease.
fn shorten_ttl(ttl: Ttl, by: Duration) -> Ttl {
    let left = ttl.as_millis().saturating_sub(ceil_millis(by)).max(Ttl::SHORTEST_MS);
    Ttl::from_millis(left, ttl).unwrap_or(ttl)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use redlockd_redis::node::time_and_random::TokioClockEnv;

    use super::*;

    /// Returns the peak number of concurrent releases if each takes `ms` milliseconds.
    async fn peak_concurrency(ms: u64) -> usize {
        let (throttle, now, peak) = (BackgroundWorkLimiter::default(), Cell::new(0), Cell::new(0));
        let release = async || {
            now.set(now.get() + 1);
            peak.set(peak.get().max(now.get()));
            tokio::time::sleep(Duration::from_millis(ms)).await;
            now.set(now.get() - 1);
        };
        futures::future::join_all(
            (0..2 * MAX_BATCH).map(|_| throttle.release(&TokioClockEnv, Box::pin(release()))),
        )
        .await;
        peak.get()
    }

    #[tokio::test(start_paused = true)]
    async fn release_concurrency_is_low_for_fast_nodes_and_high_for_slow_ones() {
        assert_eq!(
            [peak_concurrency(1).await, peak_concurrency(200).await],
            [MAX_STARTING_RELEASES, MAX_BATCH]
        );
    }

    #[test]
    fn a_delayed_renewal_does_not_extend_the_planned_expiry() {
        let ttl = |ms| Ttl::from_millis(ms, Ttl::LONGEST).unwrap();
        let after = |micros| shorten_ttl(ttl(1_000), Duration::from_micros(micros)).as_millis();
        assert_eq!([0, 1, 2_000, 989_999].map(after), [1_000, 999, 998, 10]);
        assert_eq!(
            after(5_000_000),
            Ttl::SHORTEST_MS,
            "the lease has expired, and a renewal cannot revive it"
        );
    }
}
