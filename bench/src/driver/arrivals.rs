//! Schedules open-loop load, in which each acquire/release cycle has a start time that does not
//! depend on when earlier cycles finish.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clap::ValueEnum;
use rand::distr::Open01;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

/// The distribution of the intervals between requests in an open-loop test.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ArrivalProcess {
    /// Start requests at equal intervals
    Steady,
    /// Start requests at random (Poisson) intervals, as many independent users would
    #[default]
    Poisson,
}

impl ArrivalProcess {
    /// Returns the name used in `results.json`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Steady => "steady",
            Self::Poisson => "poisson",
        }
    }
}

/// A request rate in cycles per second that changes linearly from `from` to `to` during a
/// measurement window.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateRamp {
    pub from: f64,
    pub to: f64,
}

impl RateRamp {
    /// Creates a rate that stays constant for the whole window.
    pub fn constant(rate: f64) -> Self {
        Self { from: rate, to: rate }
    }

    /// Returns the time at which `pairs` cycles have been scheduled, in seconds since the start of
    /// the window. Returns `None` if that count is never reached.
    ///
    /// Solves `from * t + (to - from) * t^2 / (2 * length_s) = pairs` for `t`.
    fn time_of_arrival(self, pairs: f64, length_s: f64) -> Option<f64> {
        let quadratic = (self.to - self.from) / (2.0 * length_s);
        if quadratic.abs() < 1e-9 {
            return if self.from > 0.0 { Some(pairs / self.from) } else { None };
        }

        let root = self.from.mul_add(self.from, 4.0 * quadratic * pairs);
        if root >= 0.0 { Some((root.sqrt() - self.from) / (2.0 * quadratic)) } else { None }
    }
}

/// The scheduled start times of the acquire/release cycles in one open-loop window.
///
/// A free client takes the next start time and sleeps until then. If all clients are busy, the
/// cycle starts late, but its latency is still measured from the scheduled time.
#[derive(Debug)]
pub struct ArrivalSchedule(Mutex<ScheduleState>);

#[derive(Clone, Debug)]
struct ScheduleState {
    rate: RateRamp,
    process: ArrivalProcess,
    random: SmallRng,
    started: Instant,
    length: Duration,
    /// The cumulative arrival count. Each arrival adds 1, or a random amount with a mean of 1.
    position: f64,
}

impl ArrivalSchedule {
    /// Creates the schedule for a window that begins at `started` and lasts for `length`.
    pub fn new(
        rate: RateRamp,
        process: ArrivalProcess,
        seed: u64,
        started: Instant,
        length: Duration,
    ) -> Self {
        let random = SmallRng::seed_from_u64(seed);
        Self(Mutex::new(ScheduleState { rate, process, random, started, length, position: 0.0 }))
    }

    /// Takes the next scheduled start time. Returns `None` if the window has ended or has no more
    /// cycles.
    pub fn next(&self, now: Instant) -> Option<Instant> {
        let mut schedule = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now >= schedule.started + schedule.length {
            return None;
        }

        schedule.next()
    }

    /// Counts the start times before `now` that no client has taken yet.
    pub fn count_overdue(&self, now: Instant) -> u64 {
        let mut rest = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        std::iter::from_fn(|| rest.next()).take_while(|due| *due < now).count() as u64
    }

    /// Removes and returns the start times before `end` that no client took. Call this after the
    /// window ends.
    pub fn drain_unstarted(&self, end: Instant) -> Vec<Instant> {
        let mut schedule = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::iter::from_fn(|| schedule.next()).take_while(|due| *due < end).collect()
    }
}

impl ScheduleState {
    fn next(&mut self) -> Option<Instant> {
        self.position += match self.process {
            ArrivalProcess::Steady => 1.0,
            ArrivalProcess::Poisson => exponential(&mut self.random),
        };

        let length_s = self.length.as_secs_f64();
        let due_s =
            self.rate.time_of_arrival(self.position, length_s).filter(|due_s| *due_s < length_s)?;
        Some(self.started + Duration::from_secs_f64(due_s))
    }
}

/// Draws from the exponential distribution with mean 1.
fn exponential(random: &mut impl RngExt) -> f64 {
    -random.sample::<f64, _>(Open01).ln()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn due(rate: RateRamp, process: ArrivalProcess, length: Duration) -> Vec<f64> {
        let started = Instant::now();
        let arrivals = ArrivalSchedule::new(rate, process, 7, started, length);
        std::iter::from_fn(|| arrivals.next(started))
            .map(|due| (due - started).as_secs_f64())
            .collect()
    }

    #[test]
    fn a_steady_rate_has_equal_intervals() {
        let due = due(RateRamp::constant(4.0), ArrivalProcess::Steady, 2 * SECOND);
        assert_eq!(
            due,
            [0.25, 0.5, 0.75, 1.0, 1.25, 1.5, 1.75],
            "a cycle scheduled at the end of the window belongs to the next window"
        );
    }

    #[test]
    fn ramp_schedules_more_cycles_at_its_faster_end() {
        let due = due(RateRamp { from: 0.0, to: 1000.0 }, ArrivalProcess::Steady, 2 * SECOND);
        assert!((998..=1000).contains(&due.len()), "{}", due.len());
        // 500 * t^2 / 2 reaches 500 at t = sqrt(2).
        assert!((due[499] - 2_f64.sqrt()).abs() < 0.001, "{}", due[499]);
        let down = super::tests::due(
            RateRamp { from: 1000.0, to: 0.0 },
            ArrivalProcess::Steady,
            2 * SECOND,
        );
        assert!(
            (998..=1000).contains(&down.len()) && (down[499] - (2.0 - 2_f64.sqrt())).abs() < 0.001,
            "{}",
            down[499]
        );
        assert_eq!(
            super::tests::due(RateRamp::constant(0.0), ArrivalProcess::Steady, SECOND),
            [] as [f64; 0]
        );
    }

    #[test]
    fn poisson_arrivals_have_exponential_gaps() {
        let due = due(RateRamp::constant(1000.0), ArrivalProcess::Poisson, 20 * SECOND);
        assert!((19_000..21_000).contains(&due.len()), "{}", due.len());
        let gaps: Vec<f64> = due.windows(2).map(|pair| pair[1] - pair[0]).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let short = gaps.iter().filter(|gap| **gap < mean).count() as f64 / gaps.len() as f64;
        // In an exponential distribution, a fraction of 1 - 1/e is below the mean.
        assert!((short - 0.632).abs() < 0.02, "{short}");
    }

    #[test]
    fn late_clients_get_the_original_start_times() {
        let started = Instant::now();
        let arrivals = ArrivalSchedule::new(
            RateRamp::constant(10.0),
            ArrivalProcess::Steady,
            1,
            started,
            SECOND,
        );
        // Simulate all clients being busy for half a second.
        let late = started + SECOND / 2;
        assert_eq!(
            arrivals.next(late),
            Some(started + SECOND / 10),
            "the start time must not depend on when a client became free"
        );
        assert_eq!(arrivals.next(late), Some(started + SECOND / 5));
        assert_eq!(arrivals.next(started + SECOND), None, "the window is over");
        let drain_unstarted = arrivals.drain_unstarted(started + SECOND);
        assert_eq!(
            drain_unstarted.len(),
            7,
            "the cycles scheduled from 0.3 s to 0.9 s never started"
        );
        assert_eq!(drain_unstarted[0], started + 3 * SECOND / 10);
    }
}
