//! Connects `redlockd run` to its `run-child` process through inherited sockets.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;

use super::{inherit_descriptor, pass_descriptor};

/// One end of a socket that carries integers.
pub(crate) struct ChildSocket(pub(super) UnixStream);

impl ChildSocket {
    /// Creates a socket whose other end `command` inherits, with its descriptor in `variable`.
    ///
    /// This process keeps that end open until `command` is dropped.
    pub(crate) fn attach(command: &mut Command, variable: &str) -> io::Result<Self> {
        let (own, other) = UnixStream::pair()?;
        pass_descriptor(command, variable, other.into());
        Ok(Self(own))
    }

    /// Takes the end that this process has inherited, if any, and hides it from the next program.
    ///
    /// Call it once for each `variable`, before the process starts a thread.
    pub(crate) fn inherit(variable: &str) -> Option<Self> {
        inherit_descriptor(variable).map(|descriptor| Self(descriptor.into()))
    }

    pub(crate) fn send(&self, number: i32) -> io::Result<()> {
        (&self.0).write_all(&number.to_ne_bytes())
    }

    /// Waits for the next number. Fails if the other end is closed.
    pub(super) fn receive(&self) -> io::Result<i32> {
        let mut bytes = [0; size_of::<i32>()];
        (&self.0).read_exact(&mut bytes)?;
        Ok(i32::from_ne_bytes(bytes))
    }

    /// Returns a number that has already arrived, and closes the socket.
    pub(crate) fn into_received(self) -> Option<i32> {
        self.0.set_nonblocking(true).and_then(|()| self.receive()).ok()
    }
}
