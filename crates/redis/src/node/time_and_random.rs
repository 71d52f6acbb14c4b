//! The proxy's sources of time and randomness, injected so that a simulation can control both.
#![allow(
    clippy::disallowed_methods,
    reason = "only this module may read the system clock and random number generator directly"
)]

use std::time::SystemTime;

use futures::future::BoxFuture;
use rand::Rng;
#[cfg(not(test))]
use redlock_types::clock;
use tokio::time::Instant;

/// Tokio's clock, which tests can pause.
#[cfg(test)]
mod clock {
    pub(super) use tokio::time::sleep_until;

    pub(super) fn now() -> tokio::time::Instant {
        tokio::time::Instant::now()
    }
}

/// A source of time and randomness.
pub trait Env: Send + Sync + 'static {
    /// Returns the monotonic time, which is never slewed and includes host suspends. Lease validity
    /// is computed from this clock only.
    fn now(&self) -> Instant;

    /// Sleeps until `deadline`. Returns immediately if it has passed.
    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()>;

    /// Returns the wall-clock time. Use it for display and metrics only, never for a lock decision.
    fn wall_clock(&self) -> SystemTime;

    /// Returns 64 random bits, for jitter.
    fn random(&self) -> u64;

    /// Returns 128 cryptographically secure random bits, for secrets.
    fn secret(&self) -> u128;
}

/// The production environment, which uses the system's clock and random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEnv;

impl Env for SystemEnv {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        Box::pin(clock::sleep_until(deadline))
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::now()
    }

    fn random(&self) -> u64 {
        rand::rng().next_u64()
    }

    fn secret(&self) -> u128 {
        // The thread's generator is a CSPRNG (ChaCha, seeded by the system).
        let mut bytes = [0; 16];
        rand::rng().fill_bytes(&mut bytes);
        u128::from_be_bytes(bytes)
    }
}

/// The environment for tests. It follows Tokio's clock, which a test can pause.
pub struct TokioClockEnv;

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
