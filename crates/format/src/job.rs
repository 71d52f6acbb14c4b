//! Reads the records that `run --once-per` stores about a job.
//!
//! A period is recorded as done by a hold on a second lock, `NAME@PERIOD`, called the *marker*. The
//! marker's reason states the result of the run. The reason of the job's own lock names the period
//! of a run in progress.
//!
//! Other versions of redlockd read and write the same names and reasons, so they must not change.

use std::time::{Duration, SystemTime};

use redlock_proto::{GetResponse, Holder};

use super::duration::from_proto;
use super::holder::{owner_label, reason_suffix};
use super::lock;
pub use super::run_result::RunResult;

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

    /// Returns the result of the run that stored the marker, or `None` if it has none.
    pub fn result(&self) -> Option<RunResult> {
        RunResult::parse(&self.holder.reason)
    }

    /// Returns the time until the marker's period ends. Returns `None` if it has ended, or if the
    /// marker does not store that time.
    #[expect(clippy::disallowed_methods, reason = "the time is only displayed")]
    pub fn period_left(&self) -> Option<Duration> {
        self.result()?.period_end?.duration_since(SystemTime::now()).ok()
    }

    /// Returns the state of the marker's period.
    pub fn state(&self) -> PeriodState {
        match self.result() {
            Some(RunResult { exit_code: 0, .. }) => PeriodState::Succeeded,
            Some(_) => PeriodState::Failed,
            None if self.holder.held_for.is_some() => PeriodState::Skipped,
            None => PeriodState::Unknown,
        }
    }

    /// Describes the period's result, such as `succeeded at 2026-12-27T02:04:41Z by ann`.
    pub fn summary(&self) -> String {
        let (owner, reason) = (owner_label(&self.holder.owner), &self.holder.reason);
        match (self.result(), self.state()) {
            (Some(result), _) => format!("{result} by {owner}{}", result.period_suffix()),
            (_, PeriodState::Skipped) => format!("skipped by {owner}{}", reason_suffix(reason)),
            _ => format!("unknown: marked by {owner}, but the result is not stored"),
        }
    }
}
