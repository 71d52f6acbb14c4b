//! Checks the state of a pipe without reading or writing any data.

use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};

use nix::libc::{self, O_NONBLOCK, POLLHUP, POLLOUT, c_short};
use nix::unistd::Pid;

/// Returns whether a short write to `stream` would not block.
pub(crate) fn is_writable(stream: BorrowedFd<'_>) -> bool {
    has_event(stream, POLLOUT)
}

/// Returns whether the standard input of `pid` is a pipe, other than the input of this process.
/// Returns `false` if `/proc` does not show it.
pub(super) fn reads_pipe(pid: Pid) -> bool {
    let Ok(input) = fs::metadata(format!("/proc/{pid}/fd/0")) else { return false };
    let is_inherited = fs::metadata("/proc/self/fd/0")
        .is_ok_and(|own| (own.dev(), own.ino()) == (input.dev(), input.ino()));
    !is_inherited && input.file_type().is_fifo()
}

/// Returns whether [`reads_pipe`] is true, and the pipe has no writer.
pub(super) fn reads_closed_pipe(pid: Pid) -> bool {
    if !reads_pipe(pid) {
        return false;
    }

    let path = format!("/proc/{pid}/fd/0");
    let Ok(pipe) = File::options().read(true).custom_flags(O_NONBLOCK).open(&path) else {
        return false;
    };
    // A named pipe reports a hangup only to a reader that has seen a writer.
    drop(File::options().write(true).custom_flags(O_NONBLOCK).open(&path));
    has_event(pipe.as_fd(), POLLHUP)
}

/// Returns whether `pid` has a descriptor of the pipe that is the standard input of `reader`.
pub(super) fn has_input_of(pid: Pid, reader: Pid) -> bool {
    let Ok(input) = fs::metadata(format!("/proc/{reader}/fd/0")) else { return false };
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors
        .filter_map(|descriptor| fs::metadata(descriptor.path()).ok())
        .any(|file| (file.dev(), file.ino()) == (input.dev(), input.ino()))
}

fn has_event(stream: BorrowedFd<'_>, event: c_short) -> bool {
    let mut entry = libc::pollfd { fd: stream.as_raw_fd(), events: event, revents: 0 };
    // SAFETY: the call writes only to `entry`, which outlives it.
    #[allow(unsafe_code)]
    let ready = unsafe { libc::poll(&raw mut entry, 1, 0) };
    ready == 1 && entry.revents & event != 0
}
