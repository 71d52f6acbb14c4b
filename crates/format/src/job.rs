//! Reads the records that `run --once-per` stores about a job.
//!
//! A period is recorded as done by a hold on a second lock, `NAME@PERIOD`, called the *marker*. The
//! marker's reason states the result of the run. The reason of the job's own lock names the period
//! of a run in progress.
//!
//! Other versions of redlockd read and write the same names and reasons, so they must not change.

use std::time::Duration;

use redlock_proto::{GetResponse, Holder};

use super::duration::from_proto;
use super::holder::{end_time, owner_label, reason_suffix};
use super::lock;

/// The start of the reason of a job's lock. The period's label follows.
pub const RUN_REASON: &str = "run for the period ";

/// The labels of a minute or hour, a day, a week and a month, with a zero for each digit.
const PERIOD_LABELS: [&str; 4] = ["0000-00-00T00:00Z", "0000-00-00", "0000-W00", "0000-00"];

/// Splits a marker's name into the job and the period. Returns `None` for any other name.
pub fn split_marker_name(name: &str) -> Option<(&str, &str)> {
    let (job, period) = name.rsplit_once('@')?;
    let shape = period.replace(|character: char| character.is_ascii_digit(), "0");
    (!job.is_empty() && PERIOD_LABELS.contains(&&*shape)).then_some((job, period))
}

/// The result of a run, as stored in the reason of its marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunResult<'a> {
    /// The exit code of the job.
    pub exit_code: u8,
    /// The end of the run, such as `2026-12-27T02:04:41Z`.
    pub ended_at: &'a str,
}

impl<'a> RunResult<'a> {
    /// Returns the reason for the marker of a run that has just ended with `exit_code`.
    pub fn reason(exit_code: u8) -> String {
        let now = end_time(Duration::ZERO);
        match exit_code {
            0 => format!("succeeded at {now}"),
            code => format!("failed with exit code {code} at {now}"),
        }
    }

    /// Parses a marker's reason. Returns `None` if `run` did not write it.
    pub fn parse(reason: &'a str) -> Option<Self> {
        let (result, ended_at) = reason.split_once(" at ")?;
        let exit_code = match result {
            "succeeded" => 0,
            failure => failure.strip_prefix("failed with exit code ")?.parse().ok()?,
        };
        humantime::parse_rfc3339(ended_at).is_ok().then_some(Self { exit_code, ended_at })
    }
}

/// The state of a job in one period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeriodState {
    /// A run succeeded.
    Succeeded,
    /// The run failed, and `--also-after-failure` marked the period.
    Failed,
    /// An operator placed the marker.
    Skipped,
    /// The period has no marker, and is not due yet.
    Pending,
    /// The period has no marker, although it is due.
    Missed,
    /// The marker has lost its reason, or may have expired.
    Unknown,
}

impl PeriodState {
    /// Returns the state's name in text and JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Skipped => "skipped",
            Self::Pending => "pending",
            Self::Missed => "missed",
            Self::Unknown => "unknown",
        }
    }
}

/// A stored marker.
#[derive(Debug)]
pub struct Marker {
    /// The lease that stores the marker.
    pub holder: Holder,
    /// The time until the marker expires.
    pub left: Duration,
}

impl Marker {
    /// Returns the marker in the state of a marker's lock. A plain lease is no marker, because
    /// `run` takes one to check the lock.
    pub fn from_response(response: &GetResponse) -> Option<Self> {
        let holder = lock::holder(response)?;
        let left = match lock::hold_left(holder, &response.votes) {
            Some(left) => left,
            // A marker within `limits.max_ttl` becomes a hold only when it is released.
            None if RunResult::parse(&holder.reason).is_some() => from_proto(holder.time_left)?,
            None => return None,
        };
        Some(Self { holder: holder.clone(), left })
    }

    /// Returns the state of the marker's period.
    pub fn state(&self) -> PeriodState {
        match RunResult::parse(&self.holder.reason) {
            Some(RunResult { exit_code: 0, .. }) => PeriodState::Succeeded,
            Some(_) => PeriodState::Failed,
            None if self.holder.held_for.is_some() => PeriodState::Skipped,
            None => PeriodState::Unknown,
        }
    }

    /// Describes the period's result, such as `succeeded at 2026-12-27T02:04:41Z by ann`.
    pub fn summary(&self) -> String {
        let (owner, reason) = (owner_label(&self.holder.owner), &self.holder.reason);
        match self.state() {
            PeriodState::Succeeded | PeriodState::Failed => format!("{reason} by {owner}"),
            PeriodState::Skipped => format!("skipped by {owner}{}", reason_suffix(reason)),
            _ => format!("unknown: marked by {owner}, but the result is not stored"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reasons_of_runs_are_parsed() {
        let ended_at = "2026-12-27T02:00:41Z";
        for (reason, code) in [
            ("succeeded at 2026-12-27T02:00:41Z", Some(0)),
            ("failed with exit code 7 at 2026-12-27T02:00:41Z", Some(7)),
            ("succeeded at last", None),
            ("no data at 2026-12-27T02:00:41Z", None),
            ("", None),
        ] {
            let expected = code.map(|exit_code| RunResult { exit_code, ended_at });
            assert_eq!(RunResult::parse(reason), expected, "{reason}");
        }
    }

    #[test]
    fn every_written_reason_is_parsed() {
        for code in 0..=u8::MAX {
            assert_eq!(RunResult::parse(&RunResult::reason(code)).unwrap().exit_code, code);
        }
    }
}
