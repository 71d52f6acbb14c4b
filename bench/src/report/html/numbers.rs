//! Formats numbers, durations and timestamps for the HTML report.

/// The en dash shown in place of a missing value.
pub const MISSING_VALUE: &str = "\u{2013}";

/// Formats a number as an integer with thousands separators.
pub fn format_integer(number: f64) -> String {
    if !number.is_finite() {
        return MISSING_VALUE.to_owned();
    }

    let digits = format!("{:.0}", number.abs());
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }

    if number < 0.0 && digits != "0" { format!("\u{2212}{text}") } else { text }
}

/// Formats a number with about three significant digits. Numbers of 100 or more keep all their
/// integer digits.
pub fn format_significant(number: f64) -> String {
    let size = number.abs();
    match size {
        _ if !number.is_finite() => MISSING_VALUE.to_owned(),
        0.0 => "0".to_owned(),
        // The thresholds account for rounding: 99.96 is displayed as 100.
        _ if size >= 99.95 => format_integer(number),
        _ if size >= 9.995 => format!("{number:.1}"),
        _ if size >= 0.9995 => format!("{number:.2}"),
        _ => format!("{number:.3}"),
    }
}

/// Formats a number with about three significant digits, followed by `unit` unless that is empty.
pub fn with_unit(number: f64, unit: &str) -> String {
    if unit.is_empty() {
        format_significant(number)
    } else {
        format!("{} {unit}", format_significant(number))
    }
}

/// Formats a number with about three significant digits, or returns a dash for `None`.
pub fn format_optional(number: Option<f64>) -> String {
    number.map_or_else(|| MISSING_VALUE.to_owned(), format_significant)
}

/// Formats a ratio with two decimal places, or returns a dash if it is missing or not finite.
pub fn format_ratio(number: Option<f64>) -> String {
    match number {
        Some(number) if number.is_finite() => format!("{number:.2}"),
        _ => MISSING_VALUE.to_owned(),
    }
}

/// Formats a duration in seconds, or in minutes and seconds from two minutes upward.
pub fn format_duration(seconds: f64) -> String {
    match seconds {
        _ if !seconds.is_finite() => MISSING_VALUE.to_owned(),
        _ if seconds >= 119.5 => {
            format!("{:.0} min {:.0} s", (seconds.round() / 60.0).floor(), seconds.round() % 60.0)
        }
        _ => format!("{} s", format_significant(seconds)),
    }
}

/// Converts KiB to MiB.
pub fn kib_to_mib(kib: f64) -> f64 {
    kib / 1024.0
}

/// Shortens an RFC 3339 UTC timestamp to the form `2026-11-23 14:02 UTC`. Returns any other input
/// unchanged.
pub fn format_timestamp(text: &str) -> String {
    let is_utc =
        text.len() >= 17 && text.is_ascii() && text.as_bytes()[10] == b'T' && text.ends_with('Z');
    if is_utc { format!("{} {} UTC", &text[..10], &text[11..16]) } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short_and_grouped() {
        let cases = [
            (0.0, "0"),
            (0.0416, "0.042"),
            (0.416, "0.416"),
            (1.5174, "1.52"),
            (12.345, "12.3"),
            (99.97, "100"),
        ];
        for (number, text) in cases.into_iter().chain([
            (999.6, "1,000"),
            (31_234.4, "31,234"),
            (-1_234_567.0, "\u{2212}1,234,567"),
        ]) {
            assert_eq!(format_significant(number), text);
        }
        assert_eq!(
            [format_significant(f64::NAN), format_optional(None), format_ratio(None)],
            [MISSING_VALUE; 3]
        );
        assert_eq!(format_ratio(Some(1.347)), "1.35");
        assert_eq!(
            [format_duration(3.0), format_duration(333.3), format_duration(119.9)],
            ["3.00 s", "5 min 33 s", "2 min 0 s"]
        );
    }

    #[test]
    fn timestamp_is_truncated_to_minutes() {
        assert_eq!(format_timestamp("2026-11-23T14:02:11Z"), "2026-11-23 14:02 UTC");
        assert_eq!(format_timestamp("yesterday"), "yesterday");
    }
}
