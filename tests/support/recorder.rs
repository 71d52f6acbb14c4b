//! Shares the record of a run among tasks. All of them run on one machine, so its monotonic clock is
//! the reference time.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A cloneable handle to a run's start time and its record `S`.
pub struct Recorder<S> {
    began: Instant,
    state: Arc<Mutex<S>>,
}

impl<S> Recorder<S> {
    pub fn starting_now(state: S) -> Self {
        Self { began: Instant::now(), state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the time from the start of the run to `instant`.
    pub fn at(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.began)
    }

    /// Returns the time since the start of the run.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn state(&self) -> MutexGuard<'_, S> {
        self.state.lock().unwrap()
    }
}

impl<S> Clone for Recorder<S> {
    fn clone(&self) -> Self {
        Self { began: self.began, state: self.state.clone() }
    }
}

impl<S: Default> Default for Recorder<S> {
    fn default() -> Self {
        Self::starting_now(S::default())
    }
}
