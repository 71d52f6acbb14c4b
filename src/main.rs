//! Entry point of `redlockd`: parses the arguments, runs the subcommand and returns its exit code.
#![deny(clippy::print_stdout, clippy::print_stderr)]

use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{FromArgMatches, Subcommand};
use redlock_types::text;
use redlockd::commands::args::{
    AddedCommand, AddedServerCommand, Cli, Command, command_line, ignore_empty_variables,
};
use redlockd::commands::{self, USAGE};
use redlockd_cli::CliError;
use redlockd_cli::output;

/// The `--version` text: the package version, then the commit on a second line.
///
/// Some scripts extract the second field of every line to get the version number. The second line
/// is therefore indented and has only one word, so that it adds nothing to their result.
const LONG_VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "\n  commit:", env!("BUILD_COMMIT"));

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    parse_and_run().unwrap_or_else(|error| report_parse_error(&error))
}

fn parse_and_run() -> Result<ExitCode, clap::Error> {
    let parser = ignore_empty_variables(command_line()).long_version(LONG_VERSION);
    let matches = parser.try_get_matches().map_err(suggest_nodes_command)?;

    let code = match matches.subcommand_name() {
        Some(name) if AddedServerCommand::has_subcommand(name) => {
            AddedServerCommand::from_arg_matches(&matches)?.run()
        }
        Some(name) if AddedCommand::has_subcommand(name) => {
            run_client_command(AddedCommand::from_arg_matches(&matches)?.run())
        }
        _ => run(Cli::from_arg_matches(&matches)?.command),
    };
    Ok(code)
}

fn run(command: Command) -> ExitCode {
    match command {
        Command::Serve(args) => commands::serve::run(args),
        Command::Dev(args) => commands::dev::run(&args),
        Command::Check(args) => commands::check::run(&args),
        Command::Bootstrap(args) => commands::bootstrap::run(&args),
        // This must run on the main thread: the command is killed when the thread that started it
        // exits.
        Command::Run(args) => run_client_command(redlockd_cli::run::run(args)),
        Command::RunChild(args) => ExitCode::from(redlockd_cli::run::run_child(&args).0),
        Command::Acquire(args) => run_client_command(redlockd_cli::acquire::run(args)),
        Command::Release(args) => run_client_command(redlockd_cli::release::run(args)),
        Command::Renew(args) => run_client_command(redlockd_cli::renew::run(args)),
        Command::Get(args) => run_client_command(redlockd_cli::get::run(args)),
        Command::List(args) => run_client_command(redlockd_cli::list::run(args)),
        Command::Watch(args) => run_client_command(redlockd_cli::watch::run(args)),
        Command::History(args) => run_client_command(redlockd_cli::history::run(args)),
        Command::Revoke(args) => run_client_command(redlockd_cli::revoke::run(args)),
        Command::Top(args) => run_client_command(redlockd_cli::top::run(args)),
        Command::Nodes(args) => run_client_command(redlockd_cli::nodes::run(args)),
        Command::Groups(args) => run_client_command(redlockd_cli::groups::run(args)),
        Command::Waits(args) => run_client_command(redlockd_cli::waits::run(args)),
        Command::WhoAmI(args) => run_client_command(redlockd_cli::whoami::run(args)),
        Command::Can(args) => commands::access::can(&args),
        Command::Token(args) => commands::access::token(&args),
        Command::Completions(args) => commands::man_and_completions::completions(&args),
        Command::Man(args) => commands::man_and_completions::man(&args),
    }
}

/// Suggests `redlockd nodes` for the names that other tools give such a command.
fn suggest_nodes_command(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand)
        && ["status", "health", "info", "ping"].contains(&name.as_str())
    {
        let tip = "to see whether a proxy can grant locks, run `redlockd nodes`";
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Prints a clap error and returns the usage exit code. Help and version go to stdout with code 0.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    let is_help_or_version =
        matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    let message = error.to_string();

    // Clap echoes the offending argument, which may be a URL with a password.
    let may_have_password = message.contains("://") && message.contains('@');
    if may_have_password && !is_help_or_version {
        for line in message.lines() {
            output::note(text::without_credentials(line));
        }
    } else {
        let _ = error.print();
    }

    ExitCode::from(if is_help_or_version { 0 } else { USAGE })
}

fn run_client_command(
    command: impl Future<Output = Result<redlockd_cli::ExitCode, CliError>>,
) -> ExitCode {
    match commands::runtime(1).block_on(command) {
        Ok(code) => ExitCode::from(code.0),
        Err(error) => {
            output::note(&error);
            ExitCode::from(error.code.0)
        }
    }
}
