//! Finds and signals the processes of the command that `redlockd run` has started.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getpgrp, getpid};
use redlock_types::clock;

use super::is_portable;
use super::processes::{ProcessInfo, group_members, own_descendants, proc_shows_own_pids};
use super::watchdog::{KillScope, Watchdog};

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A command and the processes that it has started.
pub(crate) struct ProcessTree {
    /// PID of the command, which leads its own process group.
    pub leader: Pid,
    tracking: Tracking,
    _watchdog: Option<Watchdog>,
}

enum Tracking {
    /// Orphans are reparented to this process instead of to init, so no descendant can escape.
    Subreaper {
        /// The descendants that are older than the command, and do not belong to it.
        preexisting: Vec<ProcessInfo>,
    },
    /// Only the command's process group is known. Listing it is slow, so signals are sent first.
    Group { is_killed: bool },
    /// The command's process group can be signalled but not listed, because `/proc` shows the PIDs
    /// of another namespace. This process reaps the orphans, so no zombie keeps the group alive.
    UnlistedGroup,
}

impl ProcessTree {
    /// Spawns `command` in a new process group.
    pub(crate) fn spawn(command: &mut Command) -> io::Result<Self> {
        let watchdog = match Watchdog::attach(command, KillScope::Group) {
            Ok(watchdog) => Some(watchdog),
            Err(error) if is_portable() => return Err(error),
            // A container may have no shell. The parent-death signal still kills the leader.
            Err(_) => None,
        };

        let tracking = if is_portable() {
            Tracking::Group { is_killed: false }
        } else {
            // If this fails, only processes that leave the process group can escape.
            #[cfg(target_os = "linux")]
            let _ = nix::sys::prctl::set_child_subreaper(true);

            if proc_shows_own_pids() {
                Tracking::Subreaper { preexisting: own_descendants(&[]) }
            } else {
                Tracking::UnlistedGroup
            }
        };

        let child = command.process_group(0).spawn()?;
        Ok(Self { leader: Pid::from_raw(child.id().cast_signed()), tracking, _watchdog: watchdog })
    }

    /// Returns the running processes that can be listed.
    pub(crate) fn members(&self) -> Vec<ProcessInfo> {
        match &self.tracking {
            Tracking::Subreaper { preexisting } => {
                let excluded = preexisting.iter().filter(|process| is_still_unrelated(process));
                own_descendants(&Vec::from_iter(excluded.map(|process| process.pid)))
            }
            Tracking::Group { .. } => group_members(self.leader),
            Tracking::UnlistedGroup => Vec::new(),
        }
    }

    fn members_in_group(&self) -> Vec<ProcessInfo> {
        let mut members = self.members();
        members.retain(|process| process.group == self.leader);
        members
    }

    /// Returns whether any process is left after the leader has been reaped. `has_children` is
    /// whether this process has any child.
    pub(crate) fn has_leftovers(&self, has_children: bool) -> bool {
        match self.tracking {
            Tracking::Subreaper { .. } => has_children && !self.members().is_empty(),
            // This also counts zombies until they are reaped, but cannot delay SIGKILL.
            Tracking::Group { is_killed: false } | Tracking::UnlistedGroup => {
                killpg(self.leader, None) != Err(Errno::ESRCH)
            }
            Tracking::Group { is_killed: true } => !self.members().is_empty(),
        }
    }

    /// Sends `signal` to the command's process group and to the orphans that this process has
    /// adopted. Each is expected to stop its own children.
    ///
    /// Returns the processes that the current user may not signal.
    pub(crate) fn request_exit(&self, signal: Signal) -> Vec<ProcessInfo> {
        // A stopped process needs SIGCONT to handle the signal.
        let signals = [signal, Signal::SIGCONT];

        if let Tracking::Group { .. } | Tracking::UnlistedGroup = self.tracking {
            let [result, _] = signals.map(|signal| killpg(self.leader, signal));
            return if result == Err(Errno::EPERM) {
                self.forbidden_in_group()
            } else {
                Vec::new()
            };
        }

        let mut members = self.members();
        members.retain(|process| process.group == self.leader || process.parent == getpid());
        signal_each(members, &signals)
    }

    /// Waits up to `timeout` for the command's process group to obey a stop signal, and then sends
    /// it SIGSTOP.
    ///
    /// Editors and password prompts handle such a signal: they restore the terminal, and then stop
    /// themselves. If that were interrupted, they would stop after the group has been resumed.
    /// A process whose state is unknown therefore gets the whole `timeout`.
    pub(crate) fn finish_stopping(&self, timeout: Duration) {
        let deadline = clock::now() + timeout;
        while clock::now() < deadline && !self.is_known_to_be_stopped() {
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
        let _ = killpg(self.leader, Signal::SIGSTOP);
    }

    fn is_known_to_be_stopped(&self) -> bool {
        !matches!(self.tracking, Tracking::UnlistedGroup)
            && self.members_in_group().iter().all(|process| process.is_stopped)
    }

    /// Sends SIGKILL to all processes. Returns those that the current user may not signal.
    pub(crate) fn kill(&mut self) -> Vec<ProcessInfo> {
        if let Tracking::Group { is_killed } = &mut self.tracking {
            *is_killed = true;
        }
        if let Tracking::Group { .. } | Tracking::UnlistedGroup = self.tracking {
            let _ = killpg(self.leader, Signal::SIGKILL);
            return self.forbidden_in_group();
        }

        // A signal to the group also reaches the children of hidden processes. The ID of an empty
        // group can be reused.
        let members = self.members();
        if members.iter().any(|process| process.group == self.leader) {
            let _ = killpg(self.leader, Signal::SIGKILL);
        }
        signal_each(members, &[Signal::SIGKILL])
    }

    /// Returns the processes in the command's group that the current user may not signal.
    pub(crate) fn forbidden_in_group(&self) -> Vec<ProcessInfo> {
        let mut members = self.members_in_group();
        // `killpg` succeeds if it reaches any process of the group, so check each one.
        members.retain(|process| kill(process.pid, None) == Err(Errno::EPERM));
        members
    }
}

/// Sends `signals` to each process. Returns those that the current user may not signal.
///
/// Such a process gets no further signal, because SIGCONT would resume it without the permission.
fn signal_each(mut processes: Vec<ProcessInfo>, signals: &[Signal]) -> Vec<ProcessInfo> {
    processes.retain(|process| {
        signals.iter().any(|signal| kill(process.pid, *signal) == Err(Errno::EPERM))
    });
    processes
}

/// Returns whether the PID of a preexisting process certainly does not belong to the command.
///
/// A hidden process has no known start time, but the command never shares this process's group.
fn is_still_unrelated(process: &ProcessInfo) -> bool {
    process.still_has_its_pid() || getpgid(Some(process.pid)) == Ok(getpgrp())
}
