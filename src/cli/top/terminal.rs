//! The terminal, while `top` has all of it. It is given back as it was, however that ends.

use std::io::{Read, stdin};
use std::time::Duration;

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::out::{self, Told};

/// Another screen than the one with what was typed before; no cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

/// Where the size is not known.
const ROWS: u16 = 24;

/// What ends it: q, Ctrl-C, Ctrl-D and escape.
const ENDS: [u8; 5] = [b'q', b'Q', 3, 4, 27];

/// See the module.
pub struct Screen {
    before: Termios,
    keys: mpsc::UnboundedReceiver<u8>,
    terminated: Signal,
}

impl Screen {
    /// Takes it.
    pub fn open() -> Result<Self, String> {
        let failed = |error: &dyn std::fmt::Display| format!("the terminal: {error}");
        let before = tcgetattr(stdin()).map_err(|error| failed(&error))?;
        let terminated = signal(SignalKind::terminate()).map_err(|error| failed(&error))?;
        let (pressed, keys) = mpsc::unbounded_channel();
        // It waits for a key, and ends with the process.
        std::thread::spawn(move || stdin().lock().bytes().map_while(Result::ok).try_for_each(|key| pressed.send(key)));
        let mut raw = before.clone();
        // Ctrl-C is a key like others, so that the screen is given back.
        raw.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG);
        tcsetattr(stdin(), SetArg::TCSANOW, &raw).map_err(|error| failed(&error))?;
        let screen = Self { before, keys, terminated };
        out::written(ENTER)?;
        Ok(screen)
    }

    /// How many lines it has room for.
    pub fn rows(&self) -> usize {
        usize::from(terminal_size::terminal_size().map_or(ROWS, |(_, rows)| rows.0)).saturating_sub(1)
    }

    /// In place of what was there. `false`: nobody sees it any more.
    pub fn show(&self, text: &str) -> bool {
        let lines: String = text.lines().flat_map(|line| [line, "\x1b[K\r\n"]).collect();
        matches!(out::written(&format!("\x1b[H{lines}\x1b[J")), Ok(Told::Yes))
    }

    /// Whether somebody has seen enough meanwhile.
    pub async fn is_left_within(&mut self, delay: Duration) -> bool {
        let left = async {
            loop {
                tokio::select! {
                    _ = self.terminated.recv() => return,
                    key = self.keys.recv() => if key.is_none_or(|key| ENDS.contains(&key)) { return },
                }
            }
        };
        tokio::time::timeout(delay, left).await.is_ok()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Whoever closed the terminal needs neither.
        let _ = out::written(LEAVE);
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &self.before);
    }
}
