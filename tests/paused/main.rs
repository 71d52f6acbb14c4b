//! Tests of the coordinator and of a single node link, on a paused clock and without real servers.
#![allow(clippy::unwrap_used)]

#[path = "../support/fake_redis/mod.rs"]
mod fake_redis;

mod coordinator;
mod link;

use std::time::SystemTime;

use futures::future::BoxFuture;
use redlockd_cluster::node::time_and_random::{Env, SystemEnv};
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
        SystemEnv.wall_clock()
    }

    fn random(&self) -> u64 {
        SystemEnv.random()
    }

    fn secret(&self) -> u128 {
        SystemEnv.secret()
    }
}
