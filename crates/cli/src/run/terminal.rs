//! Job control for `redlockd run`: switches the terminal's foreground process group between
//! `redlockd` and the user's command.

use std::fs::File;
use std::io::{IsTerminal, stderr, stdin, stdout};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::errno::Errno;
use nix::libc::O_NONBLOCK;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::{Pid, getpgid, getpgrp, getppid, getsid, tcgetpgrp, tcsetpgrp};

use crate::platform::parent_of;

/// The controlling terminal, which `run` hands over to the user's command and takes back on drop.
///
/// The command has its own process group, so it can read from the terminal only while that group is
/// in the foreground. The terminal's signals then reach neither `run` nor its caller.
#[derive(Default)]
pub(super) struct Terminal {
    /// The command's process group, or `None` until the command has started.
    command: Option<Pid>,
    /// Whether `run` has given the terminal away. A shell may have taken it since.
    is_handed_over: bool,
}

impl Terminal {
    pub(super) fn set_command(&mut self, group: Pid) {
        self.command = Some(group);
    }

    /// Returns whether the terminal is handed over, and no other living group has taken it since.
    ///
    /// The user's shell takes it when the script that has started `run` exits. An empty group
    /// remains in the foreground if the command has passed the terminal to a child that has ended.
    pub(super) fn is_with_command(&self) -> bool {
        let is_empty = |group| killpg(group, None) == Err(Errno::ESRCH);
        self.is_handed_over
            && foreground().is_some_and(|group| Some(group) == self.command || is_empty(group))
    }

    /// Returns whether the command gets the terminal before it tries to use it.
    ///
    /// With a redirected stream, `run` might be in a pipeline whose other commands need it.
    pub(super) fn hands_over_early() -> bool {
        stdout().is_terminal() && tcgetpgrp(stdin()) == Ok(getpgrp())
    }

    /// Makes `command` start in the foreground. Standard input must be the terminal.
    pub(super) fn hand_over_at_spawn(&mut self, command: &mut Command) {
        let input = stdin();
        // SAFETY: the closure runs between fork and exec. It neither allocates nor takes a lock.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(move || {
                set_foreground(&input, getpgrp());
                Ok(())
            });
        }
        self.is_handed_over = true;
    }

    /// Moves the command into the foreground, unless `run` is in the background.
    pub(super) fn hand_over(&mut self) {
        if let Some(group) = self.command
            && let Some(device) = open_device()
            && is_foreground()
        {
            set_foreground(device, group);
            self.is_handed_over = true;
        }
    }

    /// Moves `run` into the foreground, if the command still has the terminal.
    ///
    /// Otherwise a later call can succeed, once the group in the foreground has ended.
    pub(super) fn take_back(&mut self) {
        if self.is_with_command()
            && let Some(device) = open_device()
        {
            set_foreground(device, getpgrp());
            self.is_handed_over = false;
        }
    }

    /// Ends the handover without changing the foreground, which the shell may already have taken.
    pub(super) fn leave_to_shell(&mut self) {
        self.is_handed_over = false;
    }

    /// Returns whether the terminal may have sent `signal` to the command in place of `run`.
    pub(super) fn may_have_sent(&self, signal: Signal) -> bool {
        match signal {
            Signal::SIGINT | Signal::SIGQUIT => self.is_with_command(),
            Signal::SIGHUP => self.is_handed_over && !is_connected(),
            _ => false,
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}

/// Opens the controlling terminal, or returns `None` if this process has none.
///
/// Close it after each use. A program that reads the terminal's output until its end would
/// otherwise wait for a detached job.
fn open_device() -> Option<OwnedFd> {
    // Without the flag, opening a serial line can wait for its carrier.
    match File::options().read(true).custom_flags(O_NONBLOCK).open("/dev/tty") {
        Ok(file) => Some(file.into()),
        // A chroot may lack that file.
        Err(_) if tcgetpgrp(stdin()).is_ok() => stdin().as_fd().try_clone_to_owned().ok(),
        Err(_) => None,
    }
}

fn foreground() -> Option<Pid> {
    tcgetpgrp(open_device()?).ok()
}

/// Returns whether there is a terminal, and it has not hung up.
pub(super) fn is_connected() -> bool {
    foreground().is_some()
}

/// Returns whether the process group of `run` is in the foreground.
pub(super) fn is_foreground() -> bool {
    foreground() == Some(getpgrp())
}

fn set_foreground(device: impl AsFd, group: Pid) {
    // Block SIGTTOU, which would stop a background process that calls `tcsetpgrp`.
    let tty_output = SigSet::from(Signal::SIGTTOU);
    let _ = tty_output.thread_block();
    // This fails only if the terminal is gone, in which case nothing needs it.
    let _ = tcsetpgrp(device, group);
    let _ = tty_output.thread_unblock();
}

/// Returns whether any standard stream is a terminal.
pub(super) fn is_interactive() -> bool {
    stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal()
}

/// Returns whether a shell can resume this process group after it stops.
///
/// That is the case if the nearest ancestor outside the group is in the same session. Otherwise the
/// group is orphaned, and the kernel does not stop it for terminal access.
pub(super) fn has_job_control() -> bool {
    let mut ancestor = getppid();
    while getpgid(Some(ancestor)) == Ok(getpgrp()) {
        let Some(parent) = parent_of(ancestor) else { return false };
        ancestor = parent;
    }
    getsid(Some(ancestor)).is_ok_and(|session| Ok(session) == getsid(None))
}
