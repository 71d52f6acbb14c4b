//! A clock for unit tests that pause Tokio's time.

use std::time::SystemTime;

use futures::future::BoxFuture;
use redlockd_redis::node::time_and_random::{Env, SystemEnv};
use tokio::time::Instant;

/// A source of time and randomness for unit tests. Lease timing follows Tokio's clock, which a test
/// can pause.
pub(crate) struct TokioClockEnv;

impl Env for TokioClockEnv {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep_until(deadline))
    }

    fn wall_clock(&self) -> SystemTime {
        SystemEnv.wall_clock()
    }

    fn random(&self) -> u64 {
        SystemEnv.random()
    }

    fn secret(&self) -> u128 {
        SystemEnv.secret()
    }
}
