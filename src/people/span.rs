//! How long something takes, in as many words as matter.

use std::time::Duration;

/// Units that a longer one is made of, each with how many of the next smaller one it has.
const UNITS: [(&str, u64); 4] = [("d", 24), ("h", 60), ("min", 60), ("s", 1)];

/// The two greatest units; below ten seconds with a tenth.
pub fn span(duration: Duration) -> String {
    let (ms, seconds) = (duration.as_millis(), duration.as_secs());
    match seconds {
        0 if ms < 100 => return format!("{ms} ms"),
        // Cut and not rounded: nobody has longer than that.
        0..10 => return format!("{}.{} s", seconds, ms % 1_000 / 100).replace(".0 s", " s"),
        _ => {}
    }
    let mut size: u64 = UNITS.iter().map(|(_, parts)| parts).product();
    let mut rest = seconds;
    let mut words = Vec::new();
    for (unit, parts) in UNITS {
        if rest >= size || !words.is_empty() {
            words.push((rest / size, unit));
        }
        rest %= size;
        size /= parts;
    }
    let words: Vec<String> =
        words.into_iter().take(2).filter(|(number, _)| *number > 0).map(|(number, unit)| format!("{number} {unit}")).collect();
    words.join(" ")
}

/// Of a message; `None`: it does not say.
pub fn of(duration: Option<prost_types::Duration>) -> Option<Duration> {
    duration?.try_into().ok()
}

/// The same in words; empty if it does not say.
pub fn lasts(duration: Option<prost_types::Duration>) -> String {
    of(duration).map(span).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_has_as_many_words_as_matter() {
        for (ms, text) in [
            (0, "0 ms"),
            (99, "99 ms"),
            (100, "0.1 s"),
            (7_250, "7.2 s"),
            (9_000, "9 s"),
            (59_999, "59 s"),
            (60_000, "1 min"),
            (125_000, "2 min 5 s"),
            (3_600_000, "1 h"),
            (3_605_000, "1 h"),
            (7_500_000, "2 h 5 min"),
            (90_000_000, "1 d 1 h"),
            (400 * 86_400_000, "400 d"),
        ] {
            assert_eq!(span(Duration::from_millis(ms)), text, "{ms}");
        }
    }
}
