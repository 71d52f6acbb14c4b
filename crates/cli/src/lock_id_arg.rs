//! Reads a lock ID from the command line, the environment or standard input.

use std::io::{IsTerminal, Read};

use clap::Args;

use crate::error::CliError;
use crate::output::{self};

/// The size limit for a lock ID on standard input. The ID of a multi-name lease is the longest.
const MAX_STDIN_BYTES: u64 = 1024 * 1024;

/// The lock ID argument of the `release` and `renew` commands.
///
/// The ID can also come from the environment or stdin, because it is a secret and command lines are
/// visible in `ps`.
#[derive(Args, Clone, Debug)]
pub(crate) struct LockIdArg {
    /// Lock ID printed by `acquire`; use `-` to read it from standard input
    #[arg(env = "REDLOCK_LOCK_ID", hide_env_values = true, value_name = "LOCK_ID")]
    lock_id: Option<String>,
}

impl LockIdArg {
    pub(crate) fn read(self) -> Result<String, CliError> {
        match self.lock_id.as_deref() {
            None => Err(CliError::usage(
                "no lock id given: pass it as an argument, set REDLOCK_LOCK_ID, or pass `-` to \
                 read it from standard input",
            )),
            Some("-") => read_lock_id_from_stdin(),
            Some(lock_id) => Ok(lock_id.to_owned()),
        }
    }
}

fn read_lock_id_from_stdin() -> Result<String, CliError> {
    if std::io::stdin().is_terminal() {
        output::note("type or paste the lock ID, then press Ctrl-D");
    }

    let mut text = String::new();
    std::io::stdin().take(MAX_STDIN_BYTES + 1).read_to_string(&mut text).map_err(|error| {
        CliError::usage(format!("cannot read the lock ID from standard input: {error}"))
    })?;
    if text.len() as u64 > MAX_STDIN_BYTES {
        return Err(CliError::usage(format!(
            "standard input has more than {MAX_STDIN_BYTES} bytes; pass only the lock ID"
        )));
    }

    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientArgs;

    #[test]
    fn help_shows_only_environment_values_that_cannot_be_secret() {
        let command = LockIdArg::augment_args(ClientArgs::augment_args(clap::Command::new("test")));
        let shown = command
            .get_arguments()
            .filter(|arg| !arg.is_hide_env_values_set())
            .filter_map(clap::Arg::get_env);
        assert_eq!(
            shown.collect::<Vec<_>>(),
            ["REDLOCKD_CA_FILE", "REDLOCKD_CERT_FILE", "REDLOCKD_SERVER_NAME"]
        );
    }
}
