//! The hidden `run-child` subcommand, a wrapper that makes Linux kill the user's command if
//! `redlockd run` dies.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::Command;

use clap::Args;
use nix::unistd::Pid;

use super::super::ExitCode;
use crate::{output, platform};

/// Exit code for a command that cannot be executed. Shells use 126 for this and 127 for a command
/// that is not found.
const NOT_EXECUTABLE: ExitCode = ExitCode(126);
const NOT_FOUND: ExitCode = ExitCode(127);

/// Arguments of the hidden `run-child` subcommand: the parent's PID and the command to execute.
#[derive(Args, Debug)]
pub struct RunChildArgs {
    parent: i32,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Sets SIGKILL as the parent-death signal, then executes the command. Returns only on failure.
pub fn run_child(args: &RunChildArgs) -> ExitCode {
    let parent = Pid::from_raw(args.parent);
    if !platform::is_portable() && platform::set_parent_death_signal(parent).is_err() {
        return ExitCode::TEMPORARY;
    }
    exec_command(&args.command)
}

/// Replaces this process with the command. Returns an exit code only if `exec` fails.
pub(super) fn exec_command(words: &[OsString]) -> ExitCode {
    let Some((program, arguments)) = words.split_first() else { return ExitCode::USAGE };
    let error = Command::new(program).args(arguments).exec();
    output::note(format_args!("cannot execute {}: {error}", program.display()));
    if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE }
}
