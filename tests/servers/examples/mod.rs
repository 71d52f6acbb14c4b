//! Runs each example program and checks the events that it prints.

mod fencing;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

/// The timeout for one example. It is generous, because these tests do not check speed.
const TIMEOUT: Duration = Duration::from_secs(300);

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Builds the examples and returns their directory. Uses the features of the whole workspace, so
/// that cargo reuses the build of `make test`.
fn folder() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let mut cargo = Command::new(env!("CARGO"));
        // Cargo sets these variables for a test. The build script of `ring` watches them, so passing
        // them on would rebuild most of the workspace, now and at the next `cargo test`.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if ["CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR"]
                .iter()
                .any(|prefix| text.starts_with(prefix))
            {
                cargo.env_remove(&name);
            }
        }

        cargo.current_dir(root()).args([
            "build",
            "--quiet",
            "--locked",
            "--workspace",
            "--examples",
            "--message-format=json",
        ]);
        // The Makefile sets this variable. Other compiler settings would cause a second build.
        if let Some(config) = std::env::var_os("COLD_BUILD_CONFIG") {
            cargo.arg("--config").arg(config);
        }
        if !cfg!(debug_assertions) {
            cargo.arg("--release");
        }

        let output = cargo.stderr(Stdio::inherit()).output().unwrap();
        assert!(output.status.success(), "the examples do not compile");

        let messages = String::from_utf8(output.stdout).unwrap();
        let mut programs = messages.lines().filter_map(|line| {
            let message: serde_json::Value = serde_json::from_str(line).ok()?;
            let is_example =
                message["target"]["kind"].as_array()?.iter().any(|kind| kind == "example");
            is_example.then(|| message["executable"].as_str().map(PathBuf::from))?
        });
        programs.next_back().expect("an example").parent().unwrap().to_owned()
    })
}

/// Runs an example and returns its output lines. Panics unless it exits successfully.
async fn run_example(name: &str) -> Vec<String> {
    let folder = tokio::task::spawn_blocking(folder).await.unwrap();
    let mut command = tokio::process::Command::new(folder.join(name));
    // Do not inherit proxy settings from the developer's environment.
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("REDLOCK")) {
        command.env_remove(name);
    }

    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(TIMEOUT, output)
        .await
        .unwrap_or_else(|_| panic!("{name} did not exit in time"))
        .unwrap();

    let text = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{name}: {}\n{text}{errors}", output.status);
    assert_eq!(errors, "", "{name}: {text}");
    text.lines().map(str::to_owned).collect()
}

/// Finds the first line from index `from` that contains `words`. Returns its index and the number
/// that follows `words`.
#[track_caller]
fn number_after(lines: &[String], from: usize, words: &str) -> (usize, u64) {
    let found = lines
        .iter()
        .enumerate()
        .skip(from)
        .find_map(|(at, line)| Some((at, line.split_once(words)?.1)));
    let (at, rest) =
        found.unwrap_or_else(|| panic!("{words:?} is missing after line {from}: {lines:#?}"));
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    (at, digits.parse().unwrap_or_else(|_| panic!("no number after {words:?}: {}", lines[at])))
}

#[tokio::test]
#[ignore = "slow"]
async fn competition() {
    let lines = run_example("competition").await;

    let (at, first) = number_after(&lines, 0, "acquired the lock with token ");
    let winner = lines[at].split_whitespace().next().unwrap();
    let refusal = &lines[at + 1];
    assert!(["ann", "bob"].contains(&winner), "{lines:#?}");
    assert!(refusal.ends_with(&format!("is refused: the lock is held by {winner}")), "{lines:#?}");

    let (at, second) = number_after(&lines, at, "is working with token ");
    assert!(lines[at + 1].ends_with("is done"), "{lines:#?}");
    let (_, third) = number_after(&lines, at + 1, "is working with token ");
    assert!(first < second, "{lines:#?}");
    assert!(second < third, "{lines:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn crashed_holder() {
    let lines = run_example("crashed_holder").await;

    let (at, first) = number_after(&lines, 0, "the holder acquired the lock with token ");
    assert_eq!(lines[at + 1], "a second client is refused: the lock is held by the holder");
    assert!(lines[at + 2].starts_with("the holder is killed"), "{lines:#?}");

    let (_, second) = number_after(&lines, at + 3, "after the crash, with token ");
    assert!(second > first, "{lines:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn failing_nodes() {
    let lines = run_example("failing_nodes").await;

    let (mut at, mut steps) = number_after(&lines, 0, "with five nodes: ");
    let stopped = (1..=5).map(|node| format!("while node {node} is stopped: "));
    let killed = [2, 4].map(|node| format!("after node {node} has been killed: "));
    for when in stopped.chain(killed) {
        let (next, next_steps) = number_after(&lines, at + 1, &when);
        assert!(next_steps > steps, "{lines:#?}");
        at = next;
        steps = next_steps;
    }

    assert!(lines[at + 1].ends_with("no two worked at once"), "{lines:#?}");
    assert!(lines[at + 2].ends_with("two of five nodes are not a quorum"), "{lines:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn leader() {
    let lines = run_example("leader").await;

    let mut at = 0;
    let mut token = 0;
    let mut leaders = Vec::new();
    for event in ["is asked to resign", "is killed", "later"] {
        let (next, next_token) = number_after(&lines, at, " leads, with token ");
        assert!(next_token > token, "{lines:#?}");
        at = next + 1;
        token = next_token;

        let leader = lines[next].split_whitespace().next().unwrap().to_owned();
        assert!(
            lines[at..].iter().any(|line| line.starts_with(&leader) && line.contains(event)),
            "{lines:#?}"
        );
        leaders.push(leader);
    }

    assert!(leaders[0] != leaders[1], "{leaders:?}");
    assert!(leaders[1] != leaders[2], "{leaders:?}");
}

/// The README must have a command for every example, and none for an unknown example.
#[test]
fn the_readme_names_every_example() {
    let readme = std::fs::read_to_string(root().join("examples/README.md")).unwrap();
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let names: Vec<&str> =
        manifest.split("[[example]]").skip(1).filter_map(|part| part.split('"').nth(1)).collect();
    assert!(names.len() >= 5, "{names:?}");

    for name in &names {
        assert!(readme.contains(&format!("cargo run --example {name}")), "{name}");
    }

    let documented: Vec<&str> = readme
        .split("cargo run --example ")
        .skip(1)
        .filter_map(|rest| rest.split([' ', '`', '\n']).next())
        .collect();
    assert!(documented.iter().all(|name| names.contains(name)), "{documented:?}");
}
