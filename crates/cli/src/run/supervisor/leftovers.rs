//! Waits for the *leftovers*: the processes that are still running when the command exits.
//!
//! A script that starts with `exec > >(gzip > log.gz)` exits before `gzip` has written the log, but
//! the master of a shared SSH connection must outlive the lock. As under `flock`, the lock
//! descriptor separates the two. After a stop, all leftovers must end.
//!
//! See `docs/design/run.md`, "Background processes".

use std::io::{IsTerminal, stderr};
use std::time::Duration;

use nix::sys::signal::Signal;
use redlock_client::{Lease, LossReason, Lost};
use redlock_types::{clock, text};

use super::{CommandExit, Completion, POLL_BACKOFF, SupervisedCommand};
use crate::platform::ProcessInfo;
use crate::run::TerminationPolicy;
use crate::run::signals::{Signals, TERMINATION_SIGNALS, suspend_ourselves};
use crate::{CliError, ExitCode, output, platform};

/// How long leftovers keep the lock.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The time in which a leftover can end by itself, before it is left running or gets SIGTERM.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of leftovers that a message names.
const MAX_LEFTOVERS_SHOWN: usize = 5;

const REMEDIES: &str = "make the command `wait` for them, `kill` them at its end, or pass --close \
                        to leave them running without the lock";

/// The state of the wait for the leftovers. Its times count from the command's exit.
struct Wait {
    /// Whether the job is being stopped, so that all leftovers must end.
    is_stopping: bool,
    /// When the leftovers get SIGTERM, or `None` if no SIGTERM is due.
    sigterm_after: Option<Duration>,
    /// When the lock descriptor or a borrower last needed the lock.
    last_use: Duration,
    /// Whether `run` can find a leftover. Without a keeper, it stays false, because the ID of an
    /// empty process group can be reused.
    has_members: bool,
    /// The last termination signal that has arrived during the wait.
    interrupted_by: Option<Signal>,
    /// Whether the leftovers have received SIGTERM.
    is_signalled: bool,
}

/// Why the wait has ended.
enum WaitEnd {
    /// No leftover needs the lock any more.
    Finished,
    TimedOut,
    LeaseLost(Lost),
}

impl SupervisedCommand {
    /// Keeps the lock for the leftovers of a command that has ended with `exit`, and terminates them
    /// if they take too long. Returns `exit`, except that a success fails if they were signalled.
    pub(super) async fn end_leftovers(
        &mut self,
        exit: CommandExit,
        lease: &Lease,
        policy: TerminationPolicy,
        signals: &mut Signals,
    ) -> Result<CommandExit, CliError> {
        let is_stopping = exit.interrupted_by.is_some() || self.was_killed;
        let mut wait = Wait {
            is_stopping,
            sigterm_after: is_stopping.then_some(SETTLE_TIMEOUT),
            last_use: Duration::ZERO,
            has_members: true,
            interrupted_by: None,
            is_signalled: false,
        };
        let end = self.wait_for_leftovers(&mut wait, lease, signals).await?;

        let (cause, is_time_limit) = match end {
            WaitEnd::Finished => return Ok(self.finish_wait(exit, &wait)),
            WaitEnd::TimedOut => ("they had not ended after a minute".to_owned(), true),
            WaitEnd::LeaseLost(lost) => (lost.to_string(), lost.reason == LossReason::MaxHold),
        };
        let names = self.leftover_names(&wait);
        let has_survivors =
            wait.has_members && self.terminate_remaining(lease, policy, None).await?;
        let action = if has_survivors || self.is_lock_in_use() {
            "could not terminate all"
        } else {
            "terminated"
        };

        let is_overdue = is_time_limit && !wait.is_stopping;
        let remedies = if is_overdue { format!("; {REMEDIES}") } else { String::new() };
        self.note(format_args!(
            "{action} the processes that the command left running: {names}; {cause}{remedies}"
        ));

        let mut cut = cut_short(exit, &wait);
        if is_overdue && exit.code == ExitCode::DONE {
            cut.completion = Completion::LeftoversOverdue;
        }
        Ok(cut)
    }

    async fn wait_for_leftovers(
        &mut self,
        wait: &mut Wait,
        lease: &Lease,
        signals: &mut Signals,
    ) -> Result<WaitEnd, CliError> {
        let mut started = clock::now();
        let mut notice_after = (!self.is_quiet && stderr().is_terminal()).then_some(SETTLE_TIMEOUT);
        let mut was_waiting = false;

        loop {
            let waited = clock::now() - started;
            let is_in_use = self.is_lock_in_use();
            if is_in_use {
                wait.last_use = waited;
            }
            let may_have_members = wait.has_members || !self.tree.is_only_a_group();
            wait.has_members = self.reap(lease)? && may_have_members;

            let must_end = is_in_use || (wait.has_members && wait.is_stopping);
            let is_settling = wait.has_members && waited < wait.last_use + SETTLE_TIMEOUT;
            let is_waiting = must_end || is_settling;
            if !is_waiting && !was_waiting {
                return Ok(WaitEnd::Finished);
            }
            if is_waiting && !lease.is_valid() {
                return Ok(WaitEnd::LeaseLost(lease.lost().await));
            }
            if must_end && waited >= LEFTOVER_TIMEOUT {
                return Ok(WaitEnd::TimedOut);
            }

            let is_due = |after: &mut Duration| must_end && waited >= *after;
            if wait.sigterm_after.take_if(is_due).is_some() {
                self.stop_leftovers(wait);
            } else if wait.is_signalled && wait.has_members {
                // `su` suspends itself after a broadcast if it has seen its child stop.
                self.tree.resume_stopped();
            } else if !wait.is_stopping && notice_after.take_if(is_due).is_some() {
                self.note(format_args!(
                    "waiting up to a minute for the processes that the command left running: {}",
                    self.leftover_names(wait)
                ));
            }

            // A service manager can signal every process, so the leftovers may have died of a signal
            // that this process has yet to receive. One more short round covers that.
            was_waiting = is_waiting;
            let pause = if is_waiting { POLL_BACKOFF.1 } else { POLL_BACKOFF.0 };
            tokio::select! {
                biased;
                signal = signals.next() => if signal == Signal::SIGTSTP {
                    started += self.suspend_with_leftovers(wait, lease);
                } else if TERMINATION_SIGNALS.contains(&signal) {
                    self.was_signal_broadcast = platform::take_broadcast_mark();
                    signals.is_terminating = true;
                    wait.interrupted_by = Some(signal);
                    wait.is_stopping = true;
                    wait.sigterm_after = Some(Duration::ZERO);
                },
                _ = lease.lost(), if is_waiting => {}
                _ = self.child_changes.recv(), if is_waiting => {}
                request = self.borrowers.next_request(), if is_waiting => self.lend_lock(request),
                () = clock::sleep_until(clock::now() + pause) => {}
            }
        }
    }

    /// Returns whether a process has the lock descriptor open, or has borrowed the lock.
    fn is_lock_in_use(&mut self) -> bool {
        self.descriptor.as_ref().is_some_and(|descriptor| descriptor.is_open())
            || self.borrowers.is_any_running(|pid| self.tree.contains(pid))
    }

    /// Passes a stop on to the leftovers.
    fn stop_leftovers(&self, wait: &mut Wait) {
        let names = self.leftover_names(wait);
        wait.is_signalled = true;
        if !wait.has_members {
            return self.note(format_args!("waiting up to a minute for {names}"));
        }

        if !self.was_signal_broadcast {
            // Processes that may not be signalled are reported if they outlast the wait.
            self.tree.signal_all(Signal::SIGTERM);
        }
        self.note(format_args!(
            "sent SIGTERM to the processes that the command left running: {names}"
        ));
    }

    /// Reports the result of a wait that needed no termination, and returns the exit of the job.
    fn finish_wait(&self, exit: CommandExit, wait: &Wait) -> CommandExit {
        if wait.is_signalled {
            return cut_short(exit, wait);
        }
        if let Some(signal) = wait.interrupted_by {
            self.note(format_args!(
                "the processes that the command left running had not finished when {signal} arrived"
            ));
            return cut_short(exit, wait);
        }

        // On the portable path, `has_members` also counts zombies.
        let running = if wait.has_members { self.tree.members() } else { Vec::new() };
        if !running.is_empty() && !self.is_quiet {
            self.note(format_args!(
                "these processes of the command continue without the lock: {}",
                short_list(&running)
            ));
        }
        exit
    }

    /// Suspends this process and the command's group. Returns the length of the suspension.
    fn suspend_with_leftovers(&self, wait: &Wait, lease: &Lease) -> Duration {
        let started = clock::now();
        if wait.has_members {
            self.tree.signal_rest_of_group(Signal::SIGSTOP);
        }
        suspend_ourselves();

        if wait.has_members && lease.is_valid() {
            self.tree.signal_rest_of_group(Signal::SIGCONT);
        }
        clock::now() - started
    }

    fn leftover_names(&self, wait: &Wait) -> String {
        short_list(&if wait.has_members { self.tree.members() } else { Vec::new() })
    }

    fn note(&self, message: std::fmt::Arguments<'_>) {
        output::note(format_args!("{}: {message}", text::name(&self.name)));
    }
}

/// Returns the exit of a job whose leftovers could not finish their work.
fn cut_short(exit: CommandExit, wait: &Wait) -> CommandExit {
    let code = if exit.code == ExitCode::DONE { ExitCode::TEMPORARY } else { exit.code };
    CommandExit { code, interrupted_by: wait.interrupted_by.or(exit.interrupted_by), ..exit }
}

fn short_list(processes: &[ProcessInfo]) -> String {
    match processes.split_at(processes.len().min(MAX_LEFTOVERS_SHOWN)) {
        ([], _) => "a process that `run` cannot find".to_owned(),
        (shown, []) => super::list(shown),
        (shown, others) => format!("{}, {} more", super::list(shown), others.len()),
    }
}
