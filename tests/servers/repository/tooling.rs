//! Checks that the Makefile selects the Rust tests correctly.

use super::*;
use crate::support::toolchains;

fn makefile_with_includes() -> String {
    let makefile = read("Makefile");
    let includes = makefile.lines().filter_map(|line| line.strip_prefix("include "));
    let included: String = includes.map(read).collect();
    makefile + included.as_str()
}

/// Returns the tests of this binary that `options` select.
fn list_tests(options: &[&str]) -> Vec<String> {
    let mut list = Command::new(std::env::current_exe().unwrap());
    let output = list.arg("--list").args(options).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect()
}

/// `cargo test` succeeds if it runs no test, so a renamed or ignored test would disable its target.
#[test]
fn every_makefile_filter_selects_a_test() {
    let tests = list_tests(&[]);
    let ignored = list_tests(&["--ignored"]);
    let is_filter = |word: &&str| word.starts_with(|c: char| c.is_ascii_lowercase());

    let mut checked = 0;
    for line in makefile_with_includes().lines() {
        let (arguments, runs_ignored) =
            if let Some((_, call)) = line.split_once("$(call on_servers,") {
                (call.split([',', ')']).next().unwrap(), true)
            } else if let Some((_, arguments)) = line.split_once("--test servers ") {
                (arguments, arguments.contains("-ignored"))
            } else {
                continue;
            };

        for filter in arguments.split([' ', ';']).filter(is_filter) {
            let mut matching = tests.iter().filter(|test| test.contains(filter));
            let runs_a_test = matching.any(|test| runs_ignored || !ignored.contains(test));
            assert!(runs_a_test, "the Makefile's filter {filter} runs no test");
            checked += 1;
        }
    }
    assert!(checked > 15, "the test checked too little: {checked}");
}

/// `make test-slow` selects tests by their exact reason, so CI would not run one with a variant.
#[test]
fn slow_tests_have_a_reason_that_the_makefile_selects() {
    for file in sources(&root().join("tests")).into_iter().chain(library()) {
        let text = fs::read_to_string(&file).unwrap();
        let reasons = text.split("ignore = \"").skip(1).filter_map(|rest| rest.split('"').next());

        for reason in reasons.filter(|reason| reason.to_lowercase().contains("slow")) {
            assert!(["slow", "slow fault run"].contains(&reason), "{}: {reason}", file.display());
        }
    }
}

/// `make test-all` selects its test binaries by name, so CI would not run a forgotten one.
#[test]
fn the_makefile_runs_every_test_binary() {
    if !toolchains::has_program("make") {
        return;
    }

    let mut metadata = Command::new(env!("CARGO"));
    metadata.args(["metadata", "--no-deps", "--offline", "--format-version=1"]).current_dir(root());
    let metadata: serde_json::Value =
        serde_json::from_slice(&metadata.output().unwrap().stdout).unwrap();

    let packages = metadata["packages"].as_array().unwrap();
    let targets = packages.iter().flat_map(|package| package["targets"].as_array().unwrap());
    let names: Vec<&str> = targets
        .filter(|target| target["kind"][0] == "test")
        .map(|target| target["name"].as_str().unwrap())
        .collect();
    assert!(names.len() > 5, "the test checked too little: {names:?}");

    let mut make = Command::new("make");
    make.args(["--dry-run", "test-all"]).env_remove("MAKEFLAGS").current_dir(root());
    let commands = String::from_utf8(make.output().unwrap().stdout).unwrap().replace('\n', " ");
    for name in names {
        assert!(commands.contains(&format!("--test {name} ")), "make test-all omits {name}");
    }
}
