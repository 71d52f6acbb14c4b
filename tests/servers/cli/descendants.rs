//! Tests that `redlockd run` terminates descendants that `/proc` does not show as running.

use std::process::Command;

use super::DONE;
use super::run::{run_command, run_job};
use crate::support::*;

/// Asserts that the leftover process printed nothing, and that `run` named it as `program`.
#[track_caller]
fn assert_terminated(output: &CommandOutput, program: &str) {
    assert_eq!(output.code, DONE, "{}", output.stderr);
    assert_eq!(output.stdout, "");

    let report = format!("terminated the processes that the command left running: {program}");
    assert!(output.stderr.contains(&report), "{}", output.stderr);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_process_whose_main_thread_has_exited_is_terminated() {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/servers/cli/main_thread_exits.c");
    let directory = tempfile::tempdir().unwrap();
    let worker = directory.path().join("worker");
    let flags = ["-Wall", "-Wextra", "-Werror", "-pthread", source, "-o"];
    assert!(Command::new("cc").args(flags).arg(&worker).status().unwrap().success());
    let deployment = Deployment::nodes(1).patient().start().await;

    let output = run_job(&deployment.proxy, &[], &[worker.to_str().unwrap()]);

    assert_terminated(&output, "worker");
}

/// An empty mount over the process's directory imitates `hidepid`, which would need a second user.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_process_that_proc_hides_is_terminated() {
    if !toolchains::probe("a user namespace", "unshare", &["-rm", "true"]) {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let script = "(sleep 30; echo survived) & mount -t tmpfs none /proc/$!";
    let run = run_command(&[&deployment.proxy], &["--grace", "200ms"], &["sh", "-c", script]);

    let output = Command::new("unshare").args(["-rm", PROGRAM]).args(run.get_args()).output();

    assert_terminated(&output.unwrap().into(), "a hidden program");
}
