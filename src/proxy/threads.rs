//! The proxy's server threads, each with its own single-threaded Tokio runtime.
//!
//! Keeping tasks on the thread of their socket is cheaper than work stealing.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The Tokio runtimes of all server threads, including the calling thread.
///
/// The other threads stop when this value is dropped.
pub(super) struct ServerThreads {
    all: Vec<Handle>,
    _end: DropGuard,
}

impl ServerThreads {
    /// Starts `count - 1` threads, so that there are `count` including the current one.
    pub(super) fn start(count: usize) -> io::Result<Self> {
        let end = CancellationToken::new();
        let mut threads = Self { all: vec![Handle::current()], _end: end.clone().drop_guard() };

        for number in 1..count {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let ended = end.clone().cancelled_owned();
            threads.all.push(runtime.handle().clone());
            std::thread::Builder::new()
                .name(format!("shard-{number}"))
                .spawn(move || runtime.block_on(ended))?;
        }
        Ok(threads)
    }

    /// Returns the runtime handle of each thread, starting with that of the calling thread.
    pub(super) fn all(&self) -> &[Handle] {
        &self.all
    }
}
