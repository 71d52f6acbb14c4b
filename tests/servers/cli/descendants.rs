//! Tests that `redlockd run` terminates descendants that are easy to miss on Linux.

use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd_cli::platform;

use super::run::{run_command, run_job, spawn_run, wait_for_line, wait_for_process_exit};
use super::{DONE, TEMPORARY, assert_succeeded};
use crate::support::*;

/// The flags with which `run` soon terminates a leftover process.
const SHORT_HOLD: [&str; 6] = ["--ttl", "1m", "--max-hold", "4s", "--grace", "200ms"];

/// Asserts that the leftover process printed nothing, and that `run` named it as `program`.
#[track_caller]
fn assert_terminated(output: &CommandOutput, program: &str) {
    assert_eq!(output.code, TEMPORARY, "{}", output.stderr);
    assert_eq!(output.stdout, "");

    let report = format!("terminated the processes that the command left running: {program}");
    assert!(output.stderr.contains(&report), "{}", output.stderr);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_process_whose_main_thread_has_exited_is_terminated() {
    if platform::is_portable() {
        return;
    }
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/servers/cli/main_thread_exits.c");
    let directory = tempfile::tempdir().unwrap();
    let worker = directory.path().join("worker");
    let flags = ["-Wall", "-Wextra", "-Werror", "-pthread", source, "-o"];
    assert!(Command::new("cc").args(flags).arg(&worker).status().unwrap().success());
    let deployment = Deployment::nodes(1).patient().start().await;

    let output = run_job(&deployment.proxy, &SHORT_HOLD, &[worker.to_str().unwrap()]);

    assert_terminated(&output, "worker");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn killing_run_kills_the_processes_outside_the_group_of_the_command() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;

    for start in ["timeout 600", "setsid --fork env -i"] {
        let file = tempfile::NamedTempFile::new().unwrap();
        let script = format!(r#"{start} sh -c 'echo $$ > "$0"; exec sleep 600' "$0"; sleep 600"#);
        let command = ["sh", "-c", &script, file.path().to_str().unwrap()];
        // Each killed run keeps a slot.
        let mut run = spawn_run(&[&deployment.proxy], &["--slots", "2"], &command);
        let step = wait_for_line(file.path()).await;

        run.kill();
        wait_for_process_exit(&step).await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn run_outlasts_any_signal_to_the_keeper() {
    if platform::is_portable() {
        return;
    }
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;

    for (script, code) in [
        ("kill -TERM $PPID; exit 3", 3),
        ("kill -STOP $PPID; exit 3", 3),
        ("kill -KILL $PPID; exec sleep 600", 128 + 9),
    ] {
        let output = run_job(&proxy, &[], &["sh", "-c", script]);
        assert_eq!(output.code, code, "{script}: {}", output.stderr);
        cluster.wait_for_no_keys().await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn killing_run_and_the_keeper_kills_the_group_of_the_command() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let file = tempfile::NamedTempFile::new().unwrap();

    // Once `run` forwards a signal, it has finished starting the command.
    let script =
        "sleep 600 & trap 'echo $PPID $! > $0' WINCH; kill -WINCH $REDLOCK_RUN; wait; wait";
    let command = ["sh", "-c", script, file.path().to_str().unwrap()];
    let mut run = spawn_run(&[&deployment.proxy], &[], &command);
    let pids = wait_for_line(file.path()).await;
    let (keeper, child) = pids.split_once(' ').unwrap();

    run.signal(Signal::SIGSTOP);
    kill(Pid::from_raw(keeper.parse().unwrap()), Signal::SIGKILL).unwrap();
    run.kill();

    wait_for_process_exit(child).await;
}

/// Runs `script` under a lock in new namespaces, from a shell that first runs `setup`.
///
/// Returns `None` if this machine does not allow that.
async fn run_in_namespaces(setup: &str, script: &str) -> Option<CommandOutput> {
    let namespaces = ["-rpf", "--mount-proc", "--kill-child", "bash", "-c"];
    let probe = "ls /proc/thread-self/children /proc/sys/kernel/ns_last_pid";
    let probe = [&namespaces[..], &[probe]].concat();
    if platform::is_portable() || !toolchains::probe("a user namespace", "unshare", &probe) {
        return None;
    }

    let deployment = Deployment::nodes(1).patient().start().await;
    let run = run_command(&[&deployment.proxy], &SHORT_HOLD, &["sh", "-c", script]);

    // `cat` keeps the namespace alive for as long as a leftover process can print.
    let outer = format!(r#"set -o pipefail; ({setup}; exec "$@") | cat"#);
    let mut unshare = Command::new("unshare");
    unshare.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    reset_signals(&mut unshare);
    unshare.args(namespaces).args([&outer, "x", PROGRAM]).args(run.get_args());
    Some(unshare.output().unwrap().into())
}

/// An empty mount over the process's directory imitates `hidepid`, which would need a second user.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_process_that_proc_hides_is_terminated_with_its_children() {
    let script = "
        child() (echo started; sleep 30; echo survived >&3)
        parent() { child; true; }
        (parent & mount -t tmpfs none /proc/$!) | read _
    ";
    let Some(output) = run_in_namespaces("exec 3>&1", script).await else { return };

    assert_terminated(&output, "a hidden program");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_process_with_the_pid_of_an_inherited_child_is_terminated() {
    // Start times have a resolution of 10 ms.
    let script = "
        sleep 0.1
        kill $INHERITED
        while [ -e /proc/$INHERITED ]; do sleep 0.01; done
        echo $((INHERITED - 1)) > /proc/sys/kernel/ns_last_pid
        (sleep 30; echo survived) &
        [ $! = $INHERITED ] || echo the PID was not reused
    ";
    let setup = "sleep 600 & export INHERITED=$!";

    for (hide, program) in [("", "sh"), ("mount -t tmpfs none /proc/$!", "a hidden program")] {
        let script = format!("{script} {hide}");
        let Some(output) = run_in_namespaces(setup, &script).await else { return };

        assert_terminated(&output, program);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_hidden_inherited_child_is_not_terminated() {
    let setup = "sleep 600 > /dev/null & mount -t tmpfs none /proc/$!";
    let Some(output) = run_in_namespaces(setup, "true").await else { return };

    assert_succeeded(&output);
}

/// Returns a setup that starts `run` in a PID namespace without its own `/proc`, from a shell that
/// executes `caller`. The first process of that namespace reaps no orphans.
fn with_foreign_proc(caller: &str) -> String {
    // The inner PIDs must differ from the outer ones.
    format!(
        r#"echo 1000 > /proc/sys/kernel/ns_last_pid
        set -- unshare -pf timeout 600 bash -c 'for _ in {{1..9}}; do (:); done; {caller}' x "$@""#
    )
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn the_group_is_terminated_and_reaped_although_proc_belongs_to_another_namespace() {
    let setup = with_foreign_proc(r#"pid=$("$@"); [ $? = 75 ] && ! kill -0 $pid 2> /dev/null"#);

    for prelude in ["", "trap '' TERM;"] {
        let script = format!("{prelude} sleep 600 > /dev/null 2>&1 & echo $!");
        let Some(output) = run_in_namespaces(&setup, &script).await else { return };

        assert_eq!(output.code, DONE, "{}", output.stderr);
        assert_contains(&output.stderr, &["terminated the processes"]);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn a_process_of_unknown_state_can_handle_a_stop_signal() {
    let script = r#"
        trap 'sleep 0.05; echo tidied' TSTP
        read -r shell _ _ run _ < /proc/self/stat
        grep -qzx run-child /proc/$run/cmdline && read -r _ _ _ run _ < /proc/$run/stat
        mount -t tmpfs none /proc/$shell
        setsid sh -c "
            kill -TSTP $REDLOCK_RUN
            until grep -q '^State:.T' /proc/$run/status; do sleep 0.01; done
            echo suspended
            kill -CONT $REDLOCK_RUN" &
        until wait; do :; done
    "#;

    // Without a terminal, `run` suspends itself even if no shell could resume it.
    let hidden = r#"set -- setsid -w "$@""#.to_owned();
    for setup in [hidden, with_foreign_proc(r#"setsid -w "$@""#)] {
        let Some(output) = run_in_namespaces(&setup, script).await else { return };

        assert_eq!(output.stdout, "tidied\nsuspended\n", "{setup}: {}", output.stderr);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs real-time signals")]
async fn a_real_time_signal_ends_only_its_target() {
    if platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let script = "
        orphan=$(sleep 600 > /dev/null & echo $!)
        kill -40 $orphan
        while [ -e /proc/$orphan ]; do sleep 0.01; done
        kill -41 $$
    ";

    let output = run_job(&deployment.proxy, &[], &["sh", "-c", script]);

    assert_eq!(output.code, 128 + 41, "{}", output.stderr);
}
