//! Keeps a standard error stream that nobody reads from blocking the process.
//!
//! While a [`StderrQueue`] exists, a thread writes the messages from a bounded queue. Unlike
//! `tracing-appender`, this module does not panic at a process limit, and does not print to
//! standard output if the queue is full at exit.

use std::convert::Infallible;
use std::io::{self, Write, stderr};
use std::os::fd::AsFd;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};

use crate::platform;

/// The number of messages that can wait for the stream. Further ones are dropped.
const MAX_QUEUED_MESSAGES: usize = 1_024;

/// How long dropping a [`StderrQueue`] waits for the queued messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static STATE: Mutex<State> = Mutex::new(State::Unqueued);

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
        let previous = std::mem::replace(&mut *state(), State::Unqueued);
        if let State::Running(WriterThread { messages, exit }) = previous {
            drop(messages);
            let _ = exit.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// The standard error stream, behind the [`StderrQueue`] if one exists.
///
/// Each write is one message. A message that cannot be written is dropped without an error.
#[derive(Clone, Copy, Debug)]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let mut state = state();
        if let State::Idle = *state
            && let Ok(thread) = WriterThread::spawn()
        {
            *state = State::Running(thread);
        }

        match &*state {
            State::Running(thread) => drop(thread.messages.try_send(message.to_vec())),
            // The process has reached its limit of threads.
            State::Idle => write_if_ready(message),
            State::Unqueued => {
                drop(state);
                let _ = stderr().write_all(message);
            }
        }
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct WriterThread {
    messages: SyncSender<Vec<u8>>,
    /// A channel that closes when the thread has written its last message.
    exit: Receiver<Infallible>,
}

impl WriterThread {
    fn spawn() -> io::Result<Self> {
        let (messages, queue) = sync_channel::<Vec<u8>>(MAX_QUEUED_MESSAGES);
        let (running, exit) = sync_channel(0);

        std::thread::Builder::new().name("stderr".to_owned()).spawn(move || {
            for message in queue {
                write_from_any_group(&message);
            }
            drop(running);
        })?;
        Ok(Self { messages, exit })
    }
}

fn write_if_ready(message: &[u8]) {
    if platform::is_writable(stderr().as_fd()) {
        write_from_any_group(message);
    }
}

/// Writes with SIGTTOU blocked. Under `stty tostop`, that signal would stop a background process.
fn write_from_any_group(message: &[u8]) {
    let mask = SigSet::from(Signal::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK);
    let _ = stderr().write_all(message);
    let _ = mask.and_then(|mask| mask.thread_set_mask());
}
