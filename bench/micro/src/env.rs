//! A deterministic clock and random number generator for benchmarks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;

/// The fixed wall-clock time of a benchmark run, as an offset from the Unix epoch.
pub const WALL_CLOCK: Duration = Duration::from_secs(1_700_000_000);

/// A deterministic [`Env`] with a fixed random sequence. Uses the Tokio clock, which must be
/// paused.
#[derive(Debug, Default)]
pub struct FixedEnv(AtomicU64);

impl Env for FixedEnv {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep_until(deadline))
    }

    fn wall_clock(&self) -> SystemTime {
        UNIX_EPOCH + WALL_CLOCK
    }

    /// Returns the next number of a SplitMix64 sequence.
    fn random(&self) -> u64 {
        let mut mixed = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn secret(&self) -> u128 {
        (u128::from(self.random()) << 64) | u128::from(self.random())
    }
}
