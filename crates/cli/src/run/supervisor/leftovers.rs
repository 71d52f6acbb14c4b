//! Ends the *leftovers*: the processes that are still running when the command exits.
//!
//! A script that starts with `exec > >(gzip > log.gz)` exits before `gzip` has written the log. Such
//! a *filter* ends by itself once it has read its pipe, but other leftovers, the *helpers*, may
//! never end. A helper can also keep a filter's pipe open.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use redlock_client::{Lease, LossReason};
use redlock_types::{clock, text};
use tokio::time::Instant;

use super::{CommandExit, Completion, POLL_BACKOFF, SupervisedCommand};
use crate::platform::{ProcessInfo, ProcessTree};
use crate::run::TerminationPolicy;
use crate::run::signals::{Signals, TERMINATION_SIGNALS, suspend_ourselves};
use crate::{CliError, ExitCode, output};

/// How long a process in the command's session may outlive the command.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a filter may outlive the command, unless `run` has received a termination signal.
const FILTER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of leftovers that a message names.
const MAX_LEFTOVERS_SHOWN: usize = 5;

/// The state of the wait for the leftovers.
#[derive(Default)]
struct Wait {
    /// The filters that have not finished.
    cut_filters: Vec<ProcessInfo>,
    /// The last filters that were found before any termination signal.
    last_filters: Vec<ProcessInfo>,
    /// The helpers that were terminated so that the filters could finish.
    ended_helpers: Vec<ProcessInfo>,
    /// How long after the command's exit those helpers get SIGKILL.
    kill_after: Option<Duration>,
    /// The termination signal that has shortened the wait.
    interrupted_by: Option<Signal>,
}

impl SupervisedCommand {
    /// Waits for the leftovers of a command that has ended with `exit`, and terminates those that
    /// take too long. Returns `exit`, except that a success fails if that includes a filter.
    pub(super) async fn end_leftovers(
        &mut self,
        exit: CommandExit,
        lease: &Lease,
        policy: TerminationPolicy,
        signals: &mut Signals,
    ) -> Result<CommandExit, CliError> {
        let mut wait = self.wait_for_leftovers(exit, lease, policy, signals).await?;
        let mut leftovers = std::mem::take(&mut wait.ended_helpers);
        let mut remaining = if self.reap(lease)? { self.tree.members() } else { Vec::new() };
        remaining.retain(|process| !contains(&leftovers, process));
        leftovers.extend(remaining);
        let loss = if lease.is_valid() { None } else { Some(lease.lost().await) };
        let has_survivors = self.terminate_remaining(lease, policy, None).await?;
        if wait.cut_filters.is_empty() {
            self.find_signalled_filters(&mut wait, signals).await;
        }
        let Wait { cut_filters, interrupted_by, .. } = wait;

        let name = text::name(&self.name);
        if !leftovers.is_empty() {
            output::note(format_args!(
                "{name}: {} the processes that the command left running: {}; make the command wait \
                 for work that must finish, and kill helpers that never end",
                if has_survivors { "could not terminate all" } else { "terminated" },
                short_list(&leftovers)
            ));
        }
        if cut_filters.is_empty() {
            return Ok(exit);
        }

        let cause = match (&loss, interrupted_by) {
            (Some(lost), _) => format!("; {lost}"),
            (None, Some(signal)) => format!(" when {signal} arrived"),
            (None, None) => String::new(),
        };
        output::note(format_args!(
            "{name}: the command's output may be incomplete, because {} had not finished{cause}",
            short_list(&cut_filters)
        ));
        if exit.code != ExitCode::DONE {
            return Ok(CommandExit { interrupted_by, ..exit });
        }

        let is_timeout =
            interrupted_by.is_none() && loss.is_none_or(|lost| lost.reason == LossReason::MaxHold);
        let completion = if is_timeout { Completion::OutputCut } else { Completion::Ended };
        Ok(CommandExit { code: ExitCode::TEMPORARY, interrupted_by, completion })
    }

    /// Lets the processes in the command's session end by themselves, while the lease is valid.
    async fn wait_for_leftovers(
        &mut self,
        exit: CommandExit,
        lease: &Lease,
        policy: TerminationPolicy,
        signals: &mut Signals,
    ) -> Result<Wait, CliError> {
        let mut wait = Wait { interrupted_by: exit.interrupted_by, ..Wait::default() };
        let mut started = clock::now();

        while self.reap(lease)? && !self.tree.has_only_daemons() {
            let waited = clock::now() - started;
            let filters = self.tree.filters();
            if waited >= LEFTOVER_TIMEOUT && lease.is_valid() {
                self.unblock_filters(&filters, waited, policy, &mut wait);
            }

            let is_ending = |helper: &ProcessInfo| contains(&wait.ended_helpers, helper);
            let timeout = if filters.is_empty() && !self.tree.helpers().iter().any(is_ending) {
                LEFTOVER_TIMEOUT
            } else if filters.is_empty() || wait.interrupted_by.is_some() {
                wait.kill_after.unwrap_or_default() + LEFTOVER_TIMEOUT
            } else {
                FILTER_TIMEOUT
            };
            if waited >= timeout || !lease.is_valid() {
                wait.cut_filters = filters;
                break;
            }
            if !filters.is_empty() && wait.interrupted_by.is_none() {
                wait.last_filters = filters;
            }

            tokio::select! {
                biased;
                signal = signals.next() => if signal == Signal::SIGTSTP {
                    started += self.suspend_with_leftovers(lease);
                } else if TERMINATION_SIGNALS.contains(&signal) {
                    signals.is_terminating = true;
                    wait.interrupted_by = Some(signal);
                },
                _ = lease.lost() => {}
                _ = self.child_changes.recv() => {}
                () = clock::sleep_until(clock::now() + POLL_BACKOFF.1) => {}
            }
        }
        Ok(wait)
    }

    /// Counts the filters as cut that died of a signal while this process received a termination
    /// signal, as when a service manager signals every process.
    async fn find_signalled_filters(&self, wait: &mut Wait, signals: &mut Signals) {
        wait.last_filters.retain(|filter| self.tree.was_killed(filter));
        if !wait.last_filters.is_empty() && wait.interrupted_by.is_none() {
            // The signal may still be on its way to this process.
            let signal = signals.interrupt(clock::sleep_until(clock::now() + POLL_BACKOFF.1)).await;
            wait.interrupted_by = signal.err().filter(|it| TERMINATION_SIGNALS.contains(it));
            signals.is_terminating |= wait.interrupted_by.is_some();
        }
        if wait.interrupted_by.is_some() {
            wait.cut_filters = std::mem::take(&mut wait.last_filters);
        }
    }

    /// Terminates the helpers that keep the pipes open, if no filter can finish.
    ///
    /// The other helpers stay, because a filter may need one, such as an SSH tunnel.
    fn unblock_filters(
        &self,
        filters: &[ProcessInfo],
        waited: Duration,
        policy: TerminationPolicy,
        wait: &mut Wait,
    ) {
        // Processes that may not be signalled are reported when all leftovers are terminated.
        let are_blocked = ProcessTree::are_blocked(filters);
        match wait.kill_after {
            None if are_blocked => {
                wait.ended_helpers = self.tree.blocking_helpers(filters);
                wait.kill_after = Some(waited + policy.grace);
                self.tree.request_exit_of(wait.ended_helpers.clone(), policy.signal);
            }
            Some(kill_after) if waited >= kill_after => {
                for helper in self.tree.helpers() {
                    if are_blocked || contains(&wait.ended_helpers, &helper) {
                        let _ = kill(helper.pid, Signal::SIGKILL);
                    }
                }
            }
            _ => {}
        }
    }

    /// Suspends this process and the command's group. Returns the length of the suspension.
    fn suspend_with_leftovers(&self, lease: &Lease) -> Duration {
        let started = clock::now();
        self.tree.signal_rest_of_group(Signal::SIGSTOP);
        suspend_ourselves();

        if lease.is_valid() {
            self.tree.signal_rest_of_group(Signal::SIGCONT);
        }
        clock::now() - started
    }

    /// Terminates the processes that the command left behind. Returns whether any are still
    /// running.
    pub(super) async fn terminate_remaining(
        &mut self,
        lease: &Lease,
        policy: TerminationPolicy,
        mut kill_at: Option<Instant>,
    ) -> Result<bool, CliError> {
        let mut give_up_at = None;
        while self.reap(lease)? {
            let kill_at = *kill_at.get_or_insert_with(|| self.begin_termination(lease, policy));
            let now = clock::now();
            if now >= kill_at || !lease.is_valid() {
                self.kill();
                // Count from the first SIGKILL, because this process may have woken up late.
                if now >= *give_up_at.get_or_insert(now + policy.margin) {
                    return Ok(true);
                }
            }

            let next = if now < kill_at {
                kill_at.min(now + POLL_BACKOFF.1)
            } else {
                now + POLL_BACKOFF.0
            };
            tokio::select! {
                _ = self.child_changes.recv() => {}
                () = clock::sleep_until(next) => {}
            }
        }

        // The last process may still be a zombie, whose group keeps the terminal.
        self.reap(lease)?;
        Ok(false)
    }
}

fn contains(processes: &[ProcessInfo], process: &ProcessInfo) -> bool {
    processes.iter().any(|other| other.pid == process.pid)
}

fn short_list(processes: &[ProcessInfo]) -> String {
    let (shown, others) = processes.split_at(processes.len().min(MAX_LEFTOVERS_SHOWN));
    let shown = super::list(shown);
    if others.is_empty() { shown } else { format!("{shown}, {} more", others.len()) }
}
