//! Receives the signals that are sent to `redlockd run`, and passes an interrupt on to its caller.

use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpid};
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};

use super::killed_by;
use super::terminal::{self, is_interactive};
use crate::{ExitCode, platform};

/// The target of `kill` for the process group of `run`, which includes a calling script.
pub(super) const OWN_GROUP: Pid = Pid::from_raw(0);

/// Signals that ask a process to exit. `run` forwards them to the command.
pub(super) const TERMINATION_SIGNALS: [Signal; 4] =
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT];

/// The other signals that `run` handles. It forwards all but SIGTSTP.
const OTHER_SIGNALS: [Signal; 3] = [Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGTSTP];

/// Signals from the terminal that `run` handles only once it starts the command.
const TERMINAL_SIGNALS: [Signal; 3] = [Signal::SIGWINCH, Signal::SIGTTIN, Signal::SIGTTOU];

/// How long each step of the cleanup, such as storing a marker, may take after a termination signal.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The handlers of the signals that `run` receives.
pub(super) struct Signals {
    streams: Vec<(Signal, SignalStream)>,
    /// Whether a termination signal has arrived during the cleanup.
    pub(super) is_terminating: bool,
    has_received_sigint: bool,
    /// The signal from the terminal that ended the command, and that the caller has not received.
    pub(super) missed_by_caller: Option<Signal>,
}

impl Signals {
    /// Installs the handlers. Signals that were ignored when this process started stay ignored, so
    /// that `nohup` works.
    pub(super) fn listen() -> io::Result<Self> {
        let kinds = TERMINATION_SIGNALS.into_iter().chain(OTHER_SIGNALS);
        Self::listen_to(kinds.filter(|kind| !platform::is_ignored(*kind)))
    }

    /// Installs the handlers of the [`TERMINAL_SIGNALS`].
    ///
    /// In the foreground, that includes ignored ones, as in bash's `$(..)`. A command that inherited
    /// an ignored SIGTTIN would get a read error instead of waiting for the terminal.
    pub(super) fn listen_to_terminal() -> io::Result<Self> {
        let is_foreground = terminal::is_foreground();
        let is_needed = |kind: &Signal| is_foreground || !platform::is_ignored(*kind);
        Self::listen_to(TERMINAL_SIGNALS.into_iter().filter(is_needed))
    }

    fn listen_to(kinds: impl Iterator<Item = Signal>) -> io::Result<Self> {
        let mut streams = Vec::new();
        for kind in kinds {
            streams.push((kind, signal(SignalKind::from_raw(kind as i32))?));
        }
        Ok(Self {
            streams,
            is_terminating: false,
            has_received_sigint: false,
            missed_by_caller: None,
        })
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            for (kind, stream) in &mut self.streams {
                if stream.poll_recv(context) == Poll::Ready(Some(())) {
                    self.has_received_sigint |= *kind == Signal::SIGINT;
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Awaits a future, or returns `Err` with the signal if one arrives first.
    ///
    /// SIGTSTP does not end the wait. It only suspends this process.
    pub(super) async fn interrupt<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, Signal> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                outcome = &mut work => return Ok(outcome),
                signal = self.next() => match signal {
                    Signal::SIGTSTP => suspend_ourselves(),
                    signal => return Err(signal),
                },
            }
        }
    }

    /// Awaits a step of the cleanup. After a termination signal, returns `None` if the step takes
    /// more than [`CLEANUP_TIMEOUT`].
    pub(super) async fn clean_up<T>(&mut self, step: impl Future<Output = T>) -> Option<T> {
        let mut step = pin!(step);
        while !self.is_terminating {
            match self.interrupt(&mut step).await {
                Ok(outcome) => return Some(outcome),
                Err(signal) => self.is_terminating = TERMINATION_SIGNALS.contains(&signal),
            }
        }
        tokio::time::timeout(CLEANUP_TIMEOUT, step).await.ok()
    }

    /// Passes on the signal that ended the run with `code`, if any. This can end the process.
    ///
    /// bash continues a script after Ctrl-C unless it has received SIGINT and its child has died of
    /// it. Exit code 130 is not enough.
    pub(super) fn interrupt_caller(&self, code: ExitCode) {
        let was_interrupted = self.has_received_sigint && code == killed_by(Signal::SIGINT);
        match self.missed_by_caller {
            Some(Signal::SIGINT) => platform::send_unhandled(OWN_GROUP, Signal::SIGINT),
            // The handler stays, so that SIGQUIT does not overwrite the command's core dump.
            Some(signal) => {
                let _ = kill(OWN_GROUP, signal);
            }
            None if was_interrupted && is_interactive() => {
                platform::send_unhandled(getpid(), Signal::SIGINT);
            }
            None => {}
        }
    }
}

/// Stops this process and returns once it is resumed.
pub(super) fn suspend_ourselves() {
    // The kernel discards SIGTSTP if no shell could resume the process, as under `ssh -t`. Without
    // a terminal, the request came from a program, which can resume it.
    let signal = if terminal::is_connected() { Signal::SIGTSTP } else { Signal::SIGSTOP };
    platform::send_unhandled(getpid(), signal);
}
