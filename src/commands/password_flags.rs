//! Removes Redis passwords from this process's arguments, which every user of the host can read.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::{env, io};

use clap::ArgMatches;

use crate::config::{KEYS, Key};

/// The error of a process that cannot hide a password.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot restart the program to remove a password from its arguments: {cause}; set {variables} \
     instead of the flag"
)]
pub struct RestartError {
    variables: String,
    cause: io::Error,
}

/// Executes this program again if a Redis URL in a flag has credentials, with that flag moved into
/// its environment variable. Returns `Ok` only if there is nothing to hide.
///
/// Call this before reading any file, because a pipe can be read only once.
pub fn move_to_environment(matches: &ArgMatches) -> Result<(), RestartError> {
    let Some((_, flags)) = matches.subcommand() else { return Ok(()) };
    // These exit at once, and name the source of each value.
    let is_set = |flag| matches!(flags.try_get_one(flag), Ok(Some(true)));
    if is_set("print_config") || is_set("check_config") {
        return Ok(());
    }

    let exposed = Vec::from_iter(KEYS.iter().filter_map(|key| {
        let value = flags.try_get_one::<String>(key.path).ok()??;
        key.may_have_password(value).then_some((key, value))
    }));
    if exposed.is_empty() {
        return Ok(());
    }

    let variables = Vec::from_iter(exposed.iter().map(|(key, _)| key.variable())).join(" and ");
    Err(RestartError { variables, cause: restart(&exposed) })
}

/// Replaces this process, and returns the error if that fails.
fn restart(exposed: &[(&Key, &String)]) -> io::Error {
    let mut command = match env::current_exe() {
        Ok(program) => Command::new(program),
        Err(error) => return error,
    };

    let mut arguments = Vec::from_iter(env::args_os());
    for (key, value) in exposed {
        remove_flag(&mut arguments, &key.flag().unwrap_or_default(), value);
        command.env(key.variable(), value);
    }
    command.arg0(&arguments[0]).args(&arguments[1..]).exec()
}

/// Removes `--flag value` or `--flag=value`. The parser has rejected a repeated flag.
fn remove_flag(arguments: &mut Vec<OsString>, flag: &str, value: &str) {
    let flag = format!("--{flag}");
    if let Some(index) = arguments.windows(2).position(|pair| pair == [&*flag, value]) {
        arguments.drain(index..index + 2);
    } else {
        let joined = format!("{flag}={value}");
        arguments.retain(|argument| *argument != *joined);
    }
}
