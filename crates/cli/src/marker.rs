//! Encodes and parses the records that `run --once-per` stores about a job.
//!
//! A period is recorded as done by a hold on a second lock, `NAME@PERIOD`, called the *marker*. The
//! marker's reason states the result of the run. The reason of the job's own lock names the period
//! of a run in progress.
//!
//! Other versions of redlockd read and write the same names and reasons, so they must not change.

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use redlock_proto::{GetResponse, Holder};

use crate::calendar::{CalendarUnit, Period};
use crate::{CliError, ExitCode, ServerOptions, hold_lookup};
use redlockd_format::duration::from_proto;
use redlockd_format::holder::end_time;

/// The start of the reason of a job's lock. The period's label follows.
const RUN_REASON: &str = "run for the period ";

/// How long before a period a lease without a period label must have started to count as older.
///
/// Otherwise, a run on a machine whose clock is slightly ahead would seem to be a period old.
const UNLABELLED_RUN_TOLERANCE: Duration = Duration::from_secs(30);

/// Returns the name of the marker of the job `name` for `period`.
///
/// It starts with the job's name, so both locks are stored on the same Redis nodes and belong to
/// the same subtree.
pub(crate) fn name(name: &str, period: &Period) -> String {
    format!("{name}@{}", period.label)
}

/// Returns the minimum time by which a marker outlasts its period.
///
/// A machine whose clock is behind by less than this does not run the job again. The marker of a
/// minute stays within the default `limits.max_ttl`.
pub(crate) fn clock_margin(unit: CalendarUnit) -> Duration {
    Duration::from_secs(if unit == CalendarUnit::Minute { 180 } else { 3_600 })
}

/// Returns the reason for the job's lock during a run for `period`.
pub(crate) fn run_reason(period: &Period) -> String {
    format!("{RUN_REASON}{}", period.label)
}

/// Returns whether `holder`, which blocks a job's lock, has been running since before `period`.
///
/// A hold is not a run: it pauses the job on purpose.
pub(crate) fn is_earlier_run(holder: &Holder, period: &Period, now: Timestamp) -> bool {
    let is_earlier = match holder.reason.strip_prefix(RUN_REASON) {
        // The labels of one unit sort by time.
        Some(label) => period.with_overlapping_hours().iter().all(|own| label < own.label.as_str()),
        None => from_proto(holder.held_for)
            .is_some_and(|age| age > period.elapsed(now) + UNLABELLED_RUN_TOLERANCE),
    };
    is_earlier && holder.hold_left.is_none()
}

/// The result of a run, as stored in the reason of its marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunResult {
    pub(crate) code: ExitCode,
    pub(crate) ended_at: Timestamp,
}

impl RunResult {
    /// Returns the reason for the marker of a run that has just ended with `code`.
    pub(crate) fn reason(code: ExitCode) -> String {
        let now = end_time(Duration::ZERO);
        match code {
            ExitCode::DONE => format!("succeeded at {now}"),
            ExitCode(code) => format!("failed with exit code {code} at {now}"),
        }
    }

    /// Parses a marker's reason. Returns `None` if `run` did not write it.
    pub(crate) fn parse(reason: &str) -> Option<Self> {
        let (result, time) = reason.split_once(" at ")?;
        let code = match result {
            "succeeded" => 0,
            failure => failure.strip_prefix("failed with exit code ")?.parse().ok()?,
        };
        Some(Self { code: ExitCode(code), ended_at: time.parse().ok()? })
    }
}

/// A stored marker.
#[derive(Debug)]
pub(crate) struct Marker {
    pub(crate) holder: Holder,
    /// The time until the marker expires.
    pub(crate) left: Duration,
}

impl Marker {
    /// Returns the marker in the state of a marker's lock. A plain lease is no marker, because
    /// `run` takes one to check the lock.
    pub(crate) fn from_response(response: &GetResponse) -> Option<Self> {
        let holder = hold_lookup::holder(response)?;
        let left = match hold_lookup::time_left(holder, &response.votes) {
            Some(left) => left,
            // A marker within `limits.max_ttl` becomes a hold only when it is released.
            None if RunResult::parse(&holder.reason).is_some() => from_proto(holder.time_left)?,
            None => return None,
        };
        Some(Self { holder: holder.clone(), left })
    }
}

/// Returns the first of `periods` that has a marker of the job `job`, with that marker.
pub(crate) async fn find_first(
    servers: &ServerOptions,
    job: &str,
    periods: impl IntoIterator<Item = Period>,
) -> Result<Option<(Period, Marker)>, CliError> {
    let lookups = periods.into_iter().map(|period| async move {
        let response = hold_lookup::get(servers, &name(job, &period)).await;
        (period, response)
    });
    for (period, response) in join_all(lookups).await {
        if let Some(marker) = Marker::from_response(&response?) {
            return Ok(Some((period, marker)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;
    use proptest::prelude::*;

    use super::*;
    use crate::test_support::ms;

    #[test]
    fn a_run_is_earlier_by_its_label_or_else_by_its_age() {
        let now = "2026-12-28T00:00:05Z".parse().unwrap();
        let period = Period::containing(now, CalendarUnit::Day, &TimeZone::UTC).unwrap();
        for (reason, age, hold_left, expected) in [
            ("run for the period 2026-12-27", ms(6_000), None, true),
            ("run for the period 2026-12-28", ms(600_000), None, false),
            ("run for the period 2026-12-29", ms(600_000), None, false),
            ("", ms(36_000), None, true),
            ("", ms(34_000), None, false),
            ("", None, None, false),
            ("paused", ms(600_000), ms(1), false),
        ] {
            let holder =
                Holder { reason: reason.to_owned(), held_for: age, hold_left, ..Holder::default() };
            assert_eq!(is_earlier_run(&holder, &period, now), expected, "{reason:?} {age:?}");
        }
    }

    #[test]
    fn only_the_reasons_of_runs_are_parsed() {
        let ended_at = "2026-12-27T02:00:41Z".parse().unwrap();
        for (reason, code) in [
            ("succeeded at 2026-12-27T02:00:41Z", Some(0)),
            ("failed with exit code 7 at 2026-12-27T02:00:41Z", Some(7)),
            ("succeeded at last", None),
            ("no data at 2026-12-27T02:00:41Z", None),
            ("", None),
        ] {
            let expected = code.map(|code| RunResult { code: ExitCode(code), ended_at });
            assert_eq!(RunResult::parse(reason), expected, "{reason}");
        }
    }

    proptest! {
        #[test]
        fn every_written_reason_is_parsed(code: u8) {
            let parsed = RunResult::parse(&RunResult::reason(ExitCode(code)));
            prop_assert_eq!(parsed.map(|result| result.code), Some(ExitCode(code)));
        }
    }
}
