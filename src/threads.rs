//! The threads that serve. Each has a runtime of its own: tasks that stay where their sockets are cost less than tasks that any thread may take.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The caller's own, and others that end when this is dropped.
pub struct Threads {
    all: Vec<Handle>,
    _end: DropGuard,
}

impl Threads {
    /// So many in all.
    pub fn start(count: usize) -> io::Result<Self> {
        let end = CancellationToken::new();
        let mut threads = Self { all: vec![Handle::current()], _end: end.clone().drop_guard() };
        for number in 1..count {
            let (runtime, ended) = (Builder::new_current_thread().enable_all().build()?, end.clone().cancelled_owned());
            threads.all.push(runtime.handle().clone());
            std::thread::Builder::new().name(format!("shard-{number}")).spawn(move || runtime.block_on(ended))?;
        }
        Ok(threads)
    }

    /// Where to start tasks on each, the caller's own first.
    pub fn all(&self) -> &[Handle] {
        &self.all
    }
}
