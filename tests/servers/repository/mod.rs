//! Checks the repository itself: module dependencies, Lua conventions, documents and build scripts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

mod command_lines;
mod docs;
mod lua;
mod modules;
mod tooling;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns all files below `directory` that have one of the extensions.
fn files(directory: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, extensions));
        } else if path
            .extension()
            .is_some_and(|extension| extensions.iter().any(|wanted| extension == *wanted))
        {
            found.push(path);
        }
    }
    found
}

fn sources(directory: &Path) -> Vec<PathBuf> {
    files(directory, &["rs"])
}

/// Returns the Rust sources of all library crates.
fn library() -> Vec<PathBuf> {
    let crates = fs::read_dir(root().join("crates")).unwrap().map(|entry| entry.unwrap().path());
    crates.chain([root()]).flat_map(|directory| sources(&directory.join("src"))).collect()
}

/// Returns the code of a Rust file without blank lines, comment lines and unit tests.
fn code(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap();
    let lines = text.split("#[cfg(test)]\nmod tests").next().unwrap().split_inclusive('\n');
    lines.filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with("//")).collect()
}
