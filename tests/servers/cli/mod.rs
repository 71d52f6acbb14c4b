//! Tests the command-line interface: client commands, configuration, `redlockd run` and
//! `redlockd dev`.
mod at_most_every;
mod bootstrap;
mod check;
mod client;
mod config;
mod descendants;
mod dev;
mod diagnoses;
mod drop_in_locks;
mod environment;
mod failures;
mod freezes;
mod hold;
mod leftovers;
mod list;
mod lost_responses;
mod nested_deadlocks;
mod nested_runs;
// These tests need `LD_PRELOAD`.
#[cfg(target_os = "linux")]
mod once_per;
mod reconnects;
mod run;
mod setup_mistakes;
mod silent_faults;
mod stop_signals;
mod terminal;
mod top;
mod unread_stderr;
mod version_and_man_pages;
mod wait_notices;

use crate::support::CommandOutput;
use serde_json::Value;

/// Exit code for success. These constants repeat the documented exit codes.
const DONE: i32 = 0;
const CONFLICT: i32 = 1;
const USAGE: i32 = 64;
const UNAVAILABLE: i32 = 69;
const TEMPORARY: i32 = 75;

/// Parses `-o json` output, which has one object per line.
fn objects(output: &CommandOutput) -> Vec<Value> {
    let parse = |line: &str| {
        serde_json::from_str(line).unwrap_or_else(|error| panic!("{error} in {line:?}"))
    };
    output.stdout.lines().map(parse).collect()
}

/// Returns the keys of a JSON object in their printed order.
fn fields(object: &Value) -> Vec<&str> {
    object.as_object().expect("an object").keys().map(String::as_str).collect()
}

/// Asserts that a command succeeded and printed nothing on stderr.
#[track_caller]
fn assert_succeeded(output: &CommandOutput) {
    assert_eq!(output.code, DONE, "stdout: {}\nstderr: {}", output.stdout, output.stderr);
    assert_eq!(output.stderr, "");
}

/// Asserts that a command exited with `code`, printed nothing on stdout, and printed all
/// `fragments` on stderr.
#[track_caller]
fn assert_failed(output: &CommandOutput, code: i32, fragments: &[&str]) {
    assert_eq!(output.code, code, "stdout: {}\nstderr: {}", output.stdout, output.stderr);
    assert_eq!(output.stdout, "", "an error goes to stderr");
    crate::support::assert_contains(&output.stderr, fragments);
}
