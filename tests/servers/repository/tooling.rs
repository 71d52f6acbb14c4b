//! Checks that the Makefile selects the Rust tests correctly.

use super::*;

fn makefile_with_includes() -> String {
    let makefile = read("Makefile");
    let includes = makefile.lines().filter_map(|line| line.strip_prefix("include "));
    let included: String = includes.map(read).collect();
    makefile + included.as_str()
}

/// `cargo test` succeeds if a filter matches no test, so a renamed test would disable its target.
#[test]
fn every_makefile_filter_selects_a_test() {
    let list = Command::new(std::env::current_exe().unwrap()).arg("--list").output().unwrap();
    let tests = String::from_utf8(list.stdout).unwrap();

    let makefile = makefile_with_includes();
    let arguments = makefile.lines().filter_map(|line| match line.split_once("$(call prove,") {
        Some((_, call)) => call.split([',', ')']).next(),
        None => Some(line.split_once("--test servers ")?.1),
    });
    let is_filter = |word: &&str| word.starts_with(|c: char| c.is_ascii_lowercase());
    let filters: Vec<&str> =
        arguments.flat_map(|words| words.split([' ', ';']).filter(is_filter)).collect();
    assert!(filters.len() > 15, "the test checked too little: {filters:?}");
    for filter in filters {
        assert!(tests.contains(filter), "no test matches the Makefile's filter {filter}");
    }
}

/// `make test-all` selects its test binaries by name, so CI would not run a forgotten one.
#[test]
fn the_makefile_runs_every_test_binary() {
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
