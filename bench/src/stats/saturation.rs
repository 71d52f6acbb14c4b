//! Searches for the highest request rate that a target sustains. Doubles the rate until the target
//! saturates, then bisects the remaining range.

use std::fmt;
use std::time::Duration;

use crate::results::{ErrorCount, FaultPhaseResult, FaultResult, RateStepResult};

/// The factor by which the rate grows until the target saturates.
const GROWTH_FACTOR: f64 = 2.0;

/// The ratio of the lowest saturating rate to the highest sustained rate at which the search stops.
const CONVERGENCE_RATIO: f64 = 1.06;

/// The maximum fraction of cycles that may remain unstarted, and the maximum fraction that may
/// fail.
const TOLERANCE: f64 = 0.01;

/// An estimate of the number of windows in a search, used to predict the duration of a run. Assumes
/// that the target saturates at ten times the initial rate.
pub const ESTIMATED_SEARCH_WINDOWS: u32 = 12;

/// A backlog of scheduled cycles that exceeds the tolerance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissedCycles {
    pub unstarted: u64,
    scheduled: u64,
}

impl MissedCycles {
    fn new(unstarted: u64, scheduled: u64) -> Option<Self> {
        // Old results files do not count the scheduled cycles.
        let is_excessive = scheduled > 0 && unstarted as f64 / scheduled as f64 > TOLERANCE;
        is_excessive.then_some(Self { unstarted, scheduled })
    }

    /// Returns the backlog at the end of `step`, or `None` if it is tolerated.
    pub fn of_step(step: &RateStepResult) -> Option<Self> {
        Self::new(step.backlog, step.scheduled)
    }

    /// Returns the backlog at the end of `phase`, or `None` if it is tolerated.
    pub fn of_phase(phase: &FaultPhaseResult) -> Option<Self> {
        Self::new(phase.backlog, phase.scheduled)
    }

    /// Returns the backlog at the end of a fault test, or `None` if it is tolerated.
    pub fn of_fault(fault: &FaultResult) -> Option<Self> {
        Self::of_phase(fault.after.as_ref().unwrap_or(&fault.during))
    }
}

impl fmt::Display for MissedCycles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} scheduled cycles did not start", self.unstarted, self.scheduled)
    }
}

/// The criteria that decide whether a target sustains a request rate.
#[derive(Clone, Copy, Debug)]
pub struct SaturationCriteria {
    /// The maximum p99 acquire latency, measured from the scheduled start time.
    pub p99: Duration,
}

impl SaturationCriteria {
    /// Returns a human-readable description of the criteria.
    pub fn describe(self) -> String {
        let percent = TOLERANCE * 100.0;
        format!(
            "at most {percent}% of the scheduled cycles have not started by the end of the window, \
             at most {percent}% fail, and the p99 acquire latency from the scheduled start is at \
             most {:?}",
            self.p99
        )
    }

    /// Returns the reason why the target did not sustain the step's rate, or `None` if it did.
    pub fn saturation_reason(self, step: &RateStepResult) -> Option<String> {
        if let Some(missed) = MissedCycles::of_step(step) {
            return Some(missed.to_string());
        }

        let failed = ErrorCount::total(&step.errors);
        if failed as f64 / step.scheduled.max(1) as f64 > TOLERANCE {
            return Some(format!("{failed} of {} cycles failed", step.scheduled));
        }

        let bound_ms = self.p99.as_secs_f64() * 1000.0;
        let p99_ms = step.acquire.p99_ms;
        if p99_ms > bound_ms {
            return Some(format!("acquire p99 of {p99_ms:.1} ms exceeds --p99 ({bound_ms} ms)"));
        }
        None
    }
}

/// The state of a search for the highest request rate that a target sustains.
#[derive(Clone, Copy, Debug)]
pub struct SaturationSearch {
    first: f64,
    sustained: Option<f64>,
    saturated: Option<f64>,
    /// A rate that failed once and must be retried, because a single failure can be machine noise.
    retry_rate: Option<f64>,
}

impl SaturationSearch {
    /// Starts a search at `first` cycles per second.
    pub fn new(first: f64) -> Self {
        Self { first, sustained: None, saturated: None, retry_rate: None }
    }

    /// Returns the next rate to test. Returns `None` once the search has converged, or if the rate
    /// would drop below 1 cycle per second.
    pub fn next(&self) -> Option<f64> {
        if let Some(retry_rate) = self.retry_rate {
            return Some(retry_rate);
        }

        let rate = match (self.sustained, self.saturated) {
            (None, None) => self.first,
            (Some(sustained), None) => sustained * GROWTH_FACTOR,
            (None, Some(saturated)) if saturated / GROWTH_FACTOR >= 1.0 => {
                saturated / GROWTH_FACTOR
            }
            (Some(sustained), Some(saturated)) if saturated / sustained > CONVERGENCE_RATIO => {
                ((sustained * saturated).sqrt() / 10.0).round() * 10.0
            }
            _ => return None,
        };

        let is_measured = Some(rate) == self.sustained || Some(rate) == self.saturated;
        if is_measured { None } else { Some(rate) }
    }

    /// Records whether the target sustained `rate`. A rate counts as saturating only after two
    /// consecutive failures.
    pub fn record_result(&mut self, rate: f64, sustained: bool) {
        if sustained {
            self.sustained = Some(rate);
            self.retry_rate = None;
        } else if self.retry_rate == Some(rate) {
            self.saturated = Some(rate);
            self.retry_rate = None;
        } else {
            self.retry_rate = Some(rate);
        }
    }

    /// Returns the highest sustained rate and the lowest saturating rate found so far.
    pub fn bounds(&self) -> (Option<f64>, Option<f64>) {
        (self.sustained, self.saturated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::LatencySummary;

    fn search(first: f64, limit: f64) -> (SaturationSearch, Vec<f64>) {
        let (mut search, mut tried) = (SaturationSearch::new(first), Vec::new());
        while let Some(rate) = search.next() {
            tried.push(rate);
            search.record_result(rate, rate <= limit);
            assert!(tried.len() < 50, "{tried:?}");
        }
        (search, tried)
    }

    #[test]
    fn finds_the_saturation_rate_from_below_and_above() {
        for (first, limit) in
            [(1000.0, 15_200.0), (1000.0, 1000.0), (64_000.0, 900.0), (500.0, 501.0), (10.0, 25.0)]
        {
            let (search, tried) = search(first, limit);
            let (Some(sustained), Some(saturated)) = search.bounds() else { panic!("{tried:?}") };
            assert!(sustained <= limit && limit < saturated, "{sustained} {saturated}");
            assert!(
                saturated / sustained <= CONVERGENCE_RATIO || saturated - sustained <= 10.0,
                "{sustained} {saturated}: {tried:?}"
            );
        }
    }

    #[test]
    fn typical_search_matches_the_window_estimate() {
        assert_eq!(search(1000.0, 10_000.0).1.len(), ESTIMATED_SEARCH_WINDOWS as usize);
    }

    #[test]
    fn failed_rate_is_retried_once() {
        let mut search = SaturationSearch::new(1000.0);
        search.record_result(1000.0, false);
        assert_eq!(search.next(), Some(1000.0), "a rate that failed once should be retried");
        search.record_result(1000.0, true);
        assert_eq!((search.next(), search.bounds()), (Some(2000.0), (Some(1000.0), None)));
        search.record_result(2000.0, false);
        search.record_result(2000.0, false);
        assert_eq!(search.bounds(), (Some(1000.0), Some(2000.0)));
    }

    #[test]
    fn search_ends_if_no_rate_is_sustained() {
        let (search, tried) = search(1000.0, 0.0);
        assert_eq!(search.bounds().0, None);
        assert!(tried.len() <= 22, "{tried:?}");
    }

    #[test]
    fn backlog_errors_or_high_latency_mean_saturation() {
        let criteria = SaturationCriteria { p99: Duration::from_millis(100) };
        let good = RateStepResult {
            backlog: 10,
            scheduled: 1000,
            acquire: LatencySummary { p99_ms: 100.0, ..LatencySummary::default() },
            ..RateStepResult::default()
        };
        assert_eq!(criteria.saturation_reason(&good), None);
        let late = RateStepResult { backlog: 11, ..good.clone() };
        assert!(criteria.saturation_reason(&late).unwrap().contains("did not start"));
        let failed = ErrorCount { count: 11, ..ErrorCount::default() };
        assert!(
            criteria
                .saturation_reason(&RateStepResult { errors: vec![failed], ..good.clone() })
                .unwrap()
                .contains("failed")
        );
        let slow = RateStepResult {
            acquire: LatencySummary { p99_ms: 100.1, ..LatencySummary::default() },
            ..good
        };
        assert!(criteria.saturation_reason(&slow).unwrap().contains("p99"));
    }
}
