//! Job control for `redlockd run`: switches the terminal's foreground process group between
//! `redlockd` and the user's command.

use std::io::{IsTerminal, stdin, stdout};

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getpgid, getpgrp, getppid, getsid, tcgetpgrp, tcsetpgrp};

use crate::platform::parent_of;

/// A handle for moving the user's command into the terminal's foreground and back.
///
/// The command has its own process group, so it can read from the terminal only while that group is
/// in the foreground.
///
/// The handle is used only if both stdin and stdout are the terminal. Otherwise `redlockd run`
/// might be in a pipeline, whose other commands also need the terminal.
pub(super) struct ForegroundTerminal;

impl ForegroundTerminal {
    pub(super) fn detect() -> Option<Self> {
        if stdout().is_terminal() && Self::is_foreground() { Some(Self) } else { None }
    }

    /// Returns whether stdin is a terminal and this process group is in its foreground.
    pub(super) fn is_foreground() -> bool {
        stdin().is_terminal() && tcgetpgrp(stdin()) == Ok(getpgrp())
    }

    pub(super) fn set_foreground(&self, group: Pid) {
        // Block SIGTTOU, which would stop a background process that calls `tcsetpgrp`.
        let tty_output = SigSet::from(Signal::SIGTTOU);
        let _ = tty_output.thread_block();
        // This fails only if the terminal is gone, in which case nothing needs it.
        let _ = tcsetpgrp(stdin(), group);
        let _ = tty_output.thread_unblock();
    }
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
