//! The simulation's reference time, the drifting clocks derived from it, and process pauses.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::oracle::history::RunTime;

/// The ratio of Tokio time to simulated time. Tokio's 1 ms tick becomes 50 microseconds.
const SCALE: u32 = 20;

/// The maximum rate error of any clock. Two clocks then differ by less than the default drift
/// factor of 2,000 ppm.
pub const MAX_RATE_PPM: i64 = 990;

/// The exact simulated time. Only the test can read it, while servers, proxies and clients have
/// drifting clocks.
#[derive(Clone, Copy, Debug)]
pub struct ReferenceTime {
    start: Instant,
}

impl ReferenceTime {
    /// Starts the reference time at zero.
    pub fn begin() -> Self {
        Self { start: Instant::now() }
    }

    /// Returns the time since the start of the run.
    pub fn now(self) -> RunTime {
        self.start.elapsed() / SCALE
    }

    /// Sleeps until the reference time `at`.
    pub async fn until(self, at: RunTime) {
        tokio::time::sleep_until(self.start + at * SCALE).await;
    }
}

/// A clock with its own rate and offset. Changing the offset simulates a clock step.
#[derive(Clone, Copy, Debug, Default)]
pub struct DriftingClock {
    /// The offset from the reference time in microseconds, excluding drift.
    pub offset_us: i64,
    /// The number of microseconds that the clock gains per second.
    pub rate_ppm: i64,
}

impl DriftingClock {
    /// Returns the clock's reading at `at`, in nanoseconds since the start of the run. The result
    /// is negative if the clock is far enough behind.
    pub fn reads_ns(self, at: RunTime) -> i128 {
        let ns = i128::try_from(at.as_nanos()).expect("a run is short");
        ns + ns * i128::from(self.rate_ppm) / 1_000_000 + i128::from(self.offset_us) * 1_000
    }

    /// Returns the first reference time at which the clock reads `reading_ns`.
    pub fn when_ns(self, reading_ns: i128) -> RunTime {
        let since = reading_ns - i128::from(self.offset_us) * 1_000;
        let ns = (since * 1_000_000).div_euclid(1_000_000 + i128::from(self.rate_ppm)).max(0);
        let mut at = Duration::from_nanos(u64::try_from(ns).expect("a run is short"));
        while self.reads_ns(at) < reading_ns {
            at += Duration::from_nanos(1);
        }
        at
    }
}

/// A drifting clock without an offset, which provides the `Instant` values for a proxy or client.
#[derive(Clone, Copy, Debug)]
pub struct MonotonicClock {
    time: ReferenceTime,
    clock: DriftingClock,
}

impl MonotonicClock {
    /// Returns a clock whose rate is off by `rate_ppm`.
    pub fn new(time: ReferenceTime, rate_ppm: i64) -> Self {
        Self { time, clock: DriftingClock { offset_us: 0, rate_ppm } }
    }

    /// Returns the clock's current reading.
    pub fn now(&self) -> Instant {
        self.reading_at(self.time.now())
    }

    /// Returns the clock's reading at the reference time `at`.
    pub fn reading_at(&self, at: RunTime) -> Instant {
        let ns = self.clock.reads_ns(at);
        self.time.start + Duration::from_nanos(u64::try_from(ns).expect("it has no offset"))
    }

    /// Returns the reference time at which the clock reads `instant`.
    pub fn when(&self, instant: Instant) -> RunTime {
        let since = instant.saturating_duration_since(self.time.start);
        self.clock.when_ns(i128::try_from(since.as_nanos()).expect("a run is short"))
    }
}

/// A shared flag for whether a simulated process is running, paused or dead. Messages to a paused
/// process are delivered when it resumes.
#[derive(Clone, Debug, Default)]
pub struct ProcessState(Arc<Mutex<RunState>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RunState {
    #[default]
    Yes,
    Until(RunTime),
    Never,
}

impl ProcessState {
    fn state(&self) -> RunState {
        *self.0.lock().expect("nobody panics with it")
    }

    /// Pauses the process until `until`, unless it is dead or already paused for longer.
    ///
    /// A shortened pause would resume only the tasks that are not yet waiting for its end.
    pub fn pause(&self, until: RunTime) {
        let mut state = self.0.lock().expect("nobody panics with it");
        *state = match *state {
            RunState::Yes => RunState::Until(until),
            RunState::Until(end) => RunState::Until(end.max(until)),
            RunState::Never => RunState::Never,
        };
    }

    /// Marks the process as permanently dead.
    pub fn kill(&self) {
        *self.0.lock().expect("nobody panics with it") = RunState::Never;
    }

    /// Returns whether the process has been killed.
    pub fn is_dead(&self) -> bool {
        self.state() == RunState::Never
    }

    /// Waits until the process is running. Never returns if it is dead.
    pub async fn wait_until_running(&self, time: ReferenceTime) {
        loop {
            match self.state() {
                RunState::Yes => return,
                RunState::Until(at) if at <= time.now() => return,
                RunState::Until(at) => time.until(at).await,
                RunState::Never => std::future::pending().await,
            }
        }
    }
}

#[test]
fn overlapping_pauses_last_until_the_latest_end() {
    let process = ProcessState::default();

    for (until, end) in [(5, 5), (2, 5), (7, 7)] {
        process.pause(RunTime::from_secs(until));
        assert_eq!(process.state(), RunState::Until(RunTime::from_secs(end)));
    }
}
