//! The `redlockd completions` and `redlockd man` commands. Their output is generated from the clap
//! definitions, so it cannot get out of date.

use std::path::Path;
use std::process::ExitCode;
use std::{fs, io, iter};

use clap::Command;
use clap_mangen::Man;
use redlockd_cli::output;

use super::{UNAVAILABLE, output_exit_code};
use crate::commands::args::{CompletionsArgs, ManArgs, command_line};

/// Prints the completion script for a shell.
pub fn completions(args: &CompletionsArgs) -> ExitCode {
    let mut script = Vec::new();
    // Copy only the visible subcommands, because the generated script would also offer hidden ones.
    let mut offered = Command::new("redlockd")
        .version(env!("CARGO_PKG_VERSION"))
        .subcommands(visible_subcommands(&command_line()).cloned());
    clap_complete::generate(args.shell, &mut offered, "redlockd", &mut script);
    output_exit_code(output::written(&String::from_utf8_lossy(&script)))
}

fn visible_subcommands(root: &Command) -> impl Iterator<Item = &Command> {
    root.get_subcommands().filter(|command| !command.is_hide_set())
}

/// Writes a man page for `redlockd` and for each visible subcommand.
pub fn man(args: &ManArgs) -> ExitCode {
    match write_man_pages(&args.folder) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::note(format_args!(
                "cannot write man pages to {}: {error}",
                args.folder.display()
            ));
            ExitCode::from(UNAVAILABLE)
        }
    }
}

fn write_man_pages(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let mut root = command_line().disable_help_subcommand(true);
    // `build` gives each subcommand its full name.
    root.build();
    for command in iter::once(&root).chain(visible_subcommands(&root)) {
        let page =
            Man::new(command.clone()).source(concat!("redlockd ", env!("CARGO_PKG_VERSION")));
        page.generate_to(folder)?;
    }
    Ok(())
}
