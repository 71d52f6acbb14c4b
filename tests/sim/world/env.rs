//! The clocks and random numbers of one simulated proxy.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use rand::Rng;
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;

use super::SharedWorld;
use super::clock::{MonotonicClock, ProcessState};
use crate::oracle::history::RunTime;

/// The wall-clock time at which every run starts, since the Unix epoch.
pub const EPOCH: Duration = Duration::from_secs(1_700_000_000);

/// The `Env` implementation that gives a proxy simulated time and seeded randomness.
pub struct SimEnv {
    pub shared: Arc<SharedWorld>,
    pub clock: MonotonicClock,
    pub gate: ProcessState,
    pub still: ClockFreeze,
}

/// The start and duration of a period in which a proxy's monotonic clock wrongly stood still.
pub type ClockFreeze = Arc<Mutex<Option<(RunTime, Duration)>>>;

impl SimEnv {
    fn still(&self) -> (RunTime, Duration) {
        self.still.lock().expect("nobody panics with it").unwrap_or((RunTime::MAX, Duration::ZERO))
    }
}

impl Env for SimEnv {
    fn now(&self) -> Instant {
        let now = self.shared.time.now();
        let (from, span) = self.still();
        self.clock.reading_at(if now <= from { now } else { from.max(now.saturating_sub(span)) })
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        let at = self.clock.when(deadline);
        let (from, span) = self.still();
        let at = if at <= from { at } else { at + span };
        let time = self.shared.time;
        let gate = self.gate.clone();
        Box::pin(async move {
            time.until(at).await;
            gate.wait_until_running(time).await;
        })
    }

    fn wall_clock(&self) -> SystemTime {
        UNIX_EPOCH + EPOCH + self.shared.time.now()
    }

    fn random(&self) -> u64 {
        self.shared.with_rng(|rng| rng.next_u64())
    }

    fn secret(&self) -> u128 {
        self.shared.with_rng(|rng| u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64()))
    }
}
