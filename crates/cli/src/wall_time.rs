//! Reads and formats the wall clock.

use std::time::SystemTime;

#[expect(clippy::disallowed_methods, reason = "used only for calendar periods and displayed times")]
pub(crate) fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Formats the UTC date, such as `2026-12-22`.
pub(crate) fn day(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at)
        .to_string()
        .split('T')
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Formats the UTC time of day, such as `02:14:07.512`.
pub(crate) fn time_of_day(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at)
        .to_string()
        .split(['T', 'Z'])
        .nth(1)
        .unwrap_or_default()
        .to_owned()
}
