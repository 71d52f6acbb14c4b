//! Connects `redlockd run` to its `run-child` process through inherited sockets.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;

/// One end of a socket that carries integers.
pub(crate) struct ChildSocket(pub(super) UnixStream);

impl ChildSocket {
    /// Creates a socket whose other end `command` inherits, with its descriptor in `variable`.
    ///
    /// This process keeps that end open until `command` is dropped.
    pub(crate) fn attach(command: &mut Command, variable: &str) -> io::Result<Self> {
        let (own, other) = UnixStream::pair()?;
        command.env(variable, other.as_raw_fd().to_string());

        let keep_open = move || {
            fcntl(&other, FcntlArg::F_SETFD(FdFlag::empty()))?;
            Ok(())
        };
        // SAFETY: the closure runs between fork and exec. It neither allocates nor takes a lock.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(keep_open);
        }
        Ok(Self(own))
    }

    /// Takes the end that this process has inherited, if any, and hides it from the next program.
    ///
    /// Call it once for each `variable`, before the process starts a thread.
    pub(crate) fn inherit(variable: &str) -> Option<Self> {
        let descriptor: RawFd = std::env::var(variable).ok()?.parse().ok()?;
        // SAFETY: no other thread reads the environment. The descriptor is open if `fcntl` succeeds,
        // and only the removed variable refers to it.
        #[allow(unsafe_code)]
        unsafe {
            std::env::remove_var(variable);
            Errno::result(libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC)).ok()?;
            Some(Self(UnixStream::from_raw_fd(descriptor)))
        }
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
