//! Child processes that are killed when dropped.

use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd::dev::child_process::ChildGuard;

use super::TEST_TIMEOUT;

/// A child process that is killed when dropped.
pub struct Process(ChildGuard);

impl Process {
    pub fn spawn(command: &mut Command) -> Self {
        Self(ChildGuard::spawn(command).unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.0.id()).unwrap()), signal).unwrap();
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }

    pub fn kill(&mut self) {
        self.0.terminate();
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn exit_status(&mut self) -> Option<std::process::ExitStatus> {
        self.0.try_wait().unwrap()
    }

    /// Takes the process's standard output. Panics unless it is piped.
    pub fn stdout(&mut self) -> std::process::ChildStdout {
        self.0.stdout.take().unwrap()
    }

    /// Takes the process's standard input. Panics unless it is piped.
    pub fn stdin(&mut self) -> std::process::ChildStdin {
        self.0.stdin.take().unwrap()
    }

    /// Waits for the process to exit. Panics after `TEST_TIMEOUT`.
    pub async fn wait_for_exit(&mut self) -> std::process::ExitStatus {
        let started = Instant::now();
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "timed out waiting for process {} to exit",
                self.id()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Returns a pipe that is full, so that the next write blocks.
pub fn full_pipe() -> (std::io::PipeReader, std::io::PipeWriter) {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};

    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).unwrap();
    while std::io::Write::write(&mut writer, b"\n").is_ok() {}
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::empty())).unwrap();
    (reader, writer)
}
