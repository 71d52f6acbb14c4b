//! Sends a signal to several processes so that none can react to the death of another.
//!
//! If `dump` died first in `dump | store`, then `store` could read the end of its input, and commit
//! half of the data. All processes are therefore stopped until each one has its signal.

use std::collections::HashSet;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use super::ProcessInfo;
use super::signal_actions::BROADCAST_MARK;

/// How often the processes are listed. One that cannot be stopped may keep starting others.
const MAX_LISTINGS: usize = 8;

/// The processes that a broadcast has found.
#[derive(Default)]
pub(super) struct Recipients {
    pub(super) signalled: Vec<ProcessInfo>,
    /// The processes that the current user may not signal.
    pub(super) forbidden: Vec<ProcessInfo>,
}

/// Sends `signal` to the processes that `list` returns. It must return parents before their
/// children.
pub(super) fn to_listed(signal: Signal, list: impl Fn() -> Vec<ProcessInfo>) -> Recipients {
    let recipients = stop_all(list);

    // A parent that resumed first would see its child as suspended.
    let children_first = || recipients.signalled.iter().rev();
    for process in children_first() {
        if process.program.starts_with("redlockd") {
            let _ = kill(process.pid, BROADCAST_MARK);
        }
        let _ = kill(process.pid, signal);
    }
    for process in children_first() {
        let _ = kill(process.pid, Signal::SIGCONT);
    }
    recipients
}

/// Sends `signal` to a process group. Fails if it reaches no process.
pub(super) fn to_group(signal: Signal, group: Pid) -> nix::Result<()> {
    killpg(group, Signal::SIGSTOP)?;
    let _ = killpg(group, signal);
    let _ = killpg(group, Signal::SIGCONT);
    Ok(())
}

/// Stops the listed processes, and those that they start meanwhile.
fn stop_all(list: impl Fn() -> Vec<ProcessInfo>) -> Recipients {
    let mut recipients = Recipients::default();
    let mut seen = HashSet::new();
    for _ in 0..MAX_LISTINGS {
        let stopped_before = recipients.signalled.len();
        for process in list().into_iter().filter(|process| seen.insert(process.pid)) {
            match kill(process.pid, Signal::SIGSTOP) {
                Err(Errno::EPERM) => recipients.forbidden.push(process),
                _ => recipients.signalled.push(process),
            }
        }
        if recipients.signalled.len() == stopped_before {
            break;
        }
    }
    recipients
}
