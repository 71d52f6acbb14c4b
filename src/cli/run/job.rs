//! The one owner of a command's processes: of all that it has started, wherever they went.
//!
//! What loses its parent becomes a child of ours, as of the first process of a system, so nothing gets away, and nothing that has
//! ended counts as running.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgrp, getpid, tcgetpgrp};
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::time::Instant;

use crate::cli::{CliError, ExitCode};
use crate::client::Lease;
use crate::{clock, out, text};

use super::nested::{around, mode};
use super::processes::{Process, descendants};
use super::terminal::{Terminal, is_a_job};
use super::{Ending, RunArgs, Signals, killed_by, software, suspend_ourselves};

/// Between looks for what is left. The end of each of our children wakes us anyway.
const LOOK: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// A command and all that has come from it. Killed when dropped, unless it has ended.
pub(super) struct Job {
    name: String,
    /// The command itself, in a process group of its own.
    leader: Pid,
    /// Children that were ours before: the process had started them before it became `run`.
    others: Vec<Pid>,
    /// The exit code of the command, once it has ended.
    code: Option<ExitCode>,
    terminal: Option<Terminal>,
    /// It was said that there are processes that can not be ended.
    is_told: bool,
}

impl Job {
    pub fn start(args: &RunArgs, lease: &Lease) -> Result<Self, CliError> {
        // Without it, only what leaves the process group is out of reach.
        let _ = prctl::set_child_subreaper(true);
        let others = descendants(getpid(), &[]).into_iter().map(|process| process.pid).collect();
        let mut command = Command::new("/proc/self/exe");
        command.arg0("redlockd").args(["run-child", &getpid().to_string(), "--"]).args(&args.command);
        // Of the proxy, if one runs beside us: they are not for whatever runs here.
        let secrets = std::env::vars_os().map(|(name, _)| name).filter(|name| {
            let name = name.to_string_lossy();
            name.starts_with("REDLOCKD_") && name.ends_with("_PASSWORD")
        });
        for name in secrets {
            command.env_remove(name);
        }
        let names: Vec<&str> = args.names().map(String::as_str).collect();
        command.env("REDLOCK_NAME", names.join("\n")).env("REDLOCK_LOCK_ID", lease.lock_id().as_str());
        command.env("REDLOCK_SLOT", lease.slot().to_string()).env("REDLOCK_MODE", mode(args));
        command.env("REDLOCK_RUN", getpid().to_string());
        let ids = around().into_iter().chain([lease.lock_id().as_str().to_owned()]);
        command.env("REDLOCK_LOCK_IDS", ids.collect::<Vec<_>>().join("\n"));
        match lease.token() {
            Some(token) => command.env("REDLOCK_FENCING_TOKEN", token.to_string()),
            None => command.env_remove("REDLOCK_FENCING_TOKEN"),
        };
        let child = command.process_group(0).spawn().map_err(|error| software("the command can not be started", &error))?;
        // Fits: it came from the system as one.
        let leader = Pid::from_raw(i32::try_from(child.id()).unwrap_or_default());
        let name = lease.name().to_owned();
        let job = Self { name, leader, others, code: None, terminal: Terminal::ours(), is_told: false };
        if let Some(terminal) = &job.terminal {
            terminal.give_to(leader);
            // It may have looked at the terminal before it had it.
            job.pass_on(Signal::SIGCONT);
        }
        Ok(job)
    }

    /// To the command as a shell would: to its process group.
    fn pass_on(&self, signal: Signal) {
        if self.code.is_none() {
            // Fails only if it is empty, or belongs to others: that is found out when it has to end.
            let _ = killpg(self.leader, signal);
        }
    }

    /// All that run still.
    fn members(&self) -> Vec<Process> {
        descendants(getpid(), &self.others)
    }

    /// Our own children and the command's group are asked; what they have started is theirs to end.
    fn ask(&mut self, asked: Signal) {
        let ours = getpid();
        let members = self.members().into_iter().filter(|process| process.group == self.leader || process.parent == ours);
        // One that is stopped can not hear.
        self.signal(members.collect(), &[asked, Signal::SIGCONT]);
    }

    fn kill(&mut self) {
        self.signal(self.members(), &[Signal::SIGKILL]);
        // Where `/proc` shows nothing.
        self.pass_on(Signal::SIGKILL);
    }

    fn signal(&mut self, processes: Vec<Process>, signals: &[Signal]) {
        let refuses = |process: &Process| signals.iter().any(|signal| kill(process.pid, *signal) == Err(Errno::EPERM));
        let refusing: Vec<String> = processes.iter().filter(|process| refuses(process)).map(Process::to_string).collect();
        if !refusing.is_empty() && !self.is_told {
            self.is_told = true;
            let text = format!(
                "{}: the lease ends, and this user may not end {}: it may work on beside the next holder",
                self.name,
                refusing.join(", ")
            );
            // Aside: its reader may not read now, and others would outlive the lease.
            std::thread::spawn(move || out::note(text));
        }
    }

    /// Waits for the end of the command, and sees to it that nothing that came from it is left by the end of the lease.
    pub async fn guard(&mut self, lease: &Lease, ending: Ending, signals: &mut Signals) -> Result<ExitCode, CliError> {
        let mut changes = signal(SignalKind::child()).map_err(|error| software("signals", &error))?;
        let mut lost = std::pin::pin!(lease.lost());
        let (mut kill_at, mut why, mut pause) = (None, None, LOOK.0);
        self.look(lease)?;
        while self.code.is_none() {
            tokio::select! {
                biased;
                () = until(kill_at) => {
                    self.kill();
                    kill_at = Some(clock::now() + pause);
                    pause = LOOK.1.min(2 * pause);
                }
                lost = &mut lost, if kill_at.is_none() => {
                    kill_at = Some(self.ask_to_end(lease, ending));
                    why = Some(lost);
                }
                _ = changes.recv() => drop(self.look(lease)?),
                Some(signal) = signals.recv() => match signal {
                    Signal::SIGTSTP => self.suspend(lease),
                    signal => self.pass_on(signal),
                },
            }
        }
        let left = self.end_the_rest(lease, ending, kill_at, &mut changes).await?;
        // Not before: its reader may not read now, and the command would outlive its lease.
        if let Some(lost) = why {
            let end = if left { "not all of its command could be ended" } else { "its command has been ended" };
            out::note(format_args!("{}: {lost}; {end}", text::name(&self.name)));
        }
        let own = self.code.unwrap_or(ExitCode::SOFTWARE);
        Ok(if kill_at.is_some() { ExitCode::TEMPORARY } else { own })
    }

    /// Says when it has to be killed.
    fn ask_to_end(&mut self, lease: &Lease, ending: Ending) -> Instant {
        let now = clock::now();
        let last = now + lease.valid_for().saturating_sub(ending.margin);
        if last <= now {
            // One that was stopped over the end of its lease must not even clean up.
            self.kill();
            return now;
        }
        self.ask(ending.signal);
        last.min(now + ending.grace)
    }

    /// What the command left behind is ended too; whether anything still runs then.
    async fn end_the_rest(
        &mut self,
        lease: &Lease,
        ending: Ending,
        kill_at: Option<Instant>,
        changes: &mut SignalStream,
    ) -> Result<bool, CliError> {
        if !self.look(lease)? {
            return Ok(false);
        }
        let kill_at = kill_at.unwrap_or_else(|| self.ask_to_end(lease, ending));
        let gone = kill_at + ending.margin;
        while self.look(lease)? {
            let now = clock::now();
            if now >= gone {
                return Ok(true);
            }
            if now >= kill_at || !lease.is_valid() {
                self.kill();
            }
            let next = if now < kill_at { kill_at.min(now + LOOK.1) } else { now + LOOK.0 };
            tokio::select! {
                _ = changes.recv() => {}
                () = clock::sleep_until(next) => {}
            }
        }
        Ok(false)
    }

    /// Reaps what has ended, and sees what has become of the command. Whether anything that came from it still runs.
    fn look(&mut self, lease: &Lease) -> Result<bool, CliError> {
        let has_children = loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED)) {
                Ok(WaitStatus::Exited(pid, code)) if pid == self.leader => {
                    self.code = Some(ExitCode(u8::try_from(code).unwrap_or(u8::MAX)));
                }
                Ok(WaitStatus::Signaled(pid, signal, _)) if pid == self.leader => self.code = Some(killed_by(signal)),
                Ok(WaitStatus::Stopped(pid, _)) if pid == self.leader && self.terminal.is_some() => self.suspend(lease),
                Ok(WaitStatus::Stopped(pid, why @ (Signal::SIGTTIN | Signal::SIGTTOU))) if pid == self.leader => {
                    self.wait_for_terminal(lease, why);
                }
                Ok(WaitStatus::StillAlive) => break true,
                // Of a process that has left it to us.
                Ok(_) | Err(Errno::EINTR) => {}
                Err(Errno::ECHILD) => break false,
                Err(error) => return Err(software("the command can not be waited for", &error)),
            }
        };
        if let Some(terminal) = self.terminal.take_if(|_| self.code.is_some()) {
            terminal.give_to(getpgrp());
        }
        Ok(has_children && (self.code.is_none() || !self.members().is_empty()))
    }

    /// The command can not go on without a terminal that it does not have. From the foreground it gets it. In the background all
    /// of us stop, as if we and the command were one group, until the shell has us go on. Who is no job of a shell can have it
    /// never, and would hold the lock for ever.
    fn wait_for_terminal(&mut self, lease: &Lease, why: Signal) {
        if !Terminal::is_ours() {
            if !is_a_job() {
                let name = text::name(&self.name);
                out::note(format_args!("{name}: the command wants a terminal that it can not have, and has been ended"));
                return self.kill();
            }
            self.pass_on(Signal::SIGSTOP);
            // Can not fail: it is our own group.
            let _ = killpg(getpgrp(), why);
        }
        if Terminal::is_ours() {
            self.terminal.insert(Terminal).give_to(self.leader);
        }
        if lease.is_valid() {
            self.pass_on(Signal::SIGCONT);
        }
    }

    /// Stops with the command, and goes on with it if it still has its lock by then.
    fn suspend(&self, lease: &Lease) {
        self.pass_on(Signal::SIGSTOP);
        if let Some(terminal) = &self.terminal {
            terminal.give_to(getpgrp());
        }
        suspend_ourselves();
        if let Some(terminal) = self.terminal.as_ref().filter(|_| tcgetpgrp(std::io::stdin()) == Ok(getpgrp())) {
            terminal.give_to(self.leader);
        }
        // Otherwise it never runs again: what is due is done next.
        if lease.is_valid() {
            self.pass_on(Signal::SIGCONT);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.code.is_none() {
            self.kill();
        }
        if let Some(terminal) = &self.terminal {
            terminal.give_to(getpgrp());
        }
    }
}

async fn until(instant: Option<Instant>) {
    match instant {
        Some(instant) => clock::sleep_until(instant).await,
        None => std::future::pending().await,
    }
}
