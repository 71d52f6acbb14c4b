//! Writes reports and messages that fit a terminal.
//!
//! A closed pipe is not an error. Ctrl-C also ends a program such as `tee`, and the results file
//! and the cleanup must still follow.

use std::fmt::Display;
use std::io::{ErrorKind, Write};

use crate::Error;

/// The terminal width in columns that reports and progress messages fit.
pub const MAX_WIDTH: usize = 100;

/// The prefix of the continuation of a wrapped line.
const INDENT: &str = "  ";

/// Writes a report to standard output.
pub fn report(text: &str) -> Result<(), Error> {
    match std::io::stdout().write_all(fit(text).as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(format!("cannot print the results: {error}").into())
        }
        _ => Ok(()),
    }
}

/// Writes a message to standard error.
pub fn note(text: &str) {
    let _ = std::io::stderr().write_all(fit(text).as_bytes());
}

/// Writes a fatal error to standard error. It is not wrapped, so that its remedy can be copied.
pub fn error(error: &dyn Display) {
    let _ = writeln!(std::io::stderr(), "redlockd-bench: {error}");
}

/// Wraps the lines of `text` that are too wide.
fn fit(text: &str) -> String {
    let mut fitted = String::new();
    for line in text.lines() {
        if line.chars().count() <= MAX_WIDTH {
            fitted += line;
        } else {
            fitted += &wrap(line, MAX_WIDTH - INDENT.len()).join(&format!("\n{INDENT}"));
        }
        fitted.push('\n');
    }
    fitted
}

/// Splits `text` into lines of at most `width` characters, at spaces where possible. `width` must
/// not be zero.
pub fn wrap(mut text: &str, width: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    while let Some((limit, next)) = text.char_indices().nth(width) {
        let end = if next == ' ' { limit } else { text[..limit].rfind(' ').unwrap_or(limit) };
        lines.push(&text[..end]);
        text = text[end..].trim_start();
    }
    lines.push(text);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_word_that_is_too_long_is_split() {
        assert_eq!(wrap("one two three", 7), ["one two", "three"]);
        assert_eq!(wrap("a µµµµµµ b", 4), ["a", "µµµµ", "µµ b"]);
        assert_eq!(wrap("", 4), [""]);
    }
}
