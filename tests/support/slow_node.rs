//! Slows one node of a deployment, so that a test fails if it takes a quorum for all nodes.
//!
//! `SLOW_NODE_SEED` selects the node. `slow_node.c` delays its requests, only on Linux.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::preload::REDIS_LIBRARIES;

/// The file in a server's directory that makes the server slow.
pub(super) const MARKER: &str = "slow";

/// The smallest number of nodes whose quorum can do without one of them.
const MIN_NODES: usize = 3;

fn seed() -> Option<usize> {
    let seed = std::env::var("SLOW_NODE_SEED").ok().filter(|seed| !seed.is_empty())?;
    Some(seed.parse().expect("SLOW_NODE_SEED is a number"))
}

/// Slows the node that the seed selects, if there is one. `directories` has each node's data
/// directory.
pub fn select(directories: &[impl AsRef<Path>]) {
    let Some(seed) = seed().filter(|_| directories.len() >= MIN_NODES) else { return };
    let index = seed % directories.len();
    println!("node {index} is slow; to reproduce a failure, set SLOW_NODE_SEED={seed}");
    slow_down(directories[index].as_ref());
}

/// Slows the server whose data directory is `directory`.
pub fn slow_down(directory: &Path) {
    std::fs::write(directory.join(MARKER), "").unwrap();
}

/// Returns a program that runs `server` so that it can be slowed. Use it for a server that
/// `Redis` does not start, and call it once per test process.
pub fn wrap(server: PathBuf) -> PathBuf {
    if seed().is_none() || !cfg!(target_os = "linux") {
        return server;
    }

    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let wrapper = directory.join(format!("server-{}", std::process::id()));
    let script =
        format!("#!/bin/sh\nLD_PRELOAD='{}' exec '{}' \"$@\"", *REDIS_LIBRARIES, server.display());

    // If this process opened the file, a child that another thread forks could keep it busy.
    let mut write = Command::new("sh");
    write.args(["-c", r#"printf '%s\n' "$1" > "$0" && chmod +x "$0""#]).arg(&wrapper).arg(script);
    assert!(write.status().unwrap().success(), "cannot write {}", wrapper.display());
    wrapper
}
