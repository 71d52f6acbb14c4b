//! Supervision of the process tree started by `redlockd run`.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::getpid;
use redlock_client::{Lease, LossReason, Lost};
use redlock_types::clock;
use redlock_types::text;
use tokio::net::UnixStream;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::time::Instant;

use super::borrowers::{Borrowers, SOCKET_VARIABLE};
use super::exec_wrapper::{self, StartFailure};
use super::lock_descriptor::LockDescriptor;
use super::nested_invocation::{mode, servers};
use super::signals::{OWN_GROUP, Signals, TERMINATION_SIGNALS, suspend_ourselves};
use super::terminal::{self, Terminal, has_job_control};
use super::{RunArgs, TerminationPolicy, enclosing_locks, internal_error, until};
use crate::error_text::is_refused_by_redis;
use crate::output;
use crate::platform::{self, ProcessInfo, ProcessTree};
use crate::{CliError, ExitCode};

mod leftovers;

/// Minimum and maximum polling interval while waiting for the user's command and its descendants to
/// exit.
///
/// SIGCHLD also triggers a check.
const POLL_BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// How long the command may handle a stop signal before it receives SIGSTOP.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How the command ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommandExit {
    /// The command's exit code, or 75 if the lease was lost or its leftovers were signalled.
    pub(super) code: ExitCode,
    /// The termination signal that was forwarded to the command, that stopped its leftovers, or with
    /// which the terminal killed it. The work may then be unfinished, whatever the exit code.
    pub(super) interrupted_by: Option<Signal>,
    pub(super) completion: Completion,
}

/// How far the command got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Completion {
    NotStarted,
    /// The command has exited or was terminated.
    Ended,
    /// The command has succeeded, but its leftovers have exceeded a time limit.
    LeftoversOverdue,
}

impl CommandExit {
    /// Prints an error of `run` itself, and returns the exit that stands for it.
    pub(super) fn after_error(error: &CliError, completion: Completion) -> Self {
        output::note(error);
        Self { code: error.code, interrupted_by: None, completion }
    }
}

/// The command that `redlockd run` started, with all its descendant processes.
///
/// Dropping this value kills these processes, unless the command has already exited.
pub(super) struct SupervisedCommand {
    name: String,
    is_quiet: bool,
    tree: ProcessTree,
    /// `None` with `--close`.
    descriptor: Option<LockDescriptor>,
    /// Dropped after `tree`, so that a nested run finds the socket while it is a descendant.
    borrowers: Borrowers,
    /// The SIGCHLD handler.
    child_changes: SignalStream,
    start_failure: Option<StartFailure>,
    /// Exit code of the command, or `None` while it is running.
    code: Option<ExitCode>,
    /// Whether the command has died of a signal.
    was_killed: bool,
    /// Whether an outer `run` has sent the last termination signal to all these processes too.
    was_signal_broadcast: bool,
    /// The signal that killed the command, if the terminal may have sent it.
    killed_by_terminal: Option<Signal>,
    terminal: Terminal,
    terminal_signals: Signals,
    /// Whether the user has already been warned that `redlockd run` lacks permission to signal some
    /// child processes.
    has_warned: bool,
}

impl SupervisedCommand {
    /// Starts the command. With `--once-per`, `period` names the current calendar period.
    pub(super) fn start(
        args: &RunArgs,
        lease: &Lease,
        period: Option<&str>,
    ) -> Result<Self, CliError> {
        let spawn_error =
            |error| internal_error("failed to spawn a child process for the command", &error);
        let (mut command, start_failure) =
            exec_wrapper::wrap(&args.command).map_err(spawn_error)?;
        let descriptor = (!args.close).then(|| LockDescriptor::attach(&mut command));
        let descriptor = descriptor.transpose().map_err(spawn_error)?;
        let borrowers = Borrowers::listen();
        command.env(SOCKET_VARIABLE, borrowers.address());
        set_environment(&mut command, args, lease, period);

        let mut terminal = Terminal::default();
        let handler_error = |error| internal_error("cannot install signal handlers", &error);
        let terminal_signals = Signals::listen_to_terminal().map_err(handler_error)?;
        let child_changes = signal(SignalKind::child()).map_err(handler_error)?;
        if Terminal::hands_over_early() {
            terminal.hand_over_at_spawn(&mut command);
        }
        let tree = ProcessTree::spawn(command).map_err(spawn_error)?;
        terminal.set_command(tree.leader);
        // An earlier broadcast has not reached the command.
        platform::listen_for_broadcast_mark();

        Ok(Self {
            name: lease.name().to_owned(),
            is_quiet: args.quiet,
            tree,
            descriptor,
            borrowers,
            child_changes,
            start_failure: Some(start_failure),
            code: None,
            was_killed: false,
            was_signal_broadcast: false,
            killed_by_terminal: None,
            terminal,
            terminal_signals,
            has_warned: false,
        })
    }

    /// Sends a signal to the command's process group, as a shell would.
    fn forward_signal(&self, signal: Signal) {
        if self.code.is_none() {
            // This fails only if the group is empty or owned by another user. The latter is
            // reported when a received signal is forwarded or the job has to be terminated.
            let _ = killpg(self.tree.leader, signal);
        }
    }

    /// Forwards a received signal to the user's command, and warns about any processes that cannot
    /// be signalled.
    fn forward_received_signal(&self, signal: Signal) {
        // A server stops or reloads its own workers, but the keyboard reaches a whole group.
        if matches!(signal, Signal::SIGINT | Signal::SIGQUIT) {
            self.forward_signal(signal);
        } else if kill(self.tree.leader, signal) != Err(Errno::EPERM) {
            return;
        }

        let unreachable = self.tree.forbidden_in_group();
        if !unreachable.is_empty() {
            let text = format!(
                "{}: cannot forward {signal}, because the current user has no permission to signal \
                 {}; the lock stays held until the command exits, so send the signal as the user \
                 that runs the command",
                text::name(&self.name),
                list(&unreachable)
            );
            output::note(text);
        }
    }

    fn kill(&mut self) {
        // The group stops first, because listing the processes takes time.
        self.forward_signal(Signal::SIGSTOP);

        let refusing = self.tree.kill();
        // The list may be incomplete, because it needs `/proc`.
        self.forward_signal(Signal::SIGKILL);
        self.warn_once(&refusing);
    }

    /// Registers a nested run for this lock, if it is a process of the command.
    fn lend_lock(&mut self, request: UnixStream) {
        self.borrowers.register(request, |pid| self.tree.contains(pid));
    }

    /// Prints the processes that could not be signalled, if there are any.
    fn warn_once(&mut self, refusing: &[ProcessInfo]) {
        if !refusing.is_empty() && !self.has_warned {
            self.has_warned = true;
            let text = format!(
                "{}: the lease is ending, but the current user has no permission to signal {}, \
                 which may keep running after another client acquires the lock",
                self.name,
                list(refusing)
            );
            output::note(text);
        }
    }

    /// Waits for the command to exit. If the lease is lost or about to expire first, terminates the
    /// command and all its descendants.
    ///
    /// Returns only when no process that the command leaves behind needs the lock any more.
    pub(super) async fn supervise(
        &mut self,
        lease: &Lease,
        policy: TerminationPolicy,
        signals: &mut Signals,
    ) -> Result<CommandExit, CliError> {
        let mut lost = std::pin::pin!(lease.lost());
        let mut kill_at = None;
        let mut why = None;
        let mut pause = POLL_BACKOFF.0;
        let mut interrupted_by = None;

        self.reap(lease)?;
        while self.code.is_none() {
            tokio::select! {
                biased;
                () = until(kill_at) => {
                    self.kill();
                    kill_at = Some(clock::now() + pause);
                    pause = POLL_BACKOFF.1.min(2 * pause);
                }
                lost = &mut lost, if kill_at.is_none() => {
                    kill_at = Some(self.begin_termination(lease, policy));
                    why = Some(lost);
                }
                // A service manager signals the command too, so its exit may be pending as well.
                signal = signals.next() => match signal {
                    Signal::SIGTSTP => {
                        if self.stop_command(lease) {
                            self.suspend(suspend_ourselves);
                        }
                        self.resume(lease);
                    }
                    signal => {
                        let was_broadcast = platform::take_broadcast_mark();
                        if !was_broadcast {
                            self.forward_received_signal(signal);
                        }
                        if TERMINATION_SIGNALS.contains(&signal) {
                            self.was_signal_broadcast = was_broadcast;
                            interrupted_by = Some(signal);
                        }
                    }
                },
                signal = self.terminal_signals.next() => match signal {
                    Signal::SIGWINCH => self.forward_signal(signal),
                    signal => self.suspend_with_own_group(lease, signal),
                },
                _ = self.child_changes.recv() => drop(self.reap(lease)?),
                request = self.borrowers.next_request(), if kill_at.is_none() => {
                    self.lend_lock(request);
                }
            }
        }

        let has_signalled = interrupted_by.is_some() || why.is_some();
        if !has_signalled {
            interrupted_by = self.killed_by_terminal;
            signals.missed_by_caller = self.killed_by_terminal;
        }

        if let Some(error) = self.start_failure.take().and_then(StartFailure::into_error) {
            return Ok(CommandExit::after_error(&error, Completion::NotStarted));
        }

        let Some(lost) = why else {
            let code = self.code.unwrap_or(ExitCode::SOFTWARE);
            let exit = CommandExit { code, interrupted_by, completion: Completion::Ended };
            return self.end_leftovers(exit, lease, policy, signals).await;
        };

        let has_survivors = self.terminate_remaining(lease, policy, kill_at).await?;
        self.report_loss(&lost, has_survivors);
        Ok(CommandExit { code: ExitCode::TEMPORARY, interrupted_by, completion: Completion::Ended })
    }

    fn report_loss(&self, lost: &Lost, has_survivors: bool) {
        let end = if has_survivors {
            "some processes started by the command could not be terminated"
        } else {
            "the command was terminated"
        };
        let remedy = if is_refused_by_redis(&lost.detail) {
            "; allow the refused command in Redis, and run `redlockd check` to find any others"
        } else if lost.reason == LossReason::NotRenewed {
            "; raise --ttl to outlast a longer outage or pause"
        } else {
            ""
        };
        output::note(format_args!("{}: {lost}; {end}{remedy}", text::name(&self.name)));
    }

    /// Starts terminating the command by sending the signal chosen with `--on-lost`. Returns the
    /// time at which to send SIGKILL.
    ///
    /// If the lease has no time left, the command and its descendants are killed immediately.
    fn begin_termination(&mut self, lease: &Lease, policy: TerminationPolicy) -> Instant {
        let now = clock::now();
        let last = now + lease.valid_for().saturating_sub(policy.margin);
        if last <= now {
            // A command that was suspended past the end of its lease must not even run its cleanup.
            self.kill();
            return now;
        }

        let refusing = self.tree.signal_all(policy.signal);
        self.warn_once(&refusing);
        last.min(now + policy.grace)
    }

    /// Terminates the processes that the command left behind, unless `kill_at` shows that this has
    /// begun. Returns whether any are still running.
    async fn terminate_remaining(
        &mut self,
        lease: &Lease,
        policy: TerminationPolicy,
        mut kill_at: Option<Instant>,
    ) -> Result<bool, CliError> {
        let mut give_up_at = None;
        while self.reap(lease)? {
            let kill_at = *kill_at.get_or_insert_with(|| self.begin_termination(lease, policy));
            let now = clock::now();
            // A proxy can report a loss during the grace period.
            let is_due = now >= kill_at || lease.valid_for() <= policy.margin;
            if is_due {
                self.kill();
                // Count from the first SIGKILL, because this process may have woken up late.
                if now >= *give_up_at.get_or_insert(now + policy.margin) {
                    return Ok(true);
                }
            }

            let next =
                if is_due { now + POLL_BACKOFF.0 } else { kill_at.min(now + POLL_BACKOFF.1) };
            tokio::select! {
                _ = self.child_changes.recv() => {}
                () = clock::sleep_until(next) => {}
            }
        }

        // The last process may still be a zombie, whose group keeps the terminal.
        self.reap(lease)?;
        Ok(false)
    }

    /// Reaps exited child processes, and returns whether the command or any of its descendants is
    /// still running.
    ///
    /// Also records the command's exit code, and handles a command that was stopped by a signal.
    fn reap(&mut self, lease: &Lease) -> Result<bool, CliError> {
        let has_children = loop {
            match self.tree.poll() {
                Ok(Some((pid, status))) if pid == self.tree.leader => self.on_status(lease, status),
                Ok(None) => break true,
                // An orphan that was reparented to this process, or an interrupted call.
                Ok(_) | Err(Errno::EINTR) => {}
                Err(Errno::ECHILD) => break false,
                Err(error) => {
                    return Err(internal_error(
                        "failed to get the exit status of the command (waitpid)",
                        &error,
                    ));
                }
            }
        };

        if self.code.is_some() {
            self.terminal.take_back();
        }
        Ok(if self.code.is_some() { self.tree.has_leftovers(has_children) } else { has_children })
    }

    /// Handles an exit or a stop of the command.
    fn on_status(&mut self, lease: &Lease, status: ExitStatus) {
        let exit_code = |code| ExitCode(u8::try_from(code).unwrap_or(u8::MAX));
        let known = |number| Signal::try_from(number).ok();

        if let Some(code) = status.code() {
            self.code = Some(exit_code(code));
        } else if let Some(number) = status.signal() {
            self.code = Some(exit_code(128 + number));
            self.was_killed = true;
            self.killed_by_terminal = known(number).filter(|it| self.terminal.may_have_sent(*it));
        } else if let Some(why @ (Signal::SIGTTIN | Signal::SIGTTOU)) =
            status.stopped_signal().and_then(known)
        {
            self.wait_for_terminal(lease, why);
        } else if self.terminal.is_with_command() && lease.is_valid() {
            // Ctrl-Z has reached only the command, but the shell waits for the caller to stop.
            self.finish_stopping(lease);
            self.suspend(|| platform::send_unhandled(OWN_GROUP, Signal::SIGTSTP));
            self.resume(lease);
        }
    }

    /// Handles a command that the kernel stopped for using the terminal from the background
    /// (SIGTTIN or SIGTTOU).
    ///
    /// If `redlockd run` is in the foreground, it gives the terminal to the command. In the
    /// background, `redlockd run` suspends itself too, until the shell resumes the job. Without job
    /// control, the command is killed, because it would otherwise hold the lock forever while
    /// waiting for the terminal.
    fn wait_for_terminal(&mut self, lease: &Lease, why: Signal) {
        self.finish_stopping(lease);

        if !terminal::is_foreground() {
            if !has_job_control() {
                self.kill();

                let name = text::name(&self.name);
                output::note(format_args!(
                    "{name}: the command was terminated because it needs a terminal and none is \
                     available"
                ));
                return;
            }

            self.terminal.leave_to_shell();
            platform::send_unhandled(OWN_GROUP, why);
        }

        self.terminal.hand_over();
        self.resume(lease);
    }

    /// Stops the command, and returns whether this process should still stop too.
    ///
    /// A calling script stops at once, so `fg` can arrive before a slow command has stopped.
    fn stop_command(&self, lease: &Lease) -> bool {
        !platform::is_resumed_during(|| {
            self.forward_signal(Signal::SIGTSTP);
            self.finish_stopping(lease);
        })
    }

    /// Takes the terminal from the stopped command until `stop_run` returns.
    fn suspend(&mut self, stop_run: impl FnOnce()) {
        self.terminal.take_back();

        stop_run();

        if Terminal::hands_over_early() {
            self.terminal.hand_over();
        }
    }

    /// Suspends the command and this process, because another process of this group, such as a
    /// pager, needs the terminal. The command must not continue while nothing renews its lease.
    fn suspend_with_own_group(&mut self, lease: &Lease, why: Signal) {
        let should_stop = self.stop_command(lease);
        self.terminal.leave_to_shell();

        // The shell may have resumed the group meanwhile.
        if should_stop && !terminal::is_foreground() {
            platform::send_unhandled(getpid(), why);
        }
        self.resume(lease);
    }

    fn finish_stopping(&self, lease: &Lease) {
        // The wait blocks the renewals, so it may use only a part of the lease.
        self.tree.finish_stopping(STOP_TIMEOUT.min(lease.valid_for() / 4));
    }

    /// Resumes the command if its lease is still valid. Otherwise the supervision loop ends it next.
    fn resume(&self, lease: &Lease) {
        if lease.is_valid() {
            self.forward_signal(Signal::SIGCONT);
        }
    }
}

fn list(processes: &[ProcessInfo]) -> String {
    Vec::from_iter(processes.iter().map(ProcessInfo::to_string)).join(", ")
}

/// Sets the environment variables that describe the lease to the command.
fn set_environment(command: &mut Command, args: &RunArgs, lease: &Lease, period: Option<&str>) {
    // Do not leak the Redis passwords of a co-located proxy to the command.
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        if name.starts_with("REDLOCKD_") && name.ends_with("_PASSWORD") {
            command.env_remove(&variable);
        }
    }

    let names: Vec<&str> = args.names().map(String::as_str).collect();
    command.env("REDLOCK_NAME", names.join("\n"));
    command.env("REDLOCK_LOCK_ID", lease.lock_id().as_str());
    command.env("REDLOCK_SLOT", lease.slot().to_string());
    command.env("REDLOCK_MODE", mode(args));
    command.env("REDLOCK_OWNER", args.lock.owner());
    command.env("REDLOCK_RUN", getpid().to_string());
    command.env("REDLOCK_SERVERS", servers(args).join("\n"));
    if let Some(period) = period {
        command.env("REDLOCK_PERIOD", period);
    }

    enclosing_locks::export(command, &args.server, lease);

    match lease.token() {
        Some(token) => command.env("REDLOCK_FENCING_TOKEN", token.to_string()),
        None => command.env_remove("REDLOCK_FENCING_TOKEN"),
    };
}

impl Drop for SupervisedCommand {
    fn drop(&mut self) {
        if self.code.is_none() {
            self.kill();
        }
    }
}
