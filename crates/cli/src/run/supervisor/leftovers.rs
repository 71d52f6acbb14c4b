//! Ends the *leftovers*: the processes that are still running when the command exits.
//!
//! A script that starts with `exec > >(gzip > log.gz)` exits before `gzip` has written the log. Such
//! a *filter* ends by itself once it has read its pipe, but other leftovers may never end.

use std::time::Duration;

use nix::sys::signal::Signal;
use redlock_client::Lease;
use redlock_types::{clock, text};
use tokio::time::Instant;

use super::{CommandExit, Completion, POLL_BACKOFF, SupervisedCommand};
use crate::platform::ProcessInfo;
use crate::run::TerminationPolicy;
use crate::run::signals::{Signals, TERMINATION_SIGNALS, suspend_ourselves};
use crate::{CliError, ExitCode, output};

/// How long a process in the command's session may outlive the command.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a filter may outlive the command, unless `run` has received a termination signal.
const FILTER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of leftovers that a message names.
const MAX_LEFTOVERS_SHOWN: usize = 5;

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
        let filters = self.wait_for_leftovers(exit, lease, signals).await?;
        let leftovers = if self.reap(lease)? { self.tree.members() } else { Vec::new() };
        let loss = if lease.is_valid() { None } else { Some(lease.lost().await) };
        let has_survivors = self.terminate_remaining(lease, policy, None).await?;

        let name = text::name(&self.name);
        if !leftovers.is_empty() {
            output::note(format_args!(
                "{name}: {} the processes that the command left running: {}; make the command wait \
                 for its background work",
                if has_survivors { "could not terminate all" } else { "terminated" },
                short_list(&leftovers)
            ));
        }
        if filters.is_empty() {
            return Ok(exit);
        }

        output::note(format_args!(
            "{name}: the command's output may be incomplete, because {} had not finished{}",
            short_list(&filters),
            loss.map(|lost| format!("; {lost}")).unwrap_or_default()
        ));
        if exit.code != ExitCode::DONE {
            return Ok(exit);
        }
        Ok(CommandExit { code: ExitCode::TEMPORARY, completion: Completion::OutputCut, ..exit })
    }

    /// Lets the processes in the command's session end by themselves, while the lease is valid.
    /// Returns the filters that are still running.
    async fn wait_for_leftovers(
        &mut self,
        exit: CommandExit,
        lease: &Lease,
        signals: &mut Signals,
    ) -> Result<Vec<ProcessInfo>, CliError> {
        let mut started = clock::now();

        while self.reap(lease)? && !self.tree.has_only_daemons() {
            let waited = clock::now() - started;
            if waited >= LEFTOVER_TIMEOUT || !lease.is_valid() {
                let is_interrupted = exit.interrupted_by.is_some() || signals.is_terminating;
                let may_wait = waited < FILTER_TIMEOUT && lease.is_valid() && !is_interrupted;
                let filters = self.tree.filters();
                if filters.is_empty() || !may_wait {
                    return Ok(filters);
                }
            }

            tokio::select! {
                _ = lease.lost() => {}
                signal = signals.next() => match signal {
                    Signal::SIGTSTP => started += self.suspend_with_leftovers(lease),
                    signal => signals.is_terminating |= TERMINATION_SIGNALS.contains(&signal),
                },
                _ = self.child_changes.recv() => {}
                () = clock::sleep_until(clock::now() + POLL_BACKOFF.1) => {}
            }
        }
        Ok(Vec::new())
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

fn short_list(processes: &[ProcessInfo]) -> String {
    let (shown, others) = processes.split_at(processes.len().min(MAX_LEFTOVERS_SHOWN));
    let shown = super::list(shown);
    if others.is_empty() { shown } else { format!("{shown}, {} more", others.len()) }
}
