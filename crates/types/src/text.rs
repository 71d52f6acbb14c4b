//! String helpers for reading configuration, flags and files, and for safely displaying untrusted
//! input.

use std::borrow::Cow;
use std::fmt::Write;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use unicode_normalization::char::is_combining_mark;

/// Unicode byte order mark, which some editors write at the start of a file.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Units from largest to smallest, each with its length in seconds.
const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3_600, "h"), (60, "m"), (1, "s")];

/// Formats a duration with at most two units, such as `250ms`, `1.5s`, `59s` or `2m5s`.
///
/// The result is a valid value for a duration flag and needs no shell quoting. It is rounded down,
/// so that the remaining time of a lease is never overstated.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let ms = duration.subsec_millis();
    let Some(index) = UNITS.iter().position(|(size, _)| seconds >= *size) else {
        return format!("{ms}ms");
    };
    if seconds < 10 && ms >= 100 {
        return format!("{seconds}.{}s", ms / 100);
    }

    let (size, unit) = UNITS[index];
    let count = seconds / size;
    let rest = seconds % size;
    match UNITS.get(index + 1) {
        Some((next_size, next_unit)) if rest >= *next_size => {
            format!("{count}{unit}{}{next_unit}", rest / next_size)
        }
        _ => format!("{count}{unit}"),
    }
}

/// Formats a duration like [`format_duration`], but without rounding, such as `1h1m0.001s`.
///
/// Use it for a setting, a limit or a rejected value, which must differ from its neighbours.
#[doc(hidden)]
pub fn format_exact_duration(duration: Duration) -> String {
    const NANOS_PER_SECOND: u128 = 1_000_000_000;

    let mut nanos = duration.as_nanos();
    if nanos < NANOS_PER_SECOND {
        return format!("{}ms", nanos as f64 / 1e6);
    }

    let mut text = String::new();
    for (seconds, unit) in UNITS {
        let size = u128::from(seconds) * NANOS_PER_SECOND;
        // Writing to a string cannot fail.
        if seconds == 1 && nanos > 0 {
            let _ = write!(text, "{}{unit}", nanos as f64 / 1e9);
        } else if nanos >= size {
            let _ = write!(text, "{}{unit}", nanos / size);
        }
        nanos %= size;
    }
    text
}

/// Formats a measured time like [`format_duration`], but with two decimals below 10ms.
#[doc(hidden)]
pub fn format_latency(duration: Duration) -> String {
    match duration.as_micros() {
        micros @ ..10_000 => format!("{}.{:02}ms", micros / 1_000, micros % 1_000 / 10),
        _ => format_duration(duration),
    }
}

/// Formats the difference between two clocks like [`format_latency`], with a sign.
#[doc(hidden)]
pub fn format_clock_offset(micros: i64) -> String {
    let sign = if micros < 0 { '-' } else { '+' };
    format!("{sign}{}", format_latency(Duration::from_micros(micros.unsigned_abs())))
}

/// Trims whitespace and byte order marks from both ends.
pub fn without_margin(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || character == BYTE_ORDER_MARK)
}

/// Strips a leading byte order mark and trailing line breaks. Use it for secrets and prefixes, in
/// which leading and trailing spaces are significant.
pub fn without_line_end(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).trim_end_matches(['\r', '\n'])
}

/// Returns a warning if a duration uses the unit `M`, which means months but looks like minutes.
pub fn month_unit_warning(duration: &str) -> Option<String> {
    let has_unit =
        duration.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M");
    if !has_unit {
        return None;
    }

    Some(format!(
        "the unit M in {duration:?} means months of 30.44 days; write m for minutes or d for days"
    ))
}

/// Splits a comma-separated list into trimmed, non-empty entries.
///
/// A comma is not a separator inside the credentials of a URL, or inside the path of a
/// `redis+unix://` URL. Between two URLs, whitespace or a semicolon is a separator too.
pub fn entries(list: &str) -> Vec<&str> {
    let mut entries = Vec::new();
    let mut rest = list;
    while !rest.is_empty() {
        let (url, others) = rest.split_at(next_url(rest));
        let is_followed_by_url = starts_with_url(url) && !others.is_empty();
        let url = if is_followed_by_url { url.trim_end_matches(is_url_separator) } else { url };

        let end = first_entry_end(url);
        entries.push(without_margin(&url[..end]));
        entries.extend(url[end..].split(',').map(without_margin));
        rest = others;
    }

    entries.retain(|entry| !entry.is_empty());
    entries
}

/// Returns the byte offset at which the first entry ends, in a list with no URL after that entry.
fn first_entry_end(list: &str) -> usize {
    let scheme = without_margin(list).split_once("://").map(|(scheme, _)| scheme);
    if matches!(scheme, Some("redis+unix" | "valkey+unix")) {
        let url = list.trim_end_matches(|last: char| last == ',' || last.is_whitespace());
        return url.len();
    }

    // The credentials of a URL can contain commas.
    let host = if list.contains("://") { list.rfind('@').unwrap_or(0) } else { 0 };
    list[host..].find(',').map_or(list.len(), |comma| host + comma)
}

/// Returns the byte offset of the next URL in a comma-separated list, ignoring the first entry.
///
/// Returns the length of `list` if no later entry is a URL.
fn next_url(list: &str) -> usize {
    let list_start = list.len() - list.trim_start().len();
    let is_url_list = starts_with_url(list);
    let separators = list.match_indices(|character| match is_url_list {
        true => is_url_separator(character),
        false => character == ',',
    });

    for (at, separator) in separators {
        let start = at + separator.len();
        // Whitespace is itself a separator in a list of URLs, so it need not be skipped again.
        let is_padding = is_url_list && list[start..].starts_with(char::is_whitespace);
        if start > list_start && !is_padding && starts_with_url(&list[start..]) {
            return start;
        }
    }
    list.len()
}

fn is_url_separator(character: char) -> bool {
    character == ',' || character == ';' || character.is_whitespace()
}

fn starts_with_url(entry: &str) -> bool {
    let entry = entry.trim_start();
    let scheme = entry
        .find(|character: char| !character.is_ascii_alphanumeric() && !"+-.".contains(character));
    scheme.is_some_and(|end| end > 0 && entry[end..].starts_with("://"))
}

/// Reads a UTF-8 file of at most `most` bytes and strips any byte order mark. The error message
/// does not include the path.
pub fn read_file(path: &Path, most: u64) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(most + 1).read_to_end(&mut bytes));
    read.map_err(|error| format!("cannot read the file: {error}"))?;
    if bytes.len() as u64 > most {
        return Err(format!(
            "the file is longer than {most} bytes; check that the path is correct"
        ));
    }

    let text = String::from_utf8(bytes)
        .map_err(|_| "the file is not valid UTF-8; save it as UTF-8".to_owned())?;
    Ok(text.strip_prefix(BYTE_ORDER_MARK).map(str::to_owned).unwrap_or(text))
}

/// Escapes control and invisible characters, so that the string is safe to print to a terminal or
/// log.
pub fn visible(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| (b' '..0x7f).contains(&byte)) {
        return Cow::Borrowed(text);
    }

    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '"' | '\'' | '\\' => shown.push(character),
            // Hindi, Thai and decomposed accents need these marks, which `escape_debug` escapes.
            _ if is_visible_mark(character) => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    Cow::Owned(shown)
}

/// Returns whether `character` is a combining mark that a terminal shows.
///
/// The exceptions are Unicode's default ignorable marks, apart from U+FE0F, which emoji need.
fn is_visible_mark(character: char) -> bool {
    let is_ignorable = matches!(
        u32::from(character),
        0x34f | 0x17b4..=0x17b5 | 0x180b..=0x180f | 0xfe00..=0xfe0e | 0xe0100..=0xe01ef
    );
    is_combining_mark(character) && !is_ignorable
}

/// Formats a lock name for display, quoting it if it starts or ends with whitespace.
pub fn name(name: &str) -> Cow<'_, str> {
    match name.trim() == name {
        true => Cow::Borrowed(name),
        false => Cow::Owned(format!("\"{name}\"")),
    }
}

/// Replaces the username and password of a URL in `text` with `***`.
pub fn without_credentials(text: &str) -> Cow<'_, str> {
    let Some((scheme, rest)) = text.split_once("://") else { return Cow::Borrowed(text) };
    // Split at the last `@`, or an unescaped `@` in the password would expose the rest of it.
    match rest.rsplit_once('@') {
        Some((_, host)) => Cow::Owned(format!("{scheme}://***@{host}")),
        None => Cow::Borrowed(text),
    }
}

/// Quotes a word for a shell command that the user can copy.
///
/// Invisible characters become explicit escapes, so that the copied command is exactly what the
/// user sees.
#[doc(hidden)]
pub fn shell_quote(word: &str) -> Cow<'_, str> {
    if !word.is_empty() && word.chars().all(is_shell_safe) {
        return word.into();
    }
    if visible(word) == word {
        return format!("'{}'", word.replace('\'', r"'\''")).into();
    }

    let mut quoted = "$'".to_owned();
    for character in word.chars() {
        let single = character.to_string();
        match character {
            '\'' | '\\' => quoted.extend(['\\', character]),
            _ if visible(&single) == single => quoted.push(character),
            // Writing to a `String` cannot fail.
            _ => drop(write!(quoted, "\\U{:08x}", u32::from(character))),
        }
    }
    quoted.push('\'');
    quoted.into()
}

fn is_shell_safe(character: char) -> bool {
    character.is_ascii_alphanumeric() || "/._:@%+=,-".contains(character)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn splits_lists_at_commas_outside_credentials() {
        for (list, expected) in [
            ("", vec![]),
            (" , ,", vec![]),
            ("a, b\n,c", vec!["a", "b", "c"]),
            ("redis://r1:1, redis://r2:2,", vec!["redis://r1:1", "redis://r2:2"]),
            (
                "redis://u:a,b@r1,r2:2,rediss://:c,,d@r3",
                vec!["redis://u:a,b@r1", "r2:2", "rediss://:c,,d@r3"],
            ),
            (
                "redis://a:1 redis://b;redis://c\r\n redis://d",
                vec!["redis://a:1", "redis://b", "redis://c", "redis://d"],
            ),
            (" redis+unix:///a b ; redis://:p; w@c", vec!["redis+unix:///a b", "redis://:p; w@c"]),
            ("valkey+unix:///a,b", vec!["valkey+unix:///a,b"]),
            ("a b://c; d", vec!["a b://c; d"]),
            ("r1,r2,http://r3", vec!["r1", "r2", "http://r3"]),
            ("\u{feff}a@b,c", vec!["a@b", "c"]),
        ] {
            assert_eq!(entries(list), expected, "{list:?}");
        }
    }

    #[test]
    fn escapes_control_and_invisible_characters() {
        assert_eq!(visible("orders/42 \"x\" 'y' \\"), "orders/42 \"x\" 'y' \\");
        assert_eq!(visible("\x1b[31mred\r\n"), "\\u{1b}[31mred\\r\\n");
        assert_eq!(visible("a\u{202e}b\u{200b}c\u{feff}"), "a\\u{202e}b\\u{200b}c\\u{feff}");
        assert_eq!(visible("Grüße 你好 हिन्दी e\u{301}"), "Grüße 你好 हिन्दी e\u{301}");
        assert_eq!(visible("\u{26a0}\u{fe0f}"), "\u{26a0}\u{fe0f}");
        assert_eq!(
            visible("a\u{34f}\u{17b4}\u{180b}\u{fe00}\u{e0100}b"),
            r"a\u{34f}\u{17b4}\u{180b}\u{fe00}\u{e0100}b"
        );
    }

    #[test]
    fn quotes_names_with_surrounding_whitespace() {
        assert_eq!([" job", "job ", "a job"].map(name), ["\" job\"", "\"job \"", "a job"]);
    }

    #[test]
    fn redacts_url_credentials() {
        for text in ["redis://u:pw@r1", "redis://u:p@w@r1", "x http://pw@r1"] {
            assert!(
                !without_credentials(text).contains("pw")
                    && without_credentials(text).ends_with("***@r1"),
                "{text}"
            );
        }
        assert_eq!(without_credentials("redis://r1"), "redis://r1");
    }

    #[test]
    fn read_file_strips_bom_and_checks_encoding_and_size() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            read_file(file.path(), 10)
        };
        assert_eq!(read("\u{feff}a\r\n".as_bytes()), Ok("a\r\n".to_owned()));
        assert!(read(b"a\0\xff\xfe").unwrap_err().contains("UTF-8"));
        assert!(read(&[b'a'; 11]).unwrap_err().contains("longer than 10 bytes"));
        assert!(
            read_file(Path::new("/dev/zero"), 10).is_err(),
            "an endless file must hit the size limit"
        );
    }

    proptest! {
        #[test]
        fn url_lists_round_trip(
            passwords in prop::collection::vec("[a-z,;: ]{0,8}", 1..6),
            separator in "[,; \r\n\t\u{a0}]{1,3}",
        ) {
            let urls: Vec<String> = passwords.iter().map(|password| format!("redis://u:{password}@r:1")).collect();
            let list = urls.join(&separator);
            prop_assert_eq!(entries(&list), urls);
        }

        #[test]
        fn arbitrary_input_does_not_panic(list in "\\PC{0,40}") {
            let kept: usize = entries(&list).iter().map(|entry| entry.len()).sum();
            prop_assert!(kept <= list.len());
            prop_assert!(visible(&list).chars().all(|character| !character.is_control()));
        }
    }

    #[test]
    fn words_are_quoted_for_the_shell() {
        for (word, written) in [
            ("orders/42", "orders/42"),
            ("", "''"),
            ("a b", "'a b'"),
            ("it's", r"'it'\''s'"),
            ("$(id)", "'$(id)'"),
            ("größe", "'größe'"),
            ("a\u{202e}'b", r"$'a\U0000202e\'b'"),
        ] {
            assert_eq!(shell_quote(word), written);
        }
    }
}
