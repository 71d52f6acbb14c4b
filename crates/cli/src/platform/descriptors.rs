//! Passes file descriptors to other programs, and checks their state without blocking.

use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc::{self, POLLOUT};

/// The lowest number of a descriptor for the user's command. Scripts reuse the low numbers, as in
/// `exec 3>&1`.
const LOWEST_EXPOSED: RawFd = 100;

/// Makes `command` inherit `descriptor`, with its number in `variable`.
///
/// This process keeps the descriptor open until `command` is dropped.
pub(crate) fn pass_descriptor(command: &mut Command, variable: &str, descriptor: OwnedFd) {
    command.env(variable, descriptor.as_raw_fd().to_string());

    let keep_open = move || {
        fcntl(&descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
        Ok(())
    };
    // SAFETY: the closure runs between fork and exec. It neither allocates nor takes a lock.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(keep_open);
    }
}

/// Takes the descriptor from [`pass_descriptor`], if any, and hides it from the next program.
///
/// Call it once for each `variable`, before the process starts a thread.
pub(crate) fn inherit_descriptor(variable: &str) -> Option<OwnedFd> {
    let descriptor: RawFd = std::env::var(variable).ok()?.parse().ok()?;
    // SAFETY: no other thread reads the environment. The descriptor is open if `fcntl` succeeds,
    // and only the removed variable refers to it.
    #[allow(unsafe_code)]
    unsafe {
        std::env::remove_var(variable);
        Errno::result(libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC)).ok()?;
        Some(OwnedFd::from_raw_fd(descriptor))
    }
}

/// Leaves `descriptor` open for the program that this process executes next.
pub(crate) fn expose_descriptor(descriptor: OwnedFd) -> io::Result<()> {
    // A limit on open files can rule out the high numbers.
    if fcntl(&descriptor, FcntlArg::F_DUPFD(LOWEST_EXPOSED)).is_err() {
        fcntl(&descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
        let _ = descriptor.into_raw_fd();
    }
    Ok(())
}

/// Returns whether any process has the other end of a non-blocking pipe or socket open. Discards
/// some of the data that has arrived.
pub(crate) fn has_writer(mut reader: impl Read) -> bool {
    match reader.read(&mut [0; 1 << 16]) {
        Ok(length) => length > 0,
        Err(error) => error.kind() == ErrorKind::WouldBlock,
    }
}

/// Returns whether a short write to `stream` would not block.
pub(crate) fn is_writable(stream: BorrowedFd<'_>) -> bool {
    let mut entry = libc::pollfd { fd: stream.as_raw_fd(), events: POLLOUT, revents: 0 };
    // SAFETY: the call writes only to `entry`, which outlives it.
    #[allow(unsafe_code)]
    let ready = unsafe { libc::poll(&raw mut entry, 1, 0) };
    ready == 1 && entry.revents & POLLOUT != 0
}
