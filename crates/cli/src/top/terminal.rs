//! Full-screen terminal mode for `top`. The original terminal settings are restored on drop.

use std::io::{Read, stdin};

use crossterm::terminal::{disable_raw_mode, enable_raw_mode};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::output::{self, WriteOutcome};
use crate::table::WIDTH;

/// Escape sequence that switches to the alternate screen and hides the cursor.
const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

/// Terminal height to assume if it cannot be determined.
const DEFAULT_ROWS: u16 = 24;

/// Keys that quit `top`, besides Escape: q, Q, Ctrl-C and Ctrl-D.
const QUIT_KEYS: [u8; 4] = [b'q', b'Q', 3, 4];

const ESCAPE: u8 = 27;

/// An event that `top` must react to.
#[derive(PartialEq, Eq)]
pub(super) enum TerminalEvent {
    /// A quit key, the end of the input or SIGTERM.
    Quit,
    Resized,
}

/// Returns the width of the terminal on stdout, or the default width if stdout is not a terminal.
pub(super) fn columns() -> usize {
    terminal_size::terminal_size_of(std::io::stdout())
        .map_or(WIDTH, |(columns, _)| usize::from(columns.0).max(2))
}

/// Returns whether the bytes of one read contain a quit key.
///
/// Arrow and function keys send an escape sequence in a single write. Such a sequence can contain a
/// letter, as `ESC O Q` for F2 does.
fn has_quit_key(input: &[u8]) -> bool {
    let mut rest = input;
    loop {
        rest = match rest {
            [] => return false,
            [ESCAPE] => return true,
            [ESCAPE, b'[' | b'O', sequence @ ..] => {
                let end = sequence.iter().position(|byte| (b'@'..=b'~').contains(byte));
                &sequence[end.map_or(sequence.len(), |end| end + 1)..]
            }
            [key, ..] if QUIT_KEYS.contains(key) => return true,
            [_, rest @ ..] => rest,
        };
    }
}

/// Blocks until the user presses a quit key or the input ends.
fn wait_for_quit_key() {
    let mut input = [0; 4096];
    while let Ok(length) = stdin().read(&mut input) {
        if length == 0 || has_quit_key(&input[..length]) {
            return;
        }
    }
}

fn setup_error(error: impl std::fmt::Display) -> String {
    format!("cannot set up the terminal: {error}")
}

/// A handle that keeps the terminal in raw mode on the alternate screen until it is dropped.
pub(super) struct AlternateScreenGuard {
    /// A channel that closes when the user quits.
    keys: mpsc::Receiver<()>,
    terminated: Signal,
    resized: Signal,
}

impl AlternateScreenGuard {
    /// Switches the terminal to raw mode and the alternate screen, and starts reading keys.
    pub(super) fn open() -> Result<Self, String> {
        let terminated = signal(SignalKind::terminate()).map_err(setup_error)?;
        let resized = signal(SignalKind::window_change()).map_err(setup_error)?;

        let (reading, keys) = mpsc::channel(1);
        // This thread blocks on stdin and ends with the process.
        std::thread::spawn(move || {
            wait_for_quit_key();
            drop(reading);
        });

        // In raw mode, Ctrl-C is an ordinary key, so the terminal is restored before exit.
        enable_raw_mode().map_err(setup_error)?;
        let screen = Self { keys, terminated, resized };
        output::written(ENTER_ALTERNATE_SCREEN)?;
        Ok(screen)
    }

    /// Returns the number of lines that fit on the screen.
    pub(super) fn rows(&self) -> usize {
        usize::from(terminal_size::terminal_size().map_or(DEFAULT_ROWS, |(_, rows)| rows.0))
            .saturating_sub(1)
    }

    /// Replaces the screen contents. Returns `false` if stdout can no longer be written.
    pub(super) fn show(&self, text: &str) -> bool {
        // Erase before writing. Erasing after a full line would remove its last character.
        let lines: String = text.lines().flat_map(|line| ["\x1b[K", line, "\r\n"]).collect();
        matches!(output::written(&format!("\x1b[H{lines}\x1b[J")), Ok(WriteOutcome::Yes))
    }

    /// Runs `work`. Returns `None` if the user quits before it finishes.
    pub(super) async fn unless_quit<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            _ = self.terminated.recv() => None,
            _ = self.keys.recv() => None,
            output = work => Some(output),
        }
    }

    /// Waits for the next event. Safe to cancel.
    pub(super) async fn next_event(&mut self) -> TerminalEvent {
        tokio::select! {
            _ = self.terminated.recv() => TerminalEvent::Quit,
            _ = self.keys.recv() => TerminalEvent::Quit,
            _ = self.resized.recv() => TerminalEvent::Resized,
        }
    }
}

impl Drop for AlternateScreenGuard {
    fn drop(&mut self) {
        // Errors mean that the terminal is closed, so there is nothing to restore.
        let _ = output::written(LEAVE_ALTERNATE_SCREEN);
        let _ = disable_raw_mode();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_do_not_quit() {
        for input in ["\x1b[B", "\x1bOA\x1bOA", "\x1bOQ", "\x1b[1;2Q", "\x1b[6~", "\x1bx", "x"] {
            assert!(!has_quit_key(input.as_bytes()), "{input:?}");
        }
        for input in ["q", "\x1b", "\x03", "\x1b[Bq", "\x1b[6~\x1b"] {
            assert!(has_quit_key(input.as_bytes()), "{input:?}");
        }
    }
}
