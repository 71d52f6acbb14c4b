//! Tests the version output, the man pages and the shell completions.

use std::fs;
use std::path::Path;
use std::process::Command;

use redlockd::commands::args::command_line;

use super::{DONE, UNAVAILABLE, assert_failed, assert_succeeded};
use crate::support::*;

fn stdout_of(args: &[&str]) -> String {
    let output: CommandOutput = redlockd().args(args).output().unwrap().into();
    assert_eq!(output.code, DONE, "{args:?}");
    assert_eq!(output.stderr, "", "{args:?}");
    output.stdout
}

fn commands() -> Vec<String> {
    let whole = command_line();
    let shown = whole.get_subcommands().filter(|command| !command.is_hide_set());
    shown.map(|command| command.get_name().to_owned()).collect()
}

#[test]
fn version_output_is_parsable_and_includes_the_commit() {
    let number = env!("CARGO_PKG_VERSION");
    let version = stdout_of(&["--version"]);
    assert_eq!(stdout_of(&["-V"]), format!("redlockd {number}\n"));
    assert_eq!(version.lines().next(), Some(format!("redlockd {number}").as_str()));

    // Mimic `cut -d' ' -f2` and `awk '{print $2}'` in a command substitution, which trims trailing
    // newlines.
    let cut: Vec<&str> = version.lines().map(|line| line.split(' ').nth(1).unwrap()).collect();
    let awk: Vec<&str> =
        version.lines().map(|line| line.split_whitespace().nth(1).unwrap_or_default()).collect();
    assert_eq!([cut.join("\n").trim_end(), awk.join("\n").trim_end()], [number; 2]);

    let commit = version.trim_end().rsplit("commit:").next().unwrap();
    // The output is empty if git is missing or this is not a checkout.
    let mut log = Command::new("git");
    log.args(["log", "-1", "--format=%H"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let head =
        log.output().map(|output| String::from_utf8(output.stdout).unwrap()).unwrap_or_default();

    let is_checkout =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(".git").exists() && !head.is_empty();
    if is_checkout {
        assert!(head.starts_with(commit), "{commit} of {head}");
        assert_eq!(commit.len(), 12, "{commit}");
    } else {
        assert!(!commit.is_empty());
    }
}

#[test]
fn every_command_has_a_valid_man_page() {
    let directory = tempfile::tempdir().unwrap();
    let pages = directory.path().join("man1");
    assert_eq!(stdout_of(&["man", pages.to_str().unwrap()]), "");

    let mut expected: Vec<String> =
        commands().iter().map(|command| format!("redlockd-{command}.1")).collect();
    expected.push("redlockd.1".to_owned());
    expected.sort();

    let mut written: Vec<String> = fs::read_dir(&pages)
        .unwrap()
        .map(|page| page.unwrap().file_name().into_string().unwrap())
        .collect();
    written.sort();
    assert_eq!(written, expected);

    for page in written.iter().map(|name| pages.join(name)) {
        let text = fs::read_to_string(&page).unwrap();
        let sections: Vec<&str> = text.split("\n.SH ").skip(1).collect();
        let is_empty = |section: &&&str| section.lines().skip(1).all(|line| line.trim().is_empty());
        assert!(sections.len() > 2, "{}: {text}", page.display());
        assert!(!sections.iter().any(|section| is_empty(&section)), "{}: {text}", page.display());

        if toolchains::has_program("groff") {
            let mut groff = Command::new("groff");
            groff.args(["-man", "-ww", "-z", "-Tutf8", "-Kutf8"]).arg(&page);
            let output = CommandOutput::from(groff.output().unwrap());
            assert_succeeded(&output);
        }
    }

    let below_a_file = pages.join("redlockd.1/man1");
    assert_failed(
        &redlockd().arg("man").arg(&below_a_file).output().unwrap().into(),
        UNAVAILABLE,
        &[below_a_file.to_str().unwrap()],
    );
}

#[test]
fn completions_include_only_visible_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let script = stdout_of(&["completions", shell]);
        commands()
            .iter()
            .for_each(|command| assert!(script.contains(command), "{shell}: {command}"));
        assert!(script.contains("at-most-every"), "{shell}");
        assert!(!script.contains("run-child"), "{shell}");
    }

    let complete = "source <(\"$0\" completions bash); COMP_WORDS=(redlockd ac); COMP_CWORD=1; _redlockd redlockd ac redlockd; \
                    echo \"${COMPREPLY[@]}\"";
    let output = Command::new("bash").args(["-c", complete, PROGRAM]).output().unwrap();
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        "acquire\n",
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
