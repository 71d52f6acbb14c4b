//! Keeps a standard error stream that nobody reads from blocking the process.
//!
//! While a [`StderrQueue`] exists, a thread writes the messages from a bounded queue. Unlike
//! `tracing-appender`, this module does not panic at a process limit, and does not print to
//! standard output if the queue is full at exit.

use std::io::{self, Write, stderr};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};

use crate::platform;

/// The size of the queued messages at which further log lines are dropped. Other messages get twice
/// as much, so that the log cannot displace the last error before an exit.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// The timeout of a flush. It applies to all messages, and then again to those that are not logs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static STATE: Mutex<State> = Mutex::new(State::Unqueued);
static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);
static SKIPS_LOG_LINES: AtomicBool = AtomicBool::new(false);

enum State {
    Unqueued,
    /// The thread starts with the first message, because most runs have none.
    Idle,
    Running(WriterThread),
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A guard during whose lifetime [`Stderr`] never blocks. A process needs only one.
///
/// Dropping it waits up to two seconds for the queued messages.
#[derive(Debug)]
#[must_use]
pub struct StderrQueue(());

impl StderrQueue {
    /// Queues all further messages.
    pub fn start() -> Self {
        *state() = State::Idle;
        Self(())
    }
}

impl Drop for StderrQueue {
    fn drop(&mut self) {
        flush();
    }
}

/// Ends the queueing, and waits up to two seconds for the queued messages. Call it before an exit.
pub fn flush() {
    let previous = std::mem::replace(&mut *state(), State::Unqueued);
    let State::Running(WriterThread { messages, exit }) = previous else { return };

    drop(messages);
    if let Err(RecvTimeoutError::Timeout) = exit.recv_timeout(FLUSH_TIMEOUT) {
        SKIPS_LOG_LINES.store(true, Ordering::Relaxed);
        let _ = exit.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Returns the number of messages that did not fit in the queue, or whose write failed.
pub fn dropped_messages() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// The standard error stream, behind the [`StderrQueue`] if one exists.
///
/// Each write is one message. A message that cannot be written is dropped without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stderr {
    /// The writer for log lines, which are dropped first.
    Log,
    /// The writer for errors and other messages to the user.
    Notes,
}

impl Write for Stderr {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let mut state = state();
        if let State::Idle = *state
            && let Ok(thread) = WriterThread::spawn()
        {
            *state = State::Running(thread);
        }

        let is_accepted = match &*state {
            State::Running(thread) => thread.enqueue(*self, message),
            // The process has reached its limit of threads.
            State::Idle => platform::is_writable(stderr().as_fd()) && write_from_any_group(message),
            State::Unqueued => {
                drop(state);
                stderr().write_all(message).is_ok()
            }
        };
        DROPPED.fetch_add(u64::from(!is_accepted), Ordering::Relaxed);
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct WriterThread {
    messages: Sender<(Stderr, Vec<u8>)>,
    /// A channel that closes when the thread has written its last message.
    exit: Receiver<!>,
}

impl WriterThread {
    fn spawn() -> io::Result<Self> {
        let (messages, queue) = channel::<(Stderr, Vec<u8>)>();
        let (running, exit) = channel();

        std::thread::Builder::new().name("stderr".to_owned()).spawn(move || {
            for (writer, message) in queue {
                let is_skipped = writer == Stderr::Log && SKIPS_LOG_LINES.load(Ordering::Relaxed);
                if is_skipped || !write_from_any_group(&message) {
                    DROPPED.fetch_add(1, Ordering::Relaxed);
                }
                QUEUED_BYTES.fetch_sub(message.len(), Ordering::Relaxed);
            }
            drop(running);
        })?;
        Ok(Self { messages, exit })
    }

    /// Queues `message`. Returns `false` if the queue is full.
    fn enqueue(&self, writer: Stderr, message: &[u8]) -> bool {
        let limit = if writer == Stderr::Log { MAX_QUEUED_BYTES } else { 2 * MAX_QUEUED_BYTES };
        if QUEUED_BYTES.load(Ordering::Relaxed) >= limit {
            return false;
        }
        QUEUED_BYTES.fetch_add(message.len(), Ordering::Relaxed);
        self.messages.send((writer, message.to_vec())).is_ok()
    }
}

/// Writes with SIGTTOU blocked, and returns whether that succeeded. Under `stty tostop`, the signal
/// would stop a background process.
fn write_from_any_group(message: &[u8]) -> bool {
    let mask = SigSet::from(Signal::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK);
    let written = stderr().write_all(message);
    let _ = mask.and_then(|mask| mask.thread_set_mask());
    written.is_ok()
}
