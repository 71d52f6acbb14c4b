//! Decides from the results whether a run has failed, and states why.

use std::time::Duration;

use crate::report::labels::number;
use crate::report::labels::{self, counted};
use crate::results::{
    BenchResults, ErrorCount, FaultResult, LatencySummary, OpenLoopResult, RateStepResult,
};
use crate::stats::saturation::MissedCycles;

/// The requirements for a run, besides safety and at least one cycle for each target.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requirements {
    /// Whether every request must succeed until a fault is injected. [`MissedCycles`] count as
    /// failed requests, here and for `max_failed_percent`.
    pub strict: bool,
    /// The highest percentage of failed requests in a measurement, or `None` for no limit.
    pub max_failed_percent: Option<f64>,
    /// The limit for the p99 acquire latency, or `None` if latency cannot fail the run.
    pub p99: Option<Duration>,
    /// Whether the run exceeds the saturation rate on purpose.
    pub overloads: bool,
}

impl Requirements {
    /// Returns one sentence for each unmet requirement. Empty if the run has passed.
    pub fn problems(self, results: &BenchResults) -> Vec<String> {
        let mut problems = Vec::new();
        let violations = results.checks.violation_count();
        if violations > 0 {
            problems.push(format!("the run found {}", counted(violations, "safety violation")));
        }

        for row in &results.rows {
            let place = labels::row(row);
            if row.pairs == 0 {
                problems.push(no_cycle(&place));
            }
            problems.extend(self.failed_requests(&place, &row.errors));
            let failed = ErrorCount::total(&row.errors);
            problems.extend(self.failed_share(&place, failed, row.requests, None));
            problems.extend(self.missed_p99(&place, &row.acquire));
        }
        for open in &results.open_loop {
            self.check_open_loop(open, &mut problems);
        }
        for fault in &results.faults {
            self.check_fault(fault, &mut problems);
        }
        problems
    }

    fn check_open_loop(self, open: &OpenLoopResult, problems: &mut Vec<String>) {
        let sustained_none = open.steps.iter().all(|step| step.saturated.is_some());
        if open.steps.iter().all(|step| step.achieved_per_s == 0.0) {
            problems.push(no_cycle(&open.target));
        } else if self.overloads && self.p99.is_some() && sustained_none {
            problems.push(format!("{}: no rate was sustained", open.target));
        }

        for step in open.steps.iter().filter(|step| !self.is_intended_overload(step)) {
            let place = labels::step(open, step);
            problems.extend(self.failed_requests(&place, &step.errors));

            let missed = MissedCycles::of_step(step).filter(|_| !self.overloads);
            let failed = ErrorCount::total(&step.errors);
            problems.extend(self.missed_cycles(&place, missed));
            problems.extend(self.failed_share(&place, failed, step.requests, missed));
            problems.extend(self.missed_p99(&place, &step.acquire));
        }
    }

    /// Returns whether `step` may have errors, because it approaches or exceeds the saturation rate
    /// on purpose. A target that completes nothing is down, not overloaded.
    fn is_intended_overload(self, step: &RateStepResult) -> bool {
        self.overloads && step.achieved_per_s > 0.0
    }

    fn check_fault(self, fault: &FaultResult, problems: &mut Vec<String>) {
        let before = labels::phase(fault, "before");
        if is_idle(fault) {
            problems.push(no_cycle(&before));
        }
        problems.extend(self.failed_requests(&before, &fault.before.errors));
        problems.extend(self.missed_cycles(&before, MissedCycles::of_phase(&fault.before)));

        let (mut failed, mut requests) = (0, 0);
        for (when, phase) in labels::phases(fault) {
            failed += ErrorCount::total(&phase.errors);
            requests += phase.requests;
            problems.extend(self.missed_p99(&labels::phase(fault, when), &phase.acquire));
        }
        let place = labels::phase(fault, "all phases");
        problems.extend(self.failed_share(&place, failed, requests, MissedCycles::of_fault(fault)));
    }

    /// Checks `--max-failed`. Each missed cycle counts as one request, like a failed acquire.
    fn failed_share(
        self,
        place: &str,
        failed: u64,
        requests: u64,
        missed: Option<MissedCycles>,
    ) -> Option<String> {
        let limit = self.max_failed_percent?;
        let unstarted = missed.map_or(0, |missed| missed.unstarted);
        let percent = 100.0 * (failed + unstarted) as f64 / (requests + unstarted) as f64;
        (percent > limit).then(|| {
            let percent = number(percent);
            let outcome = if missed.is_some() { "failed or did not start" } else { "failed" };
            format!(
                "{place}: {percent}% of the requests {outcome}, which exceeds --max-failed {limit}%"
            )
        })
    }

    fn missed_cycles(self, place: &str, missed: Option<MissedCycles>) -> Option<String> {
        missed.filter(|_| self.strict).map(|missed| format!("{place}: {missed}"))
    }

    fn failed_requests(self, place: &str, errors: &[ErrorCount]) -> Option<String> {
        let failed = ErrorCount::total(errors);
        if !self.strict || failed == 0 {
            return None;
        }
        Some(format!("{place}: {} failed", counted(failed, "request")))
    }

    fn missed_p99(self, place: &str, acquire: &LatencySummary) -> Option<String> {
        let limit = self.p99?;
        if acquire.p99_ms > limit.as_secs_f64() * 1000.0 {
            let p99 = number(acquire.p99_ms);
            return Some(format!("{place}: the p99 of {p99} ms exceeds --p99 {limit:?}"));
        }
        None
    }
}

fn no_cycle(place: &str) -> String {
    format!("{place}: no cycle completed")
}

/// Returns whether a fault test completed no cycle while the nodes were healthy. On a cluster,
/// later phases count too, because a lock must be held through a failover to be granted twice.
fn is_idle(fault: &FaultResult) -> bool {
    let later = fault.during.pairs + fault.after.as_ref().map_or(0, |after| after.pairs);
    fault.before.pairs == 0 && (later == 0 || !fault.kind.needs_cluster())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::ClosedLoopResult;

    const LENIENT: Requirements =
        Requirements { strict: false, max_failed_percent: None, p99: None, overloads: false };
    const STRICT: Requirements = Requirements { strict: true, ..LENIENT };
    const FAST: Requirements = Requirements { p99: Some(Duration::from_millis(5)), ..LENIENT };

    /// Returns one measurement of each type, all with contention and without errors.
    fn healthy() -> BenchResults {
        let step = RateStepResult { achieved_per_s: 1.0, contended: 9, ..Default::default() };
        let mut fault = FaultResult::default();
        fault.before.pairs = 1;
        fault.before.contended = 9;

        BenchResults {
            rows: vec![ClosedLoopResult { pairs: 1, contended: 9, ..Default::default() }],
            open_loop: vec![OpenLoopResult { steps: vec![step], ..Default::default() }],
            faults: vec![fault],
            ..Default::default()
        }
    }

    fn errors() -> Vec<ErrorCount> {
        vec![ErrorCount { count: 2, ..Default::default() }]
    }

    fn problem_counts(results: &BenchResults) -> [usize; 3] {
        [LENIENT, STRICT, FAST].map(|requirements| requirements.problems(results).len())
    }

    #[test]
    fn errors_fail_a_strict_run_unless_a_fault_was_injected() {
        let mut results = healthy();
        results.faults[0].during.errors = errors();
        assert_eq!(problem_counts(&results), [0, 0, 0]);

        results.rows[0].errors = errors();
        results.open_loop[0].steps[0].errors = errors();
        results.faults[0].before.errors = errors();
        assert_eq!(problem_counts(&results), [0, 3, 0]);
    }

    #[test]
    fn the_share_of_failed_requests_includes_all_phases_of_a_fault() {
        let mut results = healthy();
        (results.rows[0].errors, results.rows[0].requests) = (errors(), 200);
        let fault = &mut results.faults[0];
        (fault.before.requests, fault.during.requests, fault.during.errors) = (98, 2, errors());

        let limit = |percent| Requirements { max_failed_percent: Some(percent), ..LENIENT };
        let counts = [0.9, 1.0, 2.0].map(|percent| limit(percent).problems(&results).len());
        assert_eq!(counts, [2, 1, 0]);
    }

    #[test]
    fn a_backlog_above_one_percent_counts_as_failed_requests() {
        let limit = |percent| Requirements { max_failed_percent: Some(percent), ..LENIENT };
        let counts = |backlog| {
            let mut results = healthy();
            let step = &mut results.open_loop[0].steps[0];
            (step.backlog, step.scheduled, step.requests) = (backlog, 1000, 2 * (1000 - backlog));
            [LENIENT, STRICT, limit(0.0), limit(33.0), limit(34.0)]
                .map(|requirements| requirements.problems(&results).len())
        };

        assert_eq!(counts(10), [0, 0, 0, 0, 0]);
        assert_eq!(counts(11), [0, 1, 1, 0, 0]);
        assert_eq!(counts(500), [0, 1, 1, 1, 0], "500 of 1,500 requests");
    }

    #[test]
    fn a_backlog_fails_a_strict_fault_test_only_before_the_fault() {
        let limited = Requirements { max_failed_percent: Some(1.0), ..LENIENT };
        let counts = |results: &_| [STRICT, limited].map(|it| it.problems(results).len());

        let mut results = healthy();
        (results.faults[0].during.backlog, results.faults[0].during.scheduled) = (50, 200);
        assert_eq!(counts(&results), [0, 1]);

        (results.faults[0].before.backlog, results.faults[0].before.scheduled) = (25, 100);
        assert_eq!(counts(&results), [1, 1]);
    }

    #[test]
    fn latency_fails_a_run_only_on_request() {
        let mut results = healthy();
        results.rows[0].acquire.p99_ms = 6.0;
        results.open_loop[0].steps[0].acquire.p99_ms = 6.0;
        results.faults[0].during.acquire.p99_ms = 6.0;
        assert_eq!(problem_counts(&results), [0, 0, 3]);
    }

    #[test]
    fn violations_and_idle_targets_fail_every_run() {
        let mut results = healthy();
        results.checks.overlaps = 1;
        results.rows[0].pairs = 0;
        results.open_loop[0].steps[0].achieved_per_s = 0.0;
        results.faults[0].before.pairs = 0;
        assert_eq!(problem_counts(&results), [4, 4, 4]);
    }

    #[test]
    fn a_search_tolerates_an_overload_but_not_an_outage() {
        let search = Requirements { strict: true, overloads: true, ..FAST };
        let mut results = healthy();
        results.open_loop[0].steps.push(RateStepResult {
            achieved_per_s: 1.0,
            saturated: Some("2 of 3 cycles failed".to_owned()),
            errors: errors(),
            backlog: 1,
            scheduled: 3,
            ..Default::default()
        });
        assert!(search.problems(&results).is_empty());

        let mut outage = results.clone();
        outage.open_loop[0].steps[1].achieved_per_s = 0.0;
        assert!(search.problems(&outage)[0].ends_with("2 requests failed"));

        results.open_loop[0].steps.remove(0);
        assert!(search.problems(&results)[0].ends_with("no rate was sustained"));
    }
}
