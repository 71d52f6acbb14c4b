//! Receives the signals that are sent to `redlockd run`.

use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::getpid;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};

use crate::platform;

/// Signals that ask a process to exit. `run` forwards them to the command.
pub(super) const TERMINATION_SIGNALS: [Signal; 4] =
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT];

/// The other signals that `run` handles. It forwards all but SIGTSTP.
const OTHER_SIGNALS: [Signal; 3] = [Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGTSTP];

/// How long each step of the cleanup, such as storing a marker, may take after a termination signal.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The handlers of the signals that `run` receives.
pub(super) struct Signals {
    streams: Vec<(Signal, SignalStream)>,
    /// Whether a termination signal has arrived during the cleanup.
    is_terminating: bool,
}

impl Signals {
    /// Installs the handlers. Signals that were ignored when this process started stay ignored, so
    /// that `nohup` works.
    pub(super) fn listen() -> io::Result<Self> {
        let mut streams = Vec::new();
        for kind in TERMINATION_SIGNALS.into_iter().chain(OTHER_SIGNALS) {
            if !platform::is_ignored(kind) {
                streams.push((kind, signal(SignalKind::from_raw(kind as i32))?));
            }
        }
        Ok(Self { streams, is_terminating: false })
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            for (kind, stream) in &mut self.streams {
                if stream.poll_recv(context) == Poll::Ready(Some(())) {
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
}

/// Stops this process with SIGSTOP and returns once it is resumed.
pub(super) fn suspend_ourselves() {
    // Signalling our own process cannot fail.
    let _ = kill(getpid(), Signal::SIGSTOP);
}
