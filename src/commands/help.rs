//! The top-level `redlockd --help` page, which groups the commands by purpose.
//!
//! The page uses a custom template, because clap cannot group subcommands.

use std::fmt::Write;

use clap::Command;
use clap::builder::StyledStr;

/// The sections of the help page in display order, each with its heading and its commands.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Run a proxy", &["serve", "dev", "check", "bootstrap", "reassign"]),
    ("Use locks", &["run", "acquire", "renew", "release", "hold", "unhold"]),
    ("Inspect locks", &["get", "list", "waits", "watch", "history", "top", "job"]),
    ("Operate a cluster", &["nodes", "limits", "groups", "revoke"]),
    ("Manage access", &["whoami", "can", "token"]),
    ("Set up your shell", &["completions", "man"]),
];

/// Returns a clap help template that lists the subcommands of `root` under their group headings.
pub(super) fn template(root: &Command) -> StyledStr {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = GROUPS
        .iter()
        .flat_map(|(_, names)| *names)
        .map(|name| name.len())
        .max()
        .unwrap_or_default();

    let mut page = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // Writing to a string cannot fail.
    for (heading, names) in GROUPS {
        let _ = writeln!(page, "\n{header}{heading}:{header:#}");
        for name in names {
            let about = root
                .find_subcommand(name)
                .and_then(Command::get_about)
                .cloned()
                .unwrap_or_default();
            let _ = writeln!(page, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }

    let _ = write!(
        page,
        "\n{header}Options:{header:#}\n{{options}}\n\nRun `redlockd help COMMAND` for the options of a command."
    );
    page
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::args::command_line;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = command_line();
        let mut visible: Vec<&str> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<&str> =
            GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_lists_commands_under_their_heading() {
        let help = command_line().render_help().to_string();
        assert!(
            help.contains("\nUse locks:\n  run          Run a command while holding a lock\n"),
            "{help}"
        );
        assert!(help.contains("--version") && !help.contains("run-child"), "{help}");
    }
}
