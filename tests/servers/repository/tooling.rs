//! Checks the Makefile and the scripts in `tools/`.

use super::*;

/// `cargo test` succeeds if a filter matches no test, so a renamed test would disable its target.
#[test]
fn every_makefile_filter_selects_a_test() {
    let list = Command::new(std::env::current_exe().unwrap()).arg("--list").output().unwrap();
    let (tests, makefile) = (String::from_utf8(list.stdout).unwrap(), read("Makefile"));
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

/// A newly booted machine often holds the package manager's lock for automatic updates.
#[test]
fn installing_waits_for_a_busy_package_manager() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let program = |name: &str, script: &str| {
        let file = directory.path().join(name);
        fs::write(&file, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
    };
    // Fails twice, then succeeds.
    program(
        "apt-get",
        "echo \"$@\" >> \"$CALLS\"; [ \"$(wc -l < \"$CALLS\")\" -gt 2 ] || { echo 'E: Could not get lock' >&2; exit 100; }",
    );
    program("sleep", "");
    let calls = directory.path().join("calls");
    let path = format!("{}:/usr/bin:/bin", directory.path().display());
    let need = |lines: &str| {
        fs::write(&calls, lines).unwrap();
        let mut need = Command::new(root().join("tools/need"));
        need.arg("no-such-program=package")
            .env("PATH", &path)
            .env("CALLS", &calls)
            .output()
            .unwrap()
    };
    let output = need("");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("waiting"));
    assert!(fs::read_to_string(&calls).unwrap().lines().last().unwrap().contains("install"));
    program("apt-get", "echo 'E: Unable to locate package' >&2; exit 100");
    let output = need("");
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("locate"),
        "other errors must not be retried"
    );
}
