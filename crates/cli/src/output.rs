//! Writes all command output to stdout and stderr.
//!
//! Unlike `println!`, these functions never panic on a full disk or a closed pipe. Except in
//! [`written`], control and invisible characters are escaped, so that untrusted text cannot move
//! the cursor or hide itself.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write, stdout};

use redlock_types::text;
use serde_json::Value;

use crate::stderr_queue::Stderr;

/// Whether text was written to stdout, or was discarded because the reader had closed the pipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The text was written and flushed.
    Yes,
    /// The reader closed the pipe, as `head` does.
    Unread,
}

/// Writes human-readable lines to stdout, escaping unprintable characters. `Err` describes the
/// write failure.
pub fn lines(text: &str) -> Result<WriteOutcome, String> {
    written(&escape_lines(text))
}

/// Escapes unprintable characters, and ends each line with a line feed.
fn escape_lines(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len() + 1);
    for line in text.lines() {
        escaped.push_str(&text::visible(line));
        escaped.push('\n');
    }
    escaped
}

/// Writes one JSON value per line to stdout. Unprintable characters become `\uXXXX` escapes, which
/// do not change the parsed value.
pub fn objects(objects: impl IntoIterator<Item = Value>) -> Result<WriteOutcome, String> {
    let mut shown = String::new();
    for object in objects {
        for character in object.to_string().chars() {
            let is_printable = character.is_ascii()
                || text::visible(character.encode_utf8(&mut [0; 4])).len() == character.len_utf8();
            if is_printable && character != '\x7f' {
                shown.push(character);
                continue;
            }

            for unit in character.encode_utf16(&mut [0; 2]) {
                shown.push_str(&format!("\\u{unit:04x}"));
            }
        }
        shown.push('\n');
    }
    written(&shown)
}

/// Writes text to stdout verbatim, without escaping.
pub fn written(text: &str) -> Result<WriteOutcome, String> {
    let mut out = stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(WriteOutcome::Yes),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(WriteOutcome::Unread),
        Err(error) => Err(format!("cannot write to standard output: {error}")),
    }
}

/// Writes a diagnostic to stderr with the prefix `redlockd:`. Write errors are ignored.
pub fn note(text: impl Display) {
    let shown = escape_lines(&format!("redlockd: {text}"));
    // Use a single write, so that output from concurrent commands does not interleave.
    let _: io::Result<()> = Stderr::Notes.write_all(shown.as_bytes());
}
