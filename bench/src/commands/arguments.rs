//! Limits and parsers for the arguments that several subcommands share.

use std::time::Duration;

/// The maximum number of load generator threads.
pub const MAX_THREADS: u8 = 64;

/// The shortest measurement window.
pub const MIN_WINDOW: Duration = Duration::from_millis(100);

/// Parses a window length, which must be between 100 ms and 24 hours.
pub fn parse_window_length(text: &str) -> Result<Duration, String> {
    parse_duration_in_range(text, "the duration", MIN_WINDOW, Duration::from_secs(86_400))
}

/// Parses a duration from `min` to `max`. `what` names the value in the error message.
pub fn parse_duration_in_range(
    text: &str,
    what: &str,
    min: Duration,
    max: Duration,
) -> Result<Duration, String> {
    let length = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let [from, to] = [min, max].map(humantime::format_duration);
    if (min..=max).contains(&length) {
        Ok(length)
    } else {
        Err(format!("{what} must be between {from} and {to}"))
    }
}
