//! Runs commands of the `redlockd` binary.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use super::Proxy;

/// Returns a command for the `redlockd` binary under test, without inherited `REDLOCK*` or `OTEL_*`
/// variables.
pub fn redlockd() -> Command {
    command(Path::new(PROGRAM))
}

/// The path of the binary under test.
pub const PROGRAM: &str = env!("CARGO_BIN_EXE_redlockd");

pub(super) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars()
        .filter(|(name, _)| name.starts_with("REDLOCK") || name.starts_with("OTEL_"))
    {
        command.env_remove(name);
    }
    command
}

/// Exit code and captured output of a finished command.
pub struct CommandOutput {
    /// The exit code, or -1 if a signal killed the process.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// Runs a `redlockd` client command against `proxy` and captures its output.
pub fn run(proxy: &Proxy, args: &[&str]) -> CommandOutput {
    redlockd()
        .args(args)
        .args(["--server", &proxy.url()])
        .stdin(Stdio::null())
        .output()
        .unwrap()
        .into()
}
