//! Formats durations for display.

use std::time::Duration;

use redlock_types::text::format_clock_offset;
pub use redlock_types::text::format_duration;

/// Converts an optional protobuf duration to a `Duration`. Returns `None` if it is absent or
/// negative.
pub fn from_proto(duration: Option<prost_types::Duration>) -> Option<Duration> {
    duration?.try_into().ok()
}

/// Formats an optional protobuf duration. Returns an empty string if it is absent or negative.
pub fn format_proto_duration(duration: Option<prost_types::Duration>) -> String {
    from_proto(duration).map(format_duration).unwrap_or_default()
}

/// Formats a node's clock offset with its sign. Returns an empty string if it is absent.
pub fn format_proto_offset(offset: Option<prost_types::Duration>) -> String {
    let Some(prost_types::Duration { seconds, nanos }) = offset else { return String::new() };
    format_clock_offset(seconds.saturating_mul(1_000_000).saturating_add((nanos / 1_000).into()))
}

/// Formats the shortest and the longest of `durations`, such as `48s to 50s`, or one of them if
/// they look the same. Returns `None` if there is none.
pub(crate) fn format_range(durations: impl Iterator<Item = Duration> + Clone) -> Option<String> {
    let shortest = format_duration(durations.clone().min()?);
    let longest = format_duration(durations.max()?);
    Some(if shortest == longest { longest } else { format!("{shortest} to {longest}") })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redlock_types::text::format_exact_duration;

    use super::*;

    #[test]
    fn durations_use_at_most_two_units() {
        for (ms, text) in [
            (0, "0ms"),
            (999, "999ms"),
            (1_000, "1s"),
            (1_099, "1s"),
            (1_500, "1.5s"),
            (9_999, "9.9s"),
            (10_500, "10s"),
            (59_999, "59s"),
            (60_000, "1m"),
            (125_000, "2m5s"),
            (3_599_999, "59m59s"),
            (3_600_000 * 4 + 59_999, "4h"),
            (7_500_000, "2h5m"),
            (86_400_000 * 400 + 3_600_000, "400d1h"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(ms)), text, "{ms}");
        }
    }

    #[test]
    fn exact_durations_use_the_same_notation() {
        for (micros, text) in [
            (0, "0ms"),
            (9_999, "9.999ms"),
            (4_800_000, "4.8s"),
            (60_001_000, "1m0.001s"),
            (230_000_000, "3m50s"),
            (35 * 86_400_000_000, "35d"),
        ] {
            assert_eq!(format_exact_duration(Duration::from_micros(micros)), text);
        }
    }

    #[test]
    fn clock_offsets_have_a_sign_and_the_same_notation() {
        for (seconds, nanos, text) in
            [(0, 49_000, "+0.04ms"), (0, -25_500_000, "-25ms"), (-230, -400_000_000, "-3m50s")]
        {
            assert_eq!(format_proto_offset(Some(prost_types::Duration { seconds, nanos })), text);
        }
    }

    proptest! {
        #[test]
        fn an_exact_duration_parses_to_itself(nanos: u64, shift in 0..64_u32) {
            let duration = Duration::from_nanos(nanos >> shift);
            let text = format_exact_duration(duration);
            prop_assert_eq!(humantime::parse_duration(&text), Ok(duration), "{}", text);
        }

        #[test]
        fn output_parses_as_a_flag_and_is_never_rounded_up(nanos: u64, shift in 0..64_u32) {
            let duration = Duration::from_nanos(nanos >> shift);
            let text = format_duration(duration);
            let parsed = humantime::parse_duration(&text).unwrap();
            prop_assert!(!text.contains(' ') && parsed <= duration, "{text} for {duration:?}");
            prop_assert!(duration - parsed < (duration / 10).max(Duration::from_millis(1)), "{text} for {duration:?}");
        }
    }
}
