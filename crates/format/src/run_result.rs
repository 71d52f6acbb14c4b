//! Encodes the result of a `run --once-per` job as the reason of its [marker](crate::job).
//!
//! A stored reason looks like `succeeded at 2026-12-27T02:04:41.029973540Z`. Version 0.2.0 accepts
//! no further text, and would report a failed run with a longer reason as skipped. The end of the
//! period is therefore stored in the timestamp's nine fractional digits, in Unix minutes.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::{format_rfc3339_seconds, parse_rfc3339};

/// The longest time between the end of a run and that of its period. The fraction of a timestamp that
/// an operator has typed is almost never in this range.
const MAX_DISTANCE_TO_END: Duration = Duration::from_hours(400 * 24);

/// The result of a run. It is displayed without the end of its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunResult {
    /// The exit code of the job.
    pub exit_code: u8,
    /// The end of the run. It is stored in whole seconds.
    pub ended_at: SystemTime,
    /// The end of the run's period, or `None` if an earlier version stored the marker.
    pub period_end: Option<SystemTime>,
}

impl RunResult {
    /// Returns the reason to store in the marker.
    pub fn to_reason(&self) -> String {
        let text = self.to_string();
        let Some(end) = self.period_end else { return text };

        let minutes = end.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 60;
        format!("{}.{minutes:09}Z", text.trim_end_matches('Z'))
    }

    /// Parses a marker's reason. Returns `None` if `run` did not write it.
    pub fn parse(reason: &str) -> Option<Self> {
        let (result, time) = reason.split_once(" at ")?;
        let exit_code = match result {
            "succeeded" => 0,
            failure => failure.strip_prefix("failed with exit code ")?.parse().ok()?,
        };

        let time = parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
        let end = Duration::from_mins(time.subsec_nanos().into());
        let has_end = !end.is_zero() && end.abs_diff(time) <= MAX_DISTANCE_TO_END;
        Some(Self {
            exit_code,
            ended_at: UNIX_EPOCH + Duration::from_secs(time.as_secs()),
            period_end: has_end.then(|| UNIX_EPOCH + end),
        })
    }

    /// Returns text such as `, for the period that ends at 2026-12-27T23:00:00Z`, or nothing if the
    /// marker does not store that time.
    pub fn period_suffix(&self) -> String {
        self.period_end.map_or_default(|end| {
            format!(", for the period that ends at {}", format_rfc3339_seconds(end))
        })
    }
}

impl fmt::Display for RunResult {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ended_at = format_rfc3339_seconds(self.ended_at);
        match self.exit_code {
            0 => write!(formatter, "succeeded at {ended_at}"),
            code => write!(formatter, "failed with exit code {code} at {ended_at}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(exit_code: u8, period_end: Option<&str>) -> RunResult {
        RunResult {
            exit_code,
            ended_at: parse_rfc3339("2026-12-27T02:04:41Z").unwrap(),
            period_end: period_end.map(|time| parse_rfc3339(time).unwrap()),
        }
    }

    #[test]
    fn only_the_reasons_of_runs_are_parsed() {
        let end = Some("2026-12-27T23:00:00Z");
        for (reason, expected) in [
            ("succeeded at 2026-12-27T02:04:41.029973540Z", Some(result(0, end))),
            ("succeeded at 2026-12-27T02:04:41Z", Some(result(0, None))),
            ("succeeded at 2026-12-27T02:04:41.123Z", Some(result(0, None))),
            ("failed with exit code 7 at 2026-12-27T02:04:41Z", Some(result(7, None))),
            ("succeeded at last", None),
            ("no data at 2026-12-27T02:04:41Z", None),
            ("", None),
        ] {
            assert_eq!(RunResult::parse(reason), expected, "{reason}");
        }
    }

    #[test]
    fn every_written_reason_is_parsed_and_ends_with_a_timestamp() {
        // A forced run can end after its period.
        for end in [None, Some("2026-12-26T18:30:00Z"), Some("2027-01-01T00:00:00Z")] {
            for result in (0..=u8::MAX).map(|code| result(code, end)) {
                let reason = result.to_reason();
                assert_eq!(RunResult::parse(&reason), Some(result));

                // Version 0.2.0 requires this.
                let time = parse_rfc3339(reason.split_once(" at ").unwrap().1).unwrap();
                assert_eq!(time.duration_since(result.ended_at).unwrap().as_secs(), 0);
            }
        }
    }
}
