//! Tests of the coordinator and of a single node link, on a paused clock and without real servers.
#![allow(clippy::unwrap_used)]

#[path = "../support/fake_redis/mod.rs"]
mod fake_redis;

mod coordinator;
mod link;

use std::sync::LazyLock;
use std::time::SystemTime;

use futures::future::BoxFuture;
use redlockd_redis::node::time_and_random::{Env, SystemEnv};
use tokio::time::Instant;

/// The system environment with Tokio's paused clock, which advances only when all tasks are idle.
struct PausedEnv;

impl Env for PausedEnv {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep_until(deadline))
    }

    fn wall_clock(&self) -> SystemTime {
        static ORIGIN: LazyLock<(SystemTime, Instant)> =
            LazyLock::new(|| (SystemEnv.wall_clock(), Instant::now()));

        // Each test has its own paused clock, which may be ahead of the origin or behind it.
        let (wall_clock, instant) = *ORIGIN;
        wall_clock + instant.elapsed() - instant.saturating_duration_since(Instant::now())
    }

    fn random(&self) -> u64 {
        SystemEnv.random()
    }

    fn secret(&self) -> u128 {
        SystemEnv.secret()
    }
}
