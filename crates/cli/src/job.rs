//! The `redlockd job` command, which checks whether a job of `run --once-per` has run.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use jiff::civil::Time;
use jiff::tz::TimeZone;
use redlock_proto::Holder;
use redlock_types::text;

use crate::calendar::{self, Calendar, CalendarUnit, Period, parse_time_of_day, parse_time_zone};
use crate::job_metrics::JobMetrics;
use crate::json::{JsonObject, millis, timestamp};
use crate::wall_time::wall_clock;
use crate::{CliError, ClientArgs, ExitCode, hold_lookup, marker, output};
use redlockd_format::duration::from_proto;
use redlockd_format::holder::{held_for, hold_terms, owner_label, reason_suffix};
use redlockd_format::job::{Marker, PeriodState, RunResult};
use redlockd_format::lock;

/// The last line of the text for a name without markers, which may be another kind of job.
const SCOPE_LINE: &str =
    "  `job` checks only `redlockd run --once-per`, and not --at-most-every or at_most_every";

/// Arguments of `redlockd job`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  # Check that yesterday's run succeeded
  redlockd job report --once-per day

  # Check that today's run succeeded, or yesterday's until 06:00
  redlockd job report --once-per day --due 06:00

Pass the same --once-per and --time-zone as to `redlockd run`. Jobs with --at-most-every, or with a library's \
at_most_every, store no result, so this command cannot check them.

Exit codes: 0 if the period that was last due is done, 1 if it is not, 69 if no proxy responds, 77 if permission was \
denied.")]
pub struct JobArgs {
    /// Lock name of the job
    name: String,
    /// Calendar period of the job
    #[arg(long, value_enum, ignore_case = true, value_name = "PERIOD")]
    once_per: CalendarUnit,
    /// Time zone of the job's calendar, such as Europe/Berlin or UTC [default: this machine's]
    #[arg(long, value_parser = parse_time_zone, value_name = "ZONE")]
    time_zone: Option<TimeZone>,
    /// Expect a success by this time of day, such as 06:00. For a week or month, the time is on its
    /// first day [default: the end of the period]
    #[arg(long, value_parser = parse_time_of_day, value_name = "TIME")]
    due: Option<Time>,
    /// Print nothing if the check passes
    #[arg(short, long)]
    quiet: bool,
    /// Print the result as Prometheus metrics, for node_exporter's textfile collector. An overdue
    /// job then has exit code 0
    #[arg(long, conflicts_with_all = ["quiet", "output"])]
    metrics: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// One period in the command's output.
struct PeriodReport {
    label: String,
    state: PeriodState,
    marker: Option<Marker>,
}

impl PeriodReport {
    /// Creates a report, whose state is `unmarked` if the period has no marker.
    fn new(period: Period, marker: Option<Marker>, unmarked: PeriodState) -> Self {
        Self { label: period.label, state: marker.as_ref().map_or(unmarked, Marker::state), marker }
    }

    fn result(&self) -> Option<RunResult> {
        self.marker.as_ref()?.result()
    }

    fn json(&self) -> JsonObject {
        let holder = self.marker.as_ref().map(|marker| &marker.holder);
        let result = self.result();
        JsonObject::new()
            .text("period", &self.label)
            .text("state", self.state.name())
            .optional("ended_at", result.map(|result| timestamp(result.ended_at)))
            .optional("exit_code", result.map(|result| result.exit_code))
            .optional("owner", holder.map(|holder| holder.owner.as_str()))
            .merge(holder.map(|holder| JsonObject::new().reason(&holder.reason)))
    }

    fn line(&self) -> String {
        let summary = self.marker.as_ref().map(Marker::summary).unwrap_or_else(|| {
            let why = match self.state {
                PeriodState::Unknown => "its marker may have expired",
                PeriodState::Pending => "no success yet",
                _ => "no success is recorded",
            };
            format!("{}: {why}", self.state.name())
        });
        format!("  {}  {summary}", self.label)
    }
}

/// Prints the previous and the current period of a job. Returns exit code 1 unless the period that
/// was last due is done, or the result is printed as metrics.
pub async fn run(args: JobArgs) -> Result<ExitCode, CliError> {
    let calendar = Calendar::new(args.once_per, args.time_zone.clone())?;
    let now = calendar::now()?;
    let current = calendar.period_at(now)?;
    let previous = calendar.previous(&current)?;
    let due_at = args.due.map(|time| calendar.time_in(&current, time, "--due")).transpose()?;
    let is_due = due_at.is_some_and(|due_at| due_at <= now);

    let lock = hold_lookup::get(&args.client.servers, &args.name).await?;
    let previous_marker = find_marker(&args, &previous).await?;
    let current_marker = find_marker(&args, &current).await?;

    let next = calendar.next(&current)?;
    let is_forgotten = current_marker
        .as_ref()
        .is_some_and(|marker| may_have_expired(&previous, marker, &next, now));
    let unmarked = if is_forgotten { PeriodState::Unknown } else { PeriodState::Missed };
    let previous = PeriodReport::new(previous, previous_marker, unmarked);
    let unmarked = if is_due { PeriodState::Missed } else { PeriodState::Pending };
    let current = PeriodReport::new(current, current_marker, unmarked);

    let checked = if is_due { &current } else { &previous };
    let is_ok = !matches!(checked.state, PeriodState::Missed | PeriodState::Failed);
    if args.metrics {
        let results = [&previous, &current].into_iter().filter_map(PeriodReport::result);
        let last_success =
            results.filter(|result| result.exit_code == 0).map(|result| result.ended_at).max();
        let metrics = JobMetrics {
            name: &args.name,
            is_overdue: !is_ok,
            checked_at: wall_clock(),
            last_success,
        };
        output::lines(&metrics.text()).map_err(CliError::output)?;
        return Ok(ExitCode::DONE);
    }

    if !(is_ok && args.quiet) {
        let outcome = if is_ok { "ok" } else { "overdue" };
        let holder = lock::holder(&lock);
        let has_no_marker = previous.marker.is_none() && current.marker.is_none();
        let fields = JsonObject::new()
            .text("outcome", outcome)
            .text("name", &args.name)
            .text("checked", &checked.label)
            .field("previous", previous.json())
            .field("current", current.json())
            .optional("holder", holder.map(holder_json));

        args.client.try_print(fields, || {
            let name = text::name(&args.name);
            if let Some(hold) = holder.filter(|_| has_no_marker).and_then(hold_text) {
                return only_hold_text(&args.name, [&previous, &current], &hold);
            }

            let state = checked.state.name();
            let head = format!("{outcome}: {name}, period {}: {state}", checked.label);
            let mut lines = vec![head, previous.line(), current.line()];
            lines.extend(holder.map(holder_line));
            if has_no_marker {
                lines.push(SCOPE_LINE.to_owned());
            }
            lines.join("\n")
        })?;
    }
    Ok(if is_ok { ExitCode::DONE } else { ExitCode::CONFLICT })
}

async fn find_marker(args: &JobArgs, period: &Period) -> Result<Option<Marker>, CliError> {
    let periods = period.with_overlapping_hours();
    let found = marker::find_first(&args.client.servers, &args.name, periods).await?;
    Ok(found.map(|(_, marker)| marker))
}

/// Returns whether a marker of `previous` may have expired, judging by the current period's marker.
///
/// A marker normally outlasts the `next` period. One that does not was shortened by a `max_hold`
/// limit or stored by an older version, and its predecessor was probably no longer.
fn may_have_expired(previous: &Period, current: &Marker, next: &Period, now: Timestamp) -> bool {
    let length = current.left + from_proto(current.holder.held_for).unwrap_or(Duration::ZERO);
    current.left < next.time_left(now) && length < previous.elapsed(now)
}

fn holder_json(holder: &Holder) -> JsonObject {
    JsonObject::new()
        .text("owner", &holder.owner)
        .text("reason", &holder.reason)
        .optional("held_for_ms", holder.held_for.map(millis))
        .optional("hold_left_ms", holder.hold_left.map(millis))
        .optional("waiting", holder.waiting.then_some(true))
}

/// Describes the holder of the job's lock.
fn holder_line(holder: &Holder) -> String {
    let owner = owner_label(&holder.owner);
    match hold_text(holder) {
        Some(hold) => format!("  paused {hold}"),
        None if holder.waiting => format!("  reserved by {owner}, which waits for another lock"),
        None => {
            format!("  running{} by {owner}{}", held_for(holder), reason_suffix(&holder.reason))
        }
    }
}

/// Describes the owner, the end and the reason of a hold. Returns `None` for a plain lease.
fn hold_text(holder: &Holder) -> Option<String> {
    let terms = hold_terms(from_proto(holder.hold_ends_in)?, &holder.reason);
    Some(format!("by {} {terms}", owner_label(&holder.owner)))
}

/// Describes a name that has a hold but no marker. The hold can be a pause, or the result of a
/// successful run with `at_most_every`, so the text claims neither.
fn only_hold_text(name: &str, [previous, current]: [&PeriodReport; 2], hold: &str) -> String {
    format!(
        "no marker: {}, periods {} and {}\n  its lock has a hold {hold}\n{SCOPE_LINE}",
        text::name(name),
        previous.label,
        current.label
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{assert_json, ms};

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn a_missing_marker_may_have_expired_only_if_markers_are_too_short() {
        for (unit, now, age_hours, hours_left, expected) in [
            // Stored at 23:00, for a further day.
            (CalendarUnit::Day, "2026-12-28T23:00Z", 0, 26, false),
            // Stored at 03:00 by version 0.1.3, until 01:00.
            (CalendarUnit::Day, "2026-12-28T09:00Z", 6, 16, true),
            // Stored on the first day for 35 days, which cover the previous month for a while.
            (CalendarUnit::Month, "2027-01-02T00:00Z", 24, 34 * 24, false),
            (CalendarUnit::Month, "2027-01-11T00:00Z", 240, 25 * 24, true),
        ] {
            let (calendar, now) =
                (Calendar::new(unit, Some(TimeZone::UTC)).unwrap(), now.parse().unwrap());
            let period = calendar.period_at(now).unwrap();
            let (previous, next) =
                (calendar.previous(&period).unwrap(), calendar.next(&period).unwrap());
            let holder = Holder { held_for: ms(age_hours * HOUR_MS), ..Holder::default() };
            let marker = Marker { holder, left: Duration::from_millis(hours_left * HOUR_MS) };
            assert_eq!(may_have_expired(&previous, &marker, &next, now), expected, "{now}");
        }
    }

    #[test]
    fn a_waiter_that_has_reserved_the_name_is_not_running() {
        let waiter = Holder { owner: "ann".into(), waiting: true, ..Holder::default() };
        assert!(holder_line(&waiter).starts_with("  reserved by ann"));
    }

    #[test]
    fn period_json_is_stable() {
        let report = |reason: Option<&str>, held_for| {
            let holder = |reason: &str| Holder {
                owner: "ann".to_owned(),
                reason: reason.to_owned(),
                held_for,
                ..Holder::default()
            };
            let marker =
                reason.map(|reason| Marker { holder: holder(reason), left: Duration::MAX });
            let period =
                Period::containing(Timestamp::UNIX_EPOCH, CalendarUnit::Day, &TimeZone::UTC);
            PeriodReport::new(period.unwrap(), marker, PeriodState::Missed).json()
        };
        assert_json(report(None, None), r#"{"period":"1970-01-01","state":"missed"}"#);
        assert_json(
            report(Some("failed with exit code 7 at 1970-01-01T03:00:00Z"), ms(1)),
            r#"{"period":"1970-01-01","state":"failed","ended_at":"1970-01-01T03:00:00Z",
                "exit_code":7,"owner":"ann","reason":"failed with exit code 7 at 1970-01-01T03:00:00Z"}"#,
        );
        assert_json(
            report(Some("no data"), ms(1)),
            r#"{"period":"1970-01-01","state":"skipped","owner":"ann","reason":"no data"}"#,
        );
        assert_json(
            report(Some(""), None),
            r#"{"period":"1970-01-01","state":"unknown","owner":"ann","reason":""}"#,
        );
    }
}
