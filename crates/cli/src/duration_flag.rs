//! Parses the values of duration flags.

use std::time::Duration;

use redlock_types::text;

use crate::output;

/// Parses a duration such as `1m30s`. Prints a warning if it uses the unit `M`, which means months.
pub fn parse(value: &str) -> Result<Duration, humantime::DurationError> {
    let duration = humantime::parse_duration(value)?;
    if let Some(warning) = text::month_unit_warning(value) {
        output::note(warning);
    }
    Ok(duration)
}

/// Parses a duration flag that sets how long a lock stays unavailable, such as `hold --for`.
///
/// Rejects the unit `M` (months) instead of warning about it, because mistyping `1m` as `1M` would
/// block the lock for a month.
pub(crate) fn parse_hold(value: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(value).map_err(|error| error.to_string())?;
    match text::month_unit_warning(value) {
        Some(warning) => Err(warning),
        None => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_accepts_months_only_if_they_are_spelled_out() {
        for value in ["1M", "1 M", "1h30M", "1M2s"] {
            assert!(parse_hold(value).unwrap_err().contains("write m for minutes"), "{value}");
        }
        for value in ["1m", "1min", "5ms", "30d", "1month"] {
            assert_eq!(parse_hold(value).ok(), Some(parse(value).unwrap()), "{value}");
        }
    }
}
