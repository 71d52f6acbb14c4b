//! Reads and changes what a signal does to this process.

use std::sync::atomic::{AtomicBool, Ordering};

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, kill, sigaction};
use nix::unistd::{Pid, getppid};

/// The signal that precedes a broadcast to a nested `run`, which must not forward what its
/// descendants have already received. By default, a process ignores it.
pub(super) const BROADCAST_MARK: Signal = Signal::SIGURG;

static HAS_BROADCAST_MARK: AtomicBool = AtomicBool::new(false);

/// Returns whether this process ignores `signal`.
pub fn is_ignored(signal: Signal) -> bool {
    // SAFETY: all zeros are a valid `sigaction`. Without a new action, the call only writes the
    // current one to it.
    #[allow(unsafe_code)]
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        let result = libc::sigaction(signal as i32, std::ptr::null(), &raw mut action);
        result == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Gives `signal` its default action, unless it is ignored. Returns the action that it replaced.
fn remove_handler(signal: Signal) -> Option<SigAction> {
    if is_ignored(signal) {
        return None;
    }

    let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    // SAFETY: the default action runs no code in this process.
    #[allow(unsafe_code)]
    unsafe {
        sigaction(signal, &default).ok()
    }
}

/// Runs `work`, and returns whether this process has received SIGCONT meanwhile.
pub(crate) fn is_resumed_during(work: impl FnOnce()) -> bool {
    static IS_RESUMED: AtomicBool = AtomicBool::new(false);
    extern "C" fn record(_: libc::c_int) {
        IS_RESUMED.store(true, Ordering::SeqCst);
    }

    IS_RESUMED.store(false, Ordering::SeqCst);
    let action = SigAction::new(SigHandler::Handler(record), SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler only writes to an atomic.
    #[allow(unsafe_code)]
    let _ = unsafe { sigaction(Signal::SIGCONT, &action) };

    work();
    remove_handler(Signal::SIGCONT);
    IS_RESUMED.load(Ordering::SeqCst)
}

/// Installs the handler that [`take_broadcast_mark`] needs.
///
/// A stream of signals would not show that the mark has arrived before the signal that it marks.
pub(crate) fn listen_for_broadcast_mark() {
    extern "C" fn record(_: libc::c_int) {
        HAS_BROADCAST_MARK.store(true, Ordering::SeqCst);
    }

    let action = SigAction::new(SigHandler::Handler(record), SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler only writes to an atomic.
    #[allow(unsafe_code)]
    let _ = unsafe { sigaction(BROADCAST_MARK, &action) };
}

/// Returns whether an outer `run` has sent the last signal to all descendants of this process too.
pub(crate) fn take_broadcast_mark() -> bool {
    HAS_BROADCAST_MARK.swap(false, Ordering::SeqCst)
}

/// Makes this process pass each SIGCHLD on to its parent.
pub(super) fn forward_sigchld_to_parent() -> nix::Result<()> {
    extern "C" fn forward(_: libc::c_int) {
        let errno = Errno::last_raw();
        let _ = kill(getppid(), Signal::SIGCHLD);
        Errno::set_raw(errno);
    }

    let action = SigAction::new(SigHandler::Handler(forward), SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler makes only async-signal-safe calls, and preserves `errno`.
    #[allow(unsafe_code)]
    unsafe { sigaction(Signal::SIGCHLD, &action) }.map(drop)
}

/// Sends `signal` to `target`, which includes this process, and bypasses this process's handler.
///
/// After a stop signal, returns when this process is resumed.
pub(crate) fn send_unhandled(target: Pid, signal: Signal) {
    let handler = remove_handler(signal);
    // A process may always signal itself.
    let _ = kill(target, signal);

    if let Some(handler) = handler {
        // SAFETY: this restores the action that was installed before.
        #[allow(unsafe_code)]
        let _ = unsafe { sigaction(signal, &handler) };
    }
}
