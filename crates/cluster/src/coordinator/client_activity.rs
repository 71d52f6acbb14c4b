//! Tracks whether several clients are active, so that the proxy can share capacity fairly.
//!
//! A single client may use the full capacity of the proxy and the nodes. With several clients, bulk
//! work is split into small steps and other requests are served in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use redlockd_redis::node::time_and_random::Env;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// How long a client counts as active after its last message.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

/// The maximum number of idle connections that become active before other tasks get to run.
const MAX_RESUMES_PER_YIELD: usize = 16;

/// The time by which each queued connection delays the first read of a newly active one.
///
/// This is an upper bound. It matters when many idle connections become active at once.
const RESUME_DELAY_PER_CONNECTION: Duration = Duration::from_micros(200);

/// The maximum time for which an idle connection that becomes active again is throttled.
///
/// The delay is also limited to half the idle time, because the pending data might be a ping reply
/// or a keep-alive.
const MAX_RESUME_DELAY: Duration = Duration::from_secs(2);

/// A tracker of recent client activity that detects whether more than one client is active.
pub struct ClientActivity {
    env: Arc<dyn Env>,
    epoch: Instant,
    /// The ID of the most recently active client, or 0 if there has been none.
    last_client: AtomicUsize,
    /// The time until which the proxy assumes that several clients are active, in milliseconds
    /// since `epoch`.
    ///
    /// Zero means at most one client.
    multiple_until_ms: AtomicU64,
    /// Permits that limit how many idle connections become active again at once.
    resume_permits: Semaphore,
    resuming: AtomicU32,
}

impl ClientActivity {
    /// Creates a tracker with no recorded activity.
    pub fn new(env: Arc<dyn Env>) -> Self {
        Self {
            epoch: env.now(),
            env,
            last_client: AtomicUsize::new(0),
            multiple_until_ms: AtomicU64::new(0),
            resume_permits: Semaphore::new(MAX_RESUMES_PER_YIELD),
            resuming: AtomicU32::new(0),
        }
    }

    /// Returns the current time of the monotonic clock that times leases.
    pub fn now(&self) -> Instant {
        self.env.now()
    }

    /// Briefly delays a client connection that becomes active again after being idle for
    /// `idle_for`.
    ///
    /// Sending data and closing both count as activity. Returns a task to await before processing
    /// the event, or `None` if the connection was recently active. Thousands of idle connections
    /// can wake at once, for example when their host shuts down. Without throttling, they would
    /// delay every step of in-flight requests and short-lease renewals. The wait runs in its own
    /// task so that a connection that is no longer polled cannot block others.
    pub fn throttle_resume(self: &Arc<Self>, idle_for: Duration) -> Option<JoinHandle<()>> {
        if idle_for <= ACTIVITY_WINDOW {
            return None;
        }

        let queued = self.resuming.fetch_add(1, Ordering::Relaxed);
        let delay = (queued * RESUME_DELAY_PER_CONNECTION).min(MAX_RESUME_DELAY).min(idle_for / 2);
        let until = self.now() + delay;

        let this = self.clone();
        Some(tokio::spawn(async move {
            tokio::select! {
                biased;
                _turn = this.resume_permits.acquire() => tokio::task::yield_now().await,
                () = this.env.sleep_until(until) => {}
            }
            this.resuming.fetch_sub(1, Ordering::Relaxed);
        }))
    }

    /// Records activity from a client. `client_id` must be unique and non-zero. With a single
    /// client this costs one atomic load.
    pub fn record_activity(&self, client_id: usize) {
        let before = self.last_client.load(Ordering::Relaxed);
        if before == client_id {
            return;
        }

        self.last_client.store(client_id, Ordering::Relaxed);
        if before != 0 {
            let until = self.env.now() - self.epoch + ACTIVITY_WINDOW;
            self.multiple_until_ms
                .store(u64::try_from(until.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    /// Returns whether more than one client was active within the last second.
    pub(crate) fn has_multiple_clients(&self) -> bool {
        let until = self.multiple_until_ms.load(Ordering::Relaxed);
        if until == 0 {
            return false;
        }

        let has_multiple_clients = (self.env.now() - self.epoch).as_millis() < u128::from(until);
        if !has_multiple_clients {
            self.multiple_until_ms.store(0, Ordering::Relaxed);
        }
        has_multiple_clients
    }
}

#[cfg(test)]
mod tests {
    use redlockd_redis::node::time_and_random::TokioClockEnv;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn multiple_clients_are_reported_for_one_second_after_the_client_changes() {
        let company = ClientActivity::new(Arc::new(TokioClockEnv));
        for _ in 0..3 {
            company.record_activity(7);
            assert!(!company.has_multiple_clients());
        }
        company.record_activity(8);
        company.record_activity(7);
        tokio::time::advance(ACTIVITY_WINDOW / 2).await;
        assert!(company.has_multiple_clients());
        company.record_activity(7);
        tokio::time::advance(ACTIVITY_WINDOW / 2).await;
        assert!(!company.has_multiple_clients() && !company.has_multiple_clients());
        company.record_activity(8);
        assert!(company.has_multiple_clients());
    }

    #[tokio::test(start_paused = true)]
    async fn resume_delay_is_bounded_when_no_permit_is_available() {
        let company = Arc::new(ClientActivity::new(Arc::new(TokioClockEnv)));
        let _all_permits = company.resume_permits.acquire_many(MAX_RESUMES_PER_YIELD as u32).await;
        for (herd, pause_s, waits_ms) in [(20_000, 60, 2_000), (20_000, 2, 1_000), (51, 60, 10)] {
            let began = company.now();
            futures::future::join_all(
                (0..herd).filter_map(|_| company.throttle_resume(Duration::from_secs(pause_s))),
            )
            .await;
            assert_eq!((company.now() - began).as_millis(), waits_ms);
        }
    }
}
