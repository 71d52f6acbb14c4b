//! Tests which processes keep the lock of `redlockd run` after its command has exited.

use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd_cli::platform;

use super::run::{run_command, run_job, spawn_run, wait_for_line};
use super::{CONFLICT, DONE, TEMPORARY, assert_failed, assert_succeeded};
use crate::support::*;

/// A script that succeeds, but leaves a helper that never ends.
const FORGOTTEN_HELPER: &str = "sleep 600 &";

/// Shell code that waits until the command has exited.
pub const AFTER_THE_COMMAND: &str = "while kill -0 $$ 2> /dev/null; do sleep 0.01; done";

/// Bash code that closes the lock descriptor, as Python and Java do for their children.
pub const CLOSE_DESCRIPTOR: &str =
    r#"for fd in /dev/fd/1??; do eval "exec ${fd#/dev/fd/}>&-"; done"#;

#[tokio::test]
async fn a_process_with_the_descriptor_finishes_under_the_lock() {
    let deployment = Deployment::nodes(1).patient().start().await;

    // Other background processes get only one second.
    let get = format!("{PROGRAM} get --server {} orders/42", deployment.proxy.url());
    let work = format!("{AFTER_THE_COMMAND}; sleep 2; cat; {get}");
    for script in [
        format!("exec > >({work}); echo data"),
        // The job has its own process group, and the script reuses the low descriptors.
        format!("set -m; exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; echo data | ({work}) &"),
    ] {
        let output = run_job(&deployment.proxy, &["--ttl", "1m"], &["bash", "-c", &script]);

        assert_succeeded(&output);
        assert!(output.stdout.starts_with("data\nheld"), "{script}: {}", output.stdout);
    }
}

#[tokio::test]
async fn a_low_limit_on_open_files_only_lowers_the_number_of_the_descriptor() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let run = run_command(&[&deployment.proxy], &[], &["sh", "-c", "(sleep 2; echo done) &"]);

    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -n 90; exec "$@""#, "x", PROGRAM]).args(run.get_args());
    let output = CommandOutput::from(limited.output().unwrap());

    assert_succeeded(&output);
    assert_eq!(output.stdout, "done\n");
}

#[tokio::test]
async fn a_process_without_the_descriptor_gets_a_moment_to_finish() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let script = format!("({AFTER_THE_COMMAND}; echo finished) &");

    let output = run_job(&deployment.proxy, &["--close"], &["sh", "-c", &script]);

    assert_succeeded(&output);
    assert_eq!(output.stdout, "finished\n");
}

#[tokio::test]
async fn a_process_without_the_descriptor_outlives_the_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;

    for (flag, prelude, is_named) in
        [("-o", ":", true), ("-n", CLOSE_DESCRIPTOR, true), ("-q", CLOSE_DESCRIPTOR, false)]
    {
        let script = format!("{prelude}; sleep 600 > /dev/null 2>&1 & echo $!");
        let output = run_job(&proxy, &[flag], &["bash", "-c", &script]);
        let helper = output.stdout.trim().parse().unwrap();
        cluster.wait_for_no_keys().await;

        assert!(platform::is_running(helper), "{flag}: {}", output.stderr);
        kill(Pid::from_raw(helper.cast_signed()), Signal::SIGKILL).unwrap();
        assert_eq!(output.code, DONE, "{flag}: {}", output.stderr);
        let report = format!("continue without the lock: sleep (process {helper})");
        assert_eq!(output.stderr.contains(&report), is_named, "{flag}: {}", output.stderr);
    }
}

#[tokio::test]
async fn a_helper_that_is_terminated_turns_a_success_into_a_recorded_failure() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let flags = ["--once-per", "month", "--max-hold", "6s", "--grace", "100ms"];

    let cut = run_job(proxy, &[&["-q"], &flags[..]].concat(), &["sh", "-c", FORGOTTEN_HELPER]);
    let report = ["left running: sleep (process ", "max_hold", "`wait`", "`kill`", "--close"];
    assert_failed(&cut, TEMPORARY, &report);

    let next = run_job(proxy, &flags, &["echo", "ran"]);
    assert_failed(&next, CONFLICT, &["failed with exit code 75"]);
}

/// `run` lists the processes while they are replaced, so one listing can be empty.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_helper_that_keeps_forking_does_not_outlive_the_lease() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let script = "f() { if [ $1 = 0 ]; then exec sh -c 'echo $$ > $0; exec sleep 600' $0; fi; \
                  f $(($1 - 1)) & }; f 200 > /dev/null 2>&1";

    let flags = ["--max-hold", "6s", "--grace", "100ms"];
    let command = ["sh", "-c", script, file.path().to_str().unwrap()];
    let output = run_job(&deployment.proxy, &flags, &command);

    assert_failed(&output, TEMPORARY, &["terminated the processes"]);
    // On a busy machine, the lease can end before the last process starts.
    let last = std::fs::read_to_string(file.path()).unwrap().trim().parse();
    assert!(!last.is_ok_and(platform::is_running), "{}", output.stderr);
}

#[tokio::test]
async fn a_leftover_is_suspended_with_run_and_does_not_delay_a_termination_signal() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let file = tempfile::NamedTempFile::new().unwrap();

    let script = format!("({AFTER_THE_COMMAND}; exec sh -c 'echo $$ > $0; exec sleep 600' $0) &");
    let command = ["sh", "-c", &script, file.path().to_str().unwrap()];
    let mut run = spawn_run(&[&deployment.proxy], &["--ttl", "4m"], &command);
    let leftover = wait_for_line(file.path()).await.parse().unwrap();

    run.signal(Signal::SIGTSTP);
    for pid in [leftover, run.id()] {
        until("a stop", || async { process_state(pid).starts_with('T').then_some(()) }).await;
    }
    run.signal(Signal::SIGCONT);
    until("the leftover to resume", || async {
        process_state(leftover).starts_with('S').then_some(())
    })
    .await;

    run.signal(Signal::SIGTERM);
    assert_eq!(run.wait_for_exit().await.code(), Some(TEMPORARY));
    assert!(!platform::is_running(leftover));
}

#[tokio::test]
async fn a_signal_or_a_revocation_that_cuts_the_leftovers_leaves_the_period_open() {
    let script = format!("({AFTER_THE_COMMAND}; exec sh -c 'echo $$ > $0; exec sleep 600' $0) &");

    for period in ["--once-per=month", "--at-most-every=1h"] {
        for cause in ["signal", "shutdown", "revocation"] {
            let deployment = Deployment::nodes(1).patient().start().await;
            let proxy = &deployment.proxy;
            let file = tempfile::NamedTempFile::new().unwrap();
            let command = ["sh", "-c", &script, file.path().to_str().unwrap()];
            let mut run = spawn_run(&[proxy], &[period], &command);
            let leftover = Pid::from_raw(wait_for_line(file.path()).await.parse().unwrap());

            if cause == "revocation" {
                let revoke = ["revoke", "--server", &proxy.url(), "--reason=test", "orders/42"];
                assert!(redlockd().args(revoke).output().unwrap().status.success());
            } else {
                run.signal(Signal::SIGTERM);
            }
            if cause == "shutdown" {
                // `run` may have terminated the leftover already.
                let _ = kill(leftover, Signal::SIGTERM);
            }
            assert_eq!(run.wait_for_exit().await.code(), Some(TEMPORARY), "{period} {cause}");

            let next = run_job(proxy, &[period, "--wait", "15s"], &["echo", "ran"]);
            assert_eq!(next.stdout, "ran\n", "{period} {cause}: {}", next.stderr);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_helper_that_never_ends_does_not_keep_the_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;

    let output = run_job(&proxy, &["--ttl", "1m"], &["sh", "-c", FORGOTTEN_HELPER]);

    assert_failed(&output, TEMPORARY, &["left running: sleep (process ", "a minute", "--close"]);
    cluster.wait_for_no_keys().await;
}
