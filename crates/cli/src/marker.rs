//! Names and finds the [markers](redlockd_format::job) of a job's calendar periods.

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use redlock_proto::Holder;

use crate::calendar::{CalendarUnit, Period};
use crate::{CliError, ServerOptions, hold_lookup};
use redlockd_format::duration::from_proto;
use redlockd_format::job::{Marker, RUN_REASON};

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
    use clap::ValueEnum;
    use jiff::tz::TimeZone;
    use redlockd_format::job::split_marker_name;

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
    fn the_marker_of_every_unit_is_recognized() {
        for unit in CalendarUnit::value_variants() {
            let period = Period::containing(Timestamp::UNIX_EPOCH, *unit, &TimeZone::UTC).unwrap();
            assert_eq!(split_marker_name(&name("a@b", &period)), Some(("a@b", &*period.label)));
        }
        assert_eq!(["ann@web-1", "a@2026", "@2026-12"].map(split_marker_name), [None; 3]);
    }
}
