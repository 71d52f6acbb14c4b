//! The *lock descriptor*: the write end of a pipe that the command inherits.
//!
//! As under `flock`, a process that outlives the command keeps the lock while it has that
//! descriptor open. Shells pass it on to their background processes, and daemons close it.

use std::io::{self, PipeReader};
use std::os::fd::OwnedFd;
use std::process::Command;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use crate::platform;

const VARIABLE: &str = "REDLOCK_DESCRIPTOR";

/// The read end of the pipe, which `run` keeps.
pub(super) struct LockDescriptor(PipeReader);

impl LockDescriptor {
    /// Creates the pipe, and passes its write end to the `run-child` process `wrapper`.
    pub(super) fn attach(wrapper: &mut Command) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        fcntl(&reader, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        platform::pass_descriptor(wrapper, VARIABLE, writer.into());
        Ok(Self(reader))
    }

    /// Takes the write end in `run-child`. Returns `None` with `--close`.
    pub(super) fn inherit() -> Option<OwnedFd> {
        platform::inherit_descriptor(VARIABLE)
    }

    /// Returns whether any process has the write end open.
    pub(super) fn is_open(&self) -> bool {
        platform::has_writer(&self.0)
    }
}
