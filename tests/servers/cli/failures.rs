//! Tests the commands under adverse conditions: unwritable output, unavailable proxies, and child
//! processes that escape their process group.

use std::fs::{File, OpenOptions, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use redlockd::proto::AcquireRequest;

use super::run::{
    delete_lock, run_command, run_job, spawn_run, wait_for_line, wait_for_process_exit,
};
use super::{CONFLICT, DONE, TEMPORARY, USAGE};
use crate::support::*;

fn dev_full() -> File {
    OpenOptions::new().write(true).open("/dev/full").unwrap()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn unwritable_output_keeps_exit_codes_and_leaks_no_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let held =
        granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for("orders/42") })
            .await;

    let code = |args: &[&str]| {
        let mut command = redlockd();
        command.args(args).args(["--server", &proxy.url()]).stdout(dev_full()).stderr(dev_full());
        command.status().unwrap().code().unwrap()
    };

    assert_eq!(code(&["acquire", "orders/42"]), CONFLICT);
    assert_eq!(code(&["renew", &held.lock_id, "--ttl", "4m"]), DONE);
    assert_eq!(code(&["release", &held.lock_id]), DONE);
    assert_eq!(code(&["release", &held.lock_id]), CONFLICT);

    assert_eq!(code(&["get", "orders/42"]), 70, "nobody got the answer");
    assert_eq!(code(&["acquire", "orders/42"]), 70, "nobody got the lock id");
    cluster.wait_for_no_keys().await;

    let broken = run_command(&[&proxy], &["-n", "-E", "0"], &["true"])
        .stdout(dev_full())
        .stderr(dev_full())
        .status()
        .unwrap();
    assert_eq!(broken.code(), Some(DONE));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn proxy_starts_with_unwritable_output() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;

    let port = free_port().to_string();
    let mut command = redlockd();
    command.args([
        "serve",
        "--listen",
        &format!("127.0.0.1:{port}"),
        "--metrics-listen",
        "127.0.0.1:0",
    ]);
    command.args(["--nodes-urls", &cluster.urls().join(",")]);
    let mut process = Process::spawn(command.stdout(dev_full()).stderr(dev_full()));

    until("it to grant", || async {
        let server = format!("http://127.0.0.1:{port}");
        let output = redlockd()
            .args(["acquire", "-q", "orders/42", "--ttl", "50ms", "--server", &server])
            .output()
            .unwrap();
        output.status.success().then_some(())
    })
    .await;
    assert!(process.exit_status().is_none());
}

#[tokio::test]
async fn quiet_flag_suppresses_the_contention_message() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    granted(
        &mut client,
        AcquireRequest { ttl: seconds(240), owner: "ann".to_owned(), ..request_for("orders/42") },
    )
    .await;

    let reported = run_job(proxy, &["-n", "-E", "0"], &["true"]);
    assert_eq!(reported.code, DONE, "{}", reported.stderr);
    assert_eq!(reported.stderr, "redlockd: orders/42 is held by ann\n");

    let quiet = run_job(proxy, &["-n", "-q", "-E", "0"], &["true"]);
    assert_eq!(quiet.code, DONE, "{}", quiet.stderr);
    assert_eq!(quiet.stdout + &quiet.stderr, "");
}

#[tokio::test]
async fn run_with_wait_also_waits_for_the_proxy() {
    let mut deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &mut deployment.proxy;
    proxy.process.signal(Signal::SIGTERM);
    proxy.process.wait_for_exit().await;

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("runs");
    let mut job = spawn_run(
        &[proxy],
        &["-w", "1m"],
        &["sh", "-c", "echo once >> $1", "x", file.to_str().unwrap()],
    );
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    assert!(job.exit_status().is_none());

    proxy.restart().await;
    assert_eq!(job.wait_for_exit().await.code(), Some(DONE));
    assert_eq!(std::fs::read_to_string(file).unwrap(), "once\n");
}

/// `setsid`, `timeout` and daemons leave the process group, and a nested `run` creates its own. All
/// must still be terminated.
#[tokio::test]
async fn descendants_outside_the_process_group_are_terminated() {
    if redlockd_cli::platform::is_portable() {
        return println!("skipped: the portable path covers only the process group");
    }

    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let ignores_signals = r#"trap "" TERM HUP; echo $$ > "$0"; while :; do sleep 0.05; done"#;

    for (number, wrapper) in ["setsid --fork", "timeout 600"].into_iter().enumerate() {
        let file = directory.path().join(number.to_string());
        let script = format!(
            "{wrapper} sh -c '{ignores_signals}' \"$1\" & while [ ! -s \"$1\" ]; do sleep 0.01; done; exit 3"
        );
        let output = run_job(
            &proxy,
            &["--max-hold", "3s", "--grace", "100ms"],
            &["sh", "-c", &script, "x", file.to_str().unwrap()],
        );

        assert_eq!(output.code, 3, "{wrapper}: {}", output.stderr);
        wait_for_process_exit(&wait_for_line(&file).await).await;
        cluster.wait_for_no_keys().await;
    }

    let file = directory.path().join("inner");
    let server = proxy.url();
    let inner_run = [PROGRAM, "run", "--server", &server, "--ttl", "3s", "inner", "--"];
    let command = [&inner_run[..], &["sh", "-c", ignores_signals, file.to_str().unwrap()]].concat();
    let mut outer = spawn_run(&[&proxy], &["--ttl", "3s", "--grace", "300ms"], &command);
    let worker = wait_for_line(&file).await;

    delete_lock(&cluster).await;
    assert_eq!(outer.wait_for_exit().await.code(), Some(TEMPORARY));
    wait_for_process_exit(&worker).await;
}

/// The leftover process stops `redlockd run` when it receives SIGTERM, to simulate a busy machine.
#[tokio::test]
async fn leftover_processes_are_killed_although_run_wakes_up_late() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    // The script exits when its PID file is deleted, so that a failed test leaves no process.
    let leftover = r#"trap "kill -STOP $REDLOCK_RUN" TERM; echo $$ > "$0"; while [ -e "$0" ]; do sleep 0.05; done"#;
    let script =
        format!("sh -c '{leftover}' \"$1\" & while [ ! -s \"$1\" ]; do sleep 0.01; done; exit 3");
    let command = ["sh", "-c", &script, "x", file.to_str().unwrap()];

    let flags = ["--ttl", "1m", "--max-hold", "5s", "--grace", "1s"];
    let mut run = spawn_run(&[&deployment.proxy], &flags, &command);
    let pid = wait_for_line(&file).await;
    until("`run` to stop or exit", || async {
        process_state(run.id()).starts_with(['T', 'Z']).then_some(())
    })
    .await;

    // Keep `run` stopped for longer than the grace period plus its kill margin of 500 ms.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    run.signal(Signal::SIGCONT);

    assert_eq!(run.wait_for_exit().await.code(), Some(3));
    wait_for_process_exit(&pid).await;
}

/// Children that the process had before it exec'd `redlockd run` do not belong to the command, and
/// must survive.
#[tokio::test]
async fn inherited_child_processes_are_not_terminated() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    let script = r#"sleep 600 > /dev/null 2>&1 & echo $! > "$1"; shift; exec "$@""#;
    let mut command = Command::new("sh");
    command.args(["-c", script, "x"]).arg(&file).arg(PROGRAM);
    let output: CommandOutput = command
        .args(["run", "--server", &deployment.proxy.url(), "x", "--", "true"])
        .output()
        .unwrap()
        .into();
    let pid = wait_for_line(&file).await;

    assert_eq!(output.code, DONE, "{}", output.stderr);
    let child = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    kill(child, Signal::SIGTERM).expect("the child still runs");
}

/// PID 1 in a container inherits all orphans. Their zombies must not delay the release of the lock.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn run_as_pid_1_reaps_orphans() {
    // Unprivileged containers and some distributions forbid user namespaces.
    if !toolchains::probe("a user namespace", "unshare", &["-rpf", "--mount-proc", "true"]) {
        return;
    }

    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;

    let run = run_command(
        &[&proxy],
        // Waiting for zombies would take the whole grace period, which exceeds `TEST_TIMEOUT`.
        &["--ttl", "4m", "--grace", "100s"],
        &["sh", "-c", "for i in 1 2 3; do (sleep 0.1 &); done; sleep 0.5"],
    );
    let mut unshare = tokio::process::Command::new("unshare");
    unshare
        .args(["-rpf", "--mount-proc", "--kill-child"])
        .arg(run.get_program())
        .args(run.get_args());
    unshare.stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(TEST_TIMEOUT, unshare.output()).await;
    let output: CommandOutput = output.expect("`run` to exit with its command").unwrap().into();
    assert_eq!(output.code, DONE, "{}", output.stderr);
    cluster.wait_for_no_keys().await;
}

/// Simulates `sudo`: the command switches to another user, so `redlockd run` has no permission to
/// signal it.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn command_that_cannot_be_signalled_is_reported() {
    if !nix::unistd::getuid().is_root() {
        return println!("skipped: only root can switch users");
    }
    if !toolchains::has_program("setpriv") {
        return;
    }

    let deployment = Deployment::nodes(3).patient().start().await;

    let directory = tempfile::tempdir().unwrap();
    // A child process writes the file. Otherwise, another test's fork could inherit the open
    // descriptor, and executing the file would fail with `ETXTBSY`.
    let install = |name: &str, from: &str, mode: &str| {
        let file = directory.path().join(name);
        let status = Command::new("install").args(["-m", mode, from]).arg(&file).status().unwrap();
        assert!(status.success(), "cannot install {from}: {status}");
        file
    };
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    let program = install("redlockd", PROGRAM, "755");
    let other = install("other", "/usr/bin/setpriv", "4755");

    let mut command = Command::new(program);
    command.args([
        "run",
        "--server",
        &deployment.proxy.url(),
        "--ttl",
        "3s",
        "--max-hold",
        "3s",
        "report",
        "--",
    ]);
    command.arg(other).args(["--reuid=0", "--regid=0", "--clear-groups", "sleep", "5"]);
    command.uid(65_534).gid(65_534).current_dir("/").stdout(Stdio::null()).stderr(Stdio::piped());

    let output: CommandOutput = command.spawn().unwrap().wait_with_output().unwrap().into();
    assert_eq!(output.code, TEMPORARY, "{}", output.stderr);
    assert_contains(&output.stderr, &["report", "no permission to signal sleep (process ", "lost"]);
}

/// `redlockd run` starts without `CAP_KILL`, and its command switches to another user.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn signal_that_cannot_be_forwarded_is_reported() {
    if !nix::unistd::getuid().is_root() {
        return println!("skipped: only root can switch users");
    }
    if !toolchains::has_program("setpriv") {
        return;
    }

    let deployment = Deployment::nodes(1).patient().start().await;
    let stdout = tempfile::NamedTempFile::new().unwrap();
    let stderr = tempfile::NamedTempFile::new().unwrap();

    let run = run_command(
        &[&deployment.proxy],
        &["--ttl", "1m"],
        &["setpriv", "--reuid=65534", "sh", "-c", "echo started; read line"],
    );
    let mut command = Command::new("setpriv");
    reset_signals(&mut command)
        .args(["--bounding-set=-kill", "--inh-caps=-kill"])
        .arg(run.get_program())
        .args(run.get_args());
    command.stdin(Stdio::piped()).stdout(stdout.reopen().unwrap()).stderr(stderr.reopen().unwrap());

    let mut process = Process::spawn(&mut command);
    wait_for_line(stdout.path()).await;

    process.signal(Signal::SIGTERM);
    assert_contains(
        &wait_for_line(stderr.path()).await,
        &["orders/42", "cannot forward SIGTERM", "sh (process "],
    );

    drop(process.stdin());
    process.wait_for_exit().await;
}

#[test]
fn usage_errors_do_not_show_passwords() {
    for args in [
        &["serve", "redis://u:hush@r1"][..],
        &["get", "x", "y", "http://u:hush@p1"],
        &["get", "x", "--server", "http://u:hush@p1"],
    ] {
        let output: CommandOutput = redlockd().args(args).output().unwrap().into();
        assert_eq!(output.code, USAGE, "{}", output.stderr);
        assert!(!(output.stdout + &output.stderr).contains("hush"));
    }
}

#[tokio::test]
async fn options_are_accepted_as_people_type_them_and_endless_input_is_refused() {
    let deployment = Deployment::nodes(1).named_nodes().patient().start().await;
    let command = |args: &[&str]| {
        let zeros = std::fs::File::open("/dev/zero").unwrap();
        CommandOutput::from(redlockd().args(args).stdin(zeros).output().unwrap())
    };

    let url = deployment.proxy.url().to_uppercase();
    let planned = command(&["nodes", "--server", &url, "-o", "json", "set", "n1", "--dry-run"]);
    assert_contains(&planned.stdout, &[r#""state":"planned""#]);

    let listed = command(&["nodes", "--server", &url, "-o", "json"]);
    assert_contains(&listed.stdout, &[r#""name":"n1""#, r#""nodes":["n1"]"#]);

    let released = command(&["release", "-", "--server", &url]);
    assert_contains(&released.stderr, &["standard input has more than"]);

    let secure = url.replace("HTTP", "HTTPS");
    let read = command(&["get", "a", "--server", &secure, "--ca-file", "/dev/zero"]);
    assert_contains(&read.stderr, &["/dev/zero: the file is longer than"]);
}
