//! Tests that `redlockd run` lets the filters of a command's output finish under the lock.

use std::io::Write;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd_cli::platform;

use super::run::{run_command, run_job, spawn_run, wait_for_line};
use super::{CONFLICT, DONE, TEMPORARY, assert_failed, assert_succeeded};
use crate::support::*;

/// A bash script that succeeds, but whose filter never ends.
const HANGING_FILTER: &str = "exec > >(exec sleep 600); echo data";

#[tokio::test]
async fn a_background_process_can_finish_after_the_command() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let script = "(while kill -0 $$ 2> /dev/null; do :; done; echo finished) &";

    let output = run_job(&deployment.proxy, &[], &["sh", "-c", script]);

    assert_succeeded(&output);
    assert_eq!(output.stdout, "finished\n");
}

#[tokio::test]
async fn a_slow_filter_finishes_under_the_lock() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let fifo = directory.path().join("fifo");

    // Other background processes get only one second.
    let server = deployment.proxy.url();
    let filter = format!("sleep 2; cat; {PROGRAM} get --server {server} orders/42");
    for script in [
        format!("exec > >({filter}); echo data"),
        format!("mkfifo $0; ({filter}) < $0 & echo data > $0"),
    ] {
        let command = ["bash", "-c", &script, fifo.to_str().unwrap()];
        let output = run_job(&deployment.proxy, &["--ttl", "1m"], &command);

        assert_succeeded(&output);
        assert!(output.stdout.starts_with("data\nheld"), "{script}: {}", output.stdout);
    }
}

#[tokio::test]
async fn a_filter_finishes_although_a_helper_keeps_its_pipe_open() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;

    // `tac` writes only at the end of its input. The child of `xargs` reads no pipe.
    for (filter, helper) in [
        ("tac", "sleep 600"),
        ("tac", "(trap '' TERM; sleep 600)"),
        ("tac", "setsid sleep 600"),
        ("tac", "sleep 600 | cat"),
        ("xargs -I {} sh -c 'sleep 2; echo {}'", "sleep 600"),
    ] {
        let script = format!("exec > >({filter}); {helper} & echo data");
        let flags = ["--ttl", "1m", "--grace", "500ms"];
        let output = run_job(&deployment.proxy, &flags, &["bash", "-c", &script]);

        assert_eq!((output.code, output.stdout.as_str()), (DONE, "data\n"), "{script}");
        assert_contains(&output.stderr, &["left running", "sleep (process "]);
    }
}

#[tokio::test]
async fn a_helper_without_the_pipe_of_a_filter_outlives_that_filter() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;

    // The first `sleep` stands for a tunnel that the filter needs after the end of its input.
    let script = "sleep 600 & tunnel=$!; exec > >(tac; sleep 1; kill -0 $tunnel && echo sent); \
                  sleep 600 & echo data";
    let output = run_job(&deployment.proxy, &["--ttl", "1m"], &["bash", "-c", script]);

    assert_eq!((output.code, output.stdout.as_str()), (DONE, "data\nsent\n"), "{}", output.stderr);
}

#[tokio::test]
async fn a_helper_that_reads_the_input_of_run_or_feeds_a_filter_keeps_the_exit_code() {
    let deployment = Deployment::nodes(1).patient().start().await;

    for script in ["sleep 600 <&0 &", "sleep 600 | cat &"] {
        let mut command = run_command(&[&deployment.proxy], &[], &["bash", "-c", script]);
        let mut run = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        run.stdin.take().unwrap().write_all(b"unread").unwrap();

        let output = CommandOutput::from(run.wait_with_output().unwrap());
        assert_eq!(output.code, DONE, "{script}: {}", output.stderr);
        assert_contains(&output.stderr, &["left running: sleep"]);
    }
}

#[tokio::test]
async fn a_filter_that_is_terminated_turns_a_success_into_a_recorded_failure() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let flags = ["--once-per", "month", "--max-hold", "6s", "--grace", "100ms"];

    let cut = run_job(proxy, &flags, &["bash", "-c", HANGING_FILTER]);
    assert_failed(&cut, TEMPORARY, &["output may be incomplete", "sleep (process ", "max_hold"]);

    let next = run_job(proxy, &flags, &["echo", "ran"]);
    assert_failed(&next, CONFLICT, &["failed with exit code 75"]);
}

#[tokio::test]
async fn a_filter_is_suspended_with_run_and_does_not_delay_a_termination_signal() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let file = tempfile::NamedTempFile::new().unwrap();

    let script = "exec > >(while kill -0 $$; do :; done; echo $BASHPID > $0; exec sleep 600)";
    let command = ["bash", "-c", script, file.path().to_str().unwrap()];
    let mut run = spawn_run(&[&deployment.proxy], &["--ttl", "4m"], &command);
    let filter = wait_for_line(file.path()).await.parse().unwrap();

    run.signal(Signal::SIGTSTP);
    for pid in [filter, run.id()] {
        until("a stop", || async { process_state(pid).starts_with('T').then_some(()) }).await;
    }
    run.signal(Signal::SIGCONT);
    until("the filter to resume", || async {
        process_state(filter).starts_with('S').then_some(())
    })
    .await;

    run.signal(Signal::SIGTERM);
    assert_eq!(run.wait_for_exit().await.code(), Some(TEMPORARY));
    assert!(!platform::is_running(filter));
}

#[tokio::test]
async fn a_signal_or_a_revocation_that_cuts_the_output_leaves_the_period_open() {
    if platform::is_portable() {
        return;
    }
    // The filter reports its PID once `run` has had time to find it.
    let script =
        "exec > >(while kill -0 $$; do :; done; sleep 1; echo $BASHPID > $0; exec sleep 600)";

    for period in ["--once-per=month", "--at-most-every=1h"] {
        for cause in ["signal", "shutdown", "revocation"] {
            let deployment = Deployment::nodes(1).patient().start().await;
            let proxy = &deployment.proxy;
            let file = tempfile::NamedTempFile::new().unwrap();
            let command = ["bash", "-c", script, file.path().to_str().unwrap()];
            let mut run = spawn_run(&[proxy], &[period], &command);
            let filter = Pid::from_raw(wait_for_line(file.path()).await.parse().unwrap());

            if cause == "revocation" {
                let revoke = ["revoke", "--server", &proxy.url(), "--reason=test", "orders/42"];
                assert!(redlockd().args(revoke).output().unwrap().status.success());
            } else {
                run.signal(Signal::SIGTERM);
            }
            if cause == "shutdown" {
                // `run` may have terminated the filter already.
                let _ = kill(filter, Signal::SIGTERM);
            }
            assert_eq!(run.wait_for_exit().await.code(), Some(TEMPORARY), "{period} {cause}");

            let next = run_job(proxy, &[period, "--wait", "15s"], &["echo", "ran"]);
            assert_eq!(next.stdout, "ran\n", "{period} {cause}: {}", next.stderr);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_filter_that_never_ends_does_not_keep_the_lock() {
    if platform::is_portable() {
        return;
    }
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;

    let output = run_job(&proxy, &["--ttl", "1m"], &["bash", "-c", HANGING_FILTER]);

    assert_failed(&output, TEMPORARY, &["output may be incomplete"]);
    cluster.wait_for_no_keys().await;
}
