//! Sets `BUILD_COMMIT` for `--version`, and `BUILD_OPT_LEVEL` to the profile's optimization level,
//! which the tests compare with what the proxy reports.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

fn main() {
    let commit = commit_from_variable().or_else(commit_from_archive).or_else(commit_from_git);
    let commit = commit.as_deref().map_or("unknown", str::trim);
    println!("cargo::rustc-env=BUILD_COMMIT={commit:.12}");

    let opt_level = env::var("OPT_LEVEL").expect("Cargo sets OPT_LEVEL for build scripts");
    println!("cargo::rustc-env=BUILD_OPT_LEVEL={opt_level}");
}

/// Reads `SOURCE_COMMIT`, which a build without a repository can set, such as in a container.
fn commit_from_variable() -> Option<String> {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    env::var("SOURCE_COMMIT").ok().filter(|commit| !commit.trim().is_empty())
}

/// Reads `tools/commit`, in which `git archive` replaces a placeholder with the commit.
fn commit_from_archive() -> Option<String> {
    watch("tools/commit");
    fs::read_to_string("tools/commit").ok().filter(|commit| !commit.starts_with('$'))
}

fn commit_from_git() -> Option<String> {
    // A packed branch has no file of its own, but a commit on it still changes the reflog.
    let branch = rev_parse(&["--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        watch(&rev_parse(&["--git-path", name])?);
    }

    rev_parse(&["HEAD"])
}

/// Returns the output of `git rev-parse`, or `None` if Git or the repository is missing.
fn rev_parse(arguments: &[&str]) -> Option<String> {
    // Without `--git-dir`, a vendored copy would report the commit of the enclosing repository.
    let mut git = Command::new("git");
    git.args(["--git-dir=.git", "rev-parse"]).args(arguments);

    let output = git.output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// Reruns this script when `file` changes. Skips missing files, which Cargo would treat as changed
/// on every build.
fn watch(file: &str) {
    if Path::new(file).exists() {
        println!("cargo::rerun-if-changed={file}");
    }
}
