//! Finds the outages of a target in the outcomes of its acquires.
//!
//! An overloaded target still answers some acquires, and a contended acquire is an answer. An outage
//! therefore needs a period in which acquires fail as unavailable, and none is answered.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::results::Outage;

/// The shortest period without an answer that counts as an outage.
const MIN_OUTAGE: Duration = Duration::from_millis(100);

/// The time without a failure after which an outage is over.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

/// The outages of one target, to which all its clients report their acquires.
#[derive(Debug, Default)]
pub struct OutageDetector(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_answer: Option<Instant>,
    /// The time of the first failure since the last answer.
    failing_since: Option<Instant>,
    /// The periods with failures. Only the last one can be unconfirmed.
    periods: Vec<FailurePeriod>,
}

#[derive(Debug)]
struct FailurePeriod {
    began: Instant,
    ended: Instant,
    has_recovered: bool,
    is_confirmed: bool,
    failures: u64,
    cause: String,
}

impl OutageDetector {
    /// Records an acquire that was granted or contended at `now`.
    pub fn record_answer(&self, now: Instant) {
        let mut state = self.state();
        state.last_answer = Some(now);
        if state.failing_since.take().is_some()
            && let Some(period) = state.periods.last_mut()
        {
            period.ended = now;
            period.has_recovered = true;
        }
    }

    /// Records an acquire that was sent at `sent`, and failed as unavailable at `now`.
    pub fn record_failure(&self, sent: Instant, now: Instant, cause: &str) {
        let mut state = self.state();
        let first_failure = *state.failing_since.get_or_insert(now);
        let began = state.last_answer.map_or(sent, |answer| answer.max(sent));

        let ongoing = state.periods.pop_if(|last| !last.is_over(now));
        state.periods.pop_if(|last| !last.is_confirmed);
        let mut period = ongoing.unwrap_or_else(|| FailurePeriod::new(began, cause));

        period.ended = now;
        period.has_recovered = false;
        period.failures += 1;
        // One slow batch fails many acquires at once, so a later acquire must fail too.
        period.is_confirmed |= sent >= first_failure && now >= first_failure + MIN_OUTAGE;
        state.periods.push(period);
    }

    /// Returns the outages since the previous call, with times relative to `run_started`.
    pub fn drain(&self, target: &str, run_started: Instant) -> Vec<Outage> {
        let periods = std::mem::take(&mut *self.state()).periods.into_iter();
        let outages = periods.filter(|period| period.is_confirmed).map(|period| Outage {
            target: target.to_owned(),
            began_s: (period.began - run_started).as_secs_f64(),
            ended_s: (period.ended - run_started).as_secs_f64(),
            recovered: period.has_recovered,
            failed_acquires: period.failures,
            cause: period.cause,
        });
        outages.collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FailurePeriod {
    fn new(began: Instant, cause: &str) -> Self {
        let cause = cause.to_owned();
        Self { began, ended: began, has_recovered: false, is_confirmed: false, failures: 0, cause }
    }

    fn is_over(&self, now: Instant) -> bool {
        self.has_recovered && now > self.ended + RECOVERY_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the start and end in seconds, the failures and the recovery of each outage. Every
    /// 50 ms, `history` has an answer (`.`), a failure (`x`), or a failure of an old acquire (`o`).
    fn outages(history: &str) -> Vec<(f64, f64, u64, bool)> {
        let (detector, start) = (OutageDetector::default(), Instant::now());
        for (step, outcome) in (0..).zip(history.chars()) {
            let now = start + step * Duration::from_millis(50);
            match outcome {
                '.' => detector.record_answer(now),
                'x' => detector.record_failure(now, now, "no quorum"),
                _ => detector.record_failure(start, now, "no quorum"),
            }
        }

        let outages = detector.drain("unary", start).into_iter();
        outages.map(|it| (it.began_s, it.ended_s, it.failed_acquires, it.recovered)).collect()
    }

    #[test]
    fn an_outage_lasts_until_the_failures_stop() {
        assert_eq!(outages("..xxx..x.."), [(0.1, 0.4, 4, true)]);

        let healthy = ".".repeat(30);
        let history = format!("x{healthy}xxx{healthy}xxx");
        assert_eq!(outages(&history), [(1.55, 1.7, 3, true), (3.2, 3.3, 3, false)]);
    }

    #[test]
    fn scattered_failures_and_one_failed_batch_are_no_outage() {
        for history in ["......", ".x.xx.x.xx.x", "..oooooooo.."] {
            assert_eq!(outages(history), [], "{history}");
        }
    }
}
