//! Tests `redlockd run`: exit codes, signals, and that no process of the command survives once
//! another client can acquire the lock.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use redlockd::proto::AcquireRequest;
use redlockd_cli::platform;

use super::{CONFLICT, DONE, TEMPORARY, UNAVAILABLE, USAGE, assert_failed};
use crate::support::*;

/// Builds the command `redlockd run FLAGS orders/42 -- COMMAND` for these proxies.
pub fn run_command(proxies: &[&Proxy], flags: &[&str], command: &[&str]) -> Command {
    let servers: Vec<String> = proxies.iter().map(|proxy| proxy.url()).collect();
    let mut run = redlockd();
    reset_signals(&mut run)
        .arg("run")
        .args(flags)
        .args(["--server", &servers.join(","), "orders/42", "--"])
        .args(command)
        .stdin(Stdio::null());
    run
}

/// Runs `command` under the lock `orders/42`, and captures the output.
pub fn run_job(proxy: &Proxy, flags: &[&str], command: &[&str]) -> CommandOutput {
    run_command(&[proxy], flags, command).output().unwrap().into()
}

/// Starts `redlockd run` in the background and discards its output.
pub fn spawn_run(proxies: &[&Proxy], flags: &[&str], command: &[&str]) -> Process {
    Process::spawn(run_command(proxies, flags, command).stdout(Stdio::null()).stderr(Stdio::null()))
}

/// Waits until the file contains a complete line, and returns that line.
pub async fn wait_for_line(path: &Path) -> String {
    until("a line in a file", || async {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.split_once('\n').map(|(line, _)| line.to_owned())
    })
    .await
}

/// Returns whether the process exists and is not a zombie.
fn is_running(pid: &str) -> bool {
    platform::is_running(pid.parse().unwrap())
}

pub async fn wait_for_process_exit(pid: &str) {
    until("a process to end", || async { (!is_running(pid)).then_some(()) }).await;
}

/// Waits until every node stores the lock `orders/42`, and then deletes it.
pub async fn delete_lock(cluster: &Cluster) {
    for node in &cluster.nodes {
        until("the lock on the node", || async { node.pttl("orders/42") }).await;
    }

    // The proxy may notice the loss and remove the last copy first.
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["DEL", "lock:orders/42"])));
}

/// Shell script that ignores SIGTERM and starts a child that also does. Their PIDs are written to
/// `$1` and `$1.child`.
const IGNORES_SIGTERM_SCRIPT: &str = r#"trap "" TERM; sh -c 'trap "" TERM; echo $$ > "$1.child"; while :; do sleep 0.05; done' x "$1" & echo $$ > "$1"; while :; do sleep 0.05; done"#;

#[tokio::test]
async fn the_exit_code_is_that_of_the_command() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let plain = directory.path().join("plain");
    std::fs::write(&plain, "no program").unwrap();

    let cases: [(&[&str], i32); 6] = [
        (&["true"], 0),
        (&["sh", "-c", "exit 7"], 7),
        (&["sh", "-c", "kill -KILL $$"], 128 + 9),
        (&["sh", "-c", "kill -TERM $$"], 128 + 15),
        (&["no-such-program-anywhere"], 127),
        (&[plain.to_str().unwrap()], 126),
    ];
    for (command, code) in cases {
        let output = run_job(&proxy, &[], command);
        assert_eq!(output.code, code, "{command:?}: {}", output.stderr);
        assert_eq!(output.stdout, "");

        let has_started = !(126..128).contains(&code);
        assert_eq!(output.stderr.is_empty(), has_started, "{}", output.stderr);
    }

    // Each of them found the lock free: it was released.
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn invalid_arguments_exit_with_64_and_missing_proxy_with_69() {
    let deployment = Deployment::nodes(1).patient().start().await;

    let cases: [(&[&str], &[&str]); 5] = [
        (&["--ttl", "9ms"], &["ttl", "10ms"]),
        (&["--grace", "9s"], &["--grace 9s", "4.8s"]),
        (&["-n", "-w", "1s"], &["--wait"]),
        (&["--on-lost", "NONE"], &["NONE", "TERM"]),
        (&["--owner", "a;b"], &["INVALID_ARGUMENT", "owner", "a;b"]),
    ];
    for (flags, fragments) in cases {
        assert_failed(&run_job(&deployment.proxy, flags, &["true"]), USAGE, fragments);
    }

    assert_failed(&redlockd().args(["run", "orders/42"]).output().unwrap().into(), USAGE, &["CMD"]);

    let unreachable = format!("127.0.0.1:{}", free_port());
    let run_at = |server: &str| -> CommandOutput {
        redlockd().args(["run", "x", "--server", server, "--", "true"]).output().unwrap().into()
    };
    assert_failed(
        &run_at(&unreachable),
        UNAVAILABLE,
        &[&unreachable, "refused", "redlockd dev", "--server"],
    );
    assert_failed(&run_at("ftp://localhost"), USAGE, &["--server", "ftp://localhost", "http"]);

    // Any of the proxies will do.
    let both = format!("{unreachable},{}", deployment.proxy.url());
    assert_eq!(run_at(&both).code, DONE);
}

#[tokio::test]
async fn command_inherits_stdin_and_gets_the_lease_in_its_environment() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let script = r#"cat; echo "$REDLOCK_NAME $REDLOCK_FENCING_TOKEN $REDLOCK_LOCK_ID""#;

    let mut tokens = Vec::new();
    for _ in 0..2 {
        let mut command = run_command(&[&deployment.proxy], &[], &["sh", "-c", script]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(b"hello\n").unwrap();
        let output: CommandOutput = child.wait_with_output().unwrap().into();
        assert_eq!(output.code, DONE, "{}", output.stderr);

        let lines: Vec<&str> = output.stdout.lines().collect();
        let words: Vec<&str> = lines[1].split(' ').collect();
        assert_eq!(lines[0], "hello");
        assert_eq!(words[0], "orders/42");
        tokens.push(words[1].parse::<u64>().unwrap());

        let mut client = deployment.proxy.client().await;
        assert!(!is_held(&mut client, words[2]).await, "released when the command has ended");
    }

    assert!(tokens[0] > 0, "{tokens:?}");
    assert!(tokens[1] > tokens[0], "{tokens:?}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn command_inherits_the_setting_for_transparent_huge_pages() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let command = ["grep", "THP_enabled", "/proc/self/status"];
    let mut direct = Command::new(command[0]);
    direct.args(&command[1..]);

    let [expected, actual] = [direct, run_command(&[&deployment.proxy], &[], &command)]
        .map(|mut command| CommandOutput::from(command.output().unwrap()).stdout);

    assert_eq!(actual, expected);
}

#[tokio::test]
async fn held_lock_fails_or_waits_depending_on_the_flags() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let marker = directory.path().join("marker");
    let touch = ["touch", marker.to_str().unwrap()];

    let mut client = proxy.client().await;
    let held = granted(
        &mut client,
        AcquireRequest { ttl: seconds(240), owner: "ann".into(), ..request_for("orders/42") },
    )
    .await;

    for (flags, code) in
        [(&["-n"][..], CONFLICT), (&["--try", "-E", "9"], 9), (&["-w", "300ms", "-E", "0"], 0)]
    {
        let output = run_job(&proxy, flags, &touch);
        assert_eq!(output.code, code, "{}", output.stderr);
        assert_eq!(output.stdout, "", "{}", output.stderr);
        assert_contains(&output.stderr, &["orders/42", "ann"]);
    }
    assert!(!marker.exists(), "the command ran without the lock");

    let mut waiting = spawn_run(&[&proxy], &[], &touch);
    proxy.wait_for_metric("redlock_waiters", 1).await;
    assert!(!marker.exists());
    assert!(waiting.exit_status().is_none());

    release(&mut client, &held.lock_id).await;
    assert_eq!(waiting.wait_for_exit().await.code(), Some(DONE));
    assert!(marker.exists());
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn signal_while_waiting_leaves_no_waiter_or_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let held =
        granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for("orders/42") })
            .await;

    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        let mut waiting = spawn_run(&[&proxy], &[], &["true"]);
        proxy.wait_for_metric("redlock_waiters", 1).await;

        waiting.signal(signal);
        assert_eq!(waiting.wait_for_exit().await.code(), Some(128 + signal as i32));
        proxy.wait_for_metric("redlock_waiters", 0).await;
    }

    release(&mut client, &held.lock_id).await;
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn signals_are_forwarded_to_the_command() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();

    for name in ["INT", "TERM", "HUP", "QUIT", "USR1", "USR2"] {
        let ready = directory.path().join(name);
        let script = format!("trap 'exit 5' {name}; echo ready > $1; while :; do sleep 0.02; done");
        let mut process =
            spawn_run(&[&proxy], &[], &["sh", "-c", &script, "x", ready.to_str().unwrap()]);
        wait_for_line(&ready).await;

        process.signal(format!("SIG{name}").parse().unwrap());
        assert_eq!(process.wait_for_exit().await.code(), Some(5), "{name}");
    }

    let ready = directory.path().join("plain");
    let mut process = spawn_run(
        &[&proxy],
        &[],
        &["sh", "-c", "echo ready > $1; exec sleep 600", "x", ready.to_str().unwrap()],
    );
    wait_for_line(&ready).await;

    process.signal(Signal::SIGINT);
    assert_eq!(process.wait_for_exit().await.code(), Some(128 + 2));
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn lost_lease_terminates_the_command_and_its_descendants() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    let command = ["sh", "-c", IGNORES_SIGTERM_SCRIPT, "x", file.to_str().unwrap()];
    let flags = ["--ttl", "3s", "--grace", "300ms"];
    let process = run_command(&[&proxy], &flags, &command)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let pids =
        [wait_for_line(&file).await, wait_for_line(&directory.path().join("pid.child")).await];
    assert!(pids.iter().all(|pid| is_running(pid)));

    delete_lock(&cluster).await;
    let output: CommandOutput =
        tokio::task::spawn_blocking(|| process.wait_with_output().unwrap()).await.unwrap().into();

    assert_eq!(output.code, TEMPORARY, "{}", output.stderr);
    assert_contains(&output.stderr, &["orders/42", "lost"]);
    assert!(pids.iter().all(|pid| !is_running(pid)), "{pids:?}");
}

#[tokio::test]
async fn lost_lease_sends_the_on_lost_signal_first() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");

    let script =
        "trap 'echo asked >> $1.end; exit 0' USR1; echo ready > $1; while :; do sleep 0.02; done";
    let command = ["sh", "-c", script, "x", file.to_str().unwrap()];
    let mut process = spawn_run(
        &[&deployment.proxy],
        &["--max-hold", "8s", "--grace", "4s", "--on-lost", "usr1"],
        &command,
    );
    wait_for_line(&file).await;

    assert_eq!(process.wait_for_exit().await.code(), Some(TEMPORARY), "whatever its own code is");
    assert_eq!(wait_for_line(&directory.path().join("file.end")).await, "asked");
}

#[tokio::test]
async fn leftover_processes_are_terminated_before_the_release() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    let script = r#"sh -c 'trap "" TERM; echo $$ > "$1"; while :; do sleep 0.05; done' x "$1" & while [ ! -s "$1" ]; do sleep 0.01; done; exit 3"#;
    let flags = ["--max-hold", "4s", "--grace", "200ms"];
    let output = run_job(&proxy, &flags, &["sh", "-c", script, "x", file.to_str().unwrap()]);

    assert_failed(
        &output,
        3,
        &["terminated the processes that the command left running", "sh (process "],
    );
    assert!(!is_running(&wait_for_line(&file).await));
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn max_hold_and_no_renew_limit_the_run_time() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;

    for (flags, min_ms) in [
        (["--max-hold", "2s", "--grace", "100ms"], 1_000),
        (["--no-renew", "--ttl", "2s", "-n"], 500),
    ] {
        let started = Instant::now();
        let output = run_job(&proxy, &flags, &["sleep", "600"]);

        assert_eq!(output.code, TEMPORARY, "{}", output.stderr);
        assert!(
            started.elapsed() > Duration::from_millis(min_ms),
            "{flags:?}: {:?}",
            started.elapsed()
        );
        assert_contains(&output.stderr, &["orders/42", "lost", "max_hold"]);
        assert!(!output.stderr.contains("raise --ttl"), "{}", output.stderr);
        cluster.wait_for_no_keys().await;
    }
}

#[tokio::test]
async fn killing_run_kills_the_command() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    let script = "echo $$ > $1; exec sleep 600";
    let mut process =
        spawn_run(&[&deployment.proxy], &[], &["sh", "-c", script, "x", file.to_str().unwrap()]);
    let pid = wait_for_line(&file).await;
    assert!(is_running(&pid));

    process.kill();
    wait_for_process_exit(&pid).await;
}

/// `kill -9 %1` in a shell signals the whole process group of `run`.
#[tokio::test]
async fn killing_the_group_of_run_kills_the_command_and_its_children() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    let script = ["sh", "-c", "sleep 600 & echo $$ $! > $0; wait", file.to_str().unwrap()];
    let mut command = run_command(&[&deployment.proxy], &[], &script);
    let run = Process::spawn(command.process_group(0));
    let pids = wait_for_line(&file).await;

    killpg(Pid::from_raw(run.id().cast_signed()), Signal::SIGKILL).unwrap();

    for pid in pids.split(' ') {
        wait_for_process_exit(pid).await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn run_needs_no_shell_on_linux() {
    let without_shell = || {
        let script = r#"mount --bind /dev/null /bin/sh && exec "$@""#;
        let mut unshare = Command::new("unshare");
        unshare.args(["-rm", "sh", "-c", script, "x"]).env_remove("TEST_PORTABLE_PLATFORM");
        unshare
    };
    if !without_shell().arg("true").output().is_ok_and(|output| output.status.success()) {
        return println!("this machine does not allow a mount namespace");
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let run = run_command(&[&deployment.proxy], &[], &["echo", "ran"]);

    let output: CommandOutput =
        without_shell().arg(PROGRAM).args(run.get_args()).output().unwrap().into();

    super::assert_succeeded(&output);
    assert_eq!(output.stdout, "ran\n");
}

#[tokio::test]
async fn a_lease_that_an_outage_ends_recommends_a_longer_ttl() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let script = format!("kill -KILL {}; exec sleep 600", deployment.proxy.process.id());

    // The lease ends less than one TTL before the limit, which is not the cause.
    let flags = ["--ttl", "6s", "--max-hold", "9s"];
    let output = run_job(&deployment.proxy, &flags, &["sh", "-c", &script]);

    assert_failed(&output, TEMPORARY, &["the command was terminated", "raise --ttl"]);
}

#[tokio::test]
async fn a_lease_that_redis_refuses_to_renew_does_not_recommend_a_longer_ttl() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    cluster.nodes[0].cli(&["ACL", "SETUSER", "default", "-pexpire"]);

    let output = run_job(&proxy, &[], &["sleep", "600"]);

    assert_failed(&output, TEMPORARY, &["allow the refused command", "PEXPIRE"]);
    assert!(!output.stderr.contains("raise --ttl"), "{}", output.stderr);
}

#[tokio::test]
async fn a_nested_run_shares_the_lock_even_as_an_orphan() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let inner = format!(r#""$0" run -n --server {} orders/42 -- echo ran"#, deployment.proxy.url());
    let script = format!("{inner}; ({inner} &) | cat");

    let output = run_job(&deployment.proxy, &[], &["sh", "-c", &script, PROGRAM]);

    assert_eq!(output.code, DONE, "{}", output.stderr);
    assert_eq!(output.stdout, "ran\nran\n", "{}", output.stderr);
}

/// The TTL is the shortest that has the maximum kill margin of 500 ms. `make prove-run` checks the
/// same order of events with a margin of 40 ms.
#[tokio::test]
#[ignore = "slow"]
async fn the_command_of_a_paused_proxy_has_ended_when_the_lock_is_granted_again() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let command = ["sh", "-c", IGNORES_SIGTERM_SCRIPT, "x", file.to_str().unwrap()];
    let mut run = spawn_run(&[&proxy], &["--ttl", "25s"], &command);
    let parent = wait_for_line(&file).await;
    let child = wait_for_line(&file.with_extension("child")).await;
    assert!(is_running(&parent));
    assert!(is_running(&child));

    proxy.process.signal(Signal::SIGSTOP);
    let request = AcquireRequest { wait: seconds(60), ..request_for("orders/42") };
    granted(&mut other.client().await, request).await;

    assert!(!is_running(&parent), "the command outlived its lease");
    assert!(!is_running(&child), "the command's child outlived the lease");
    assert_eq!(run.wait_for_exit().await.code(), Some(TEMPORARY));
}

/// Returns the system uptime in seconds, with 10 ms resolution. Shell scripts can read the same
/// clock.
fn uptime() -> f64 {
    std::fs::read_to_string("/proc/uptime").unwrap().split(' ').next().unwrap().parse().unwrap()
}

/// Runs `future`, and also returns the longest time for which the machine delayed a timer meanwhile.
async fn with_longest_pause<T>(future: impl Future<Output = T>) -> (T, Duration) {
    const TICK: Duration = Duration::from_millis(2);
    let (done, is_done) = std::sync::mpsc::channel::<()>();
    let monitor = std::thread::spawn(move || {
        let mut longest = Duration::ZERO;
        let mut last = Instant::now();
        loop {
            let is_over =
                is_done.recv_timeout(TICK) != Err(std::sync::mpsc::RecvTimeoutError::Timeout);
            longest = longest
                .max(std::mem::replace(&mut last, Instant::now()).elapsed().saturating_sub(TICK));
            if is_over {
                return longest;
            }
        }
    });

    let output = future.await;
    drop(done);
    (output, monitor.join().unwrap())
}

/// `run` kills the command too late if the machine pauses for longer than the kill margin. The test
/// therefore repeats a failed trial up to twice, but only if it measured such a pause.
#[tokio::test]
#[ignore = "needs /proc and an idle machine; make prove-run runs it"]
async fn a_proxy_that_stops_terminates_the_command_before_the_lock_is_free() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;

    let directory = tempfile::tempdir().unwrap();
    let script = r#"trap "" TERM; while :; do cut -d' ' -f1 /proc/uptime >> "$1"; done"#;
    let trials: usize = std::env::var("TRIALS").ok().map_or(5, |trials| trials.parse().unwrap());
    // `run` sends SIGKILL 2% of the TTL before the lease expires.
    let margin = Duration::from_millis(40);

    let mut trial = 0;
    let mut repeats = 0;
    while trial < trials {
        let file = directory.path().join(format!("{trial}-{repeats}"));
        let command = ["sh", "-c", script, "x", file.to_str().unwrap()];
        let mut process = spawn_run(&[&proxy], &["--ttl", "2s", "--grace", "200ms"], &command);
        wait_for_line(&file).await;
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..1_500))).await;
        assert!(process.exit_status().is_none(), "the lease is renewed");

        proxy.process.signal(Signal::SIGSTOP);
        let mut client = other.client().await;
        let request = AcquireRequest { wait: seconds(60), ..request_for("orders/42") };
        let (next, pause) = with_longest_pause(granted(&mut client, request)).await;
        let text = std::fs::read_to_string(&file).unwrap();

        // The key's TTL shows when a node granted it. The attempt can have begun much earlier.
        let granted_at = cluster.nodes.iter().map(|node| {
            let left_ms: f64 = node.cli(&["PTTL", "lock:orders/42"]).trim().parse().unwrap();
            uptime() - 10.0 + left_ms / 1e3
        });
        let taken = granted_at.fold(0.0, f64::max);
        let last: f64 = text.lines().last().unwrap().parse().unwrap();

        assert_eq!(process.wait_for_exit().await.code(), Some(TEMPORARY));
        let wrote_later = std::fs::read_to_string(&file).unwrap() != text;
        if last < taken + 0.02 && !wrote_later {
            println!(
                "trial {trial}: the command ended {:.2} s before another client acquired the lock",
                taken - last
            );
            trial += 1;
            repeats = 0;
        } else {
            let report = format!(
                "trial {trial}: alive at {last}, taken at {taken}, wrote later: {wrote_later}, pause: {pause:?}"
            );
            assert!(pause >= margin && repeats < 2, "{report}");
            println!("{report}; repeating");
            repeats += 1;
        }

        proxy.process.signal(Signal::SIGCONT);
        release(&mut client, &next.lock_id).await;
        cluster.wait_for_no_keys().await;
    }
}

#[tokio::test]
async fn command_survives_proxy_failover() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let mut first = cluster.proxy().start().await;
    let second = cluster.proxy().start().await;

    let directory = tempfile::tempdir().unwrap();
    let [file, end] = ["ready", "end"].map(|name| directory.path().join(name));
    let script = r#"echo ready > "$1"; while [ ! -e "$2" ]; do sleep 0.02; done"#;
    let command = ["sh", "-c", script, "x", file.to_str().unwrap(), end.to_str().unwrap()];
    let mut process = spawn_run(&[&first, &second], &[], &command);
    wait_for_line(&file).await;

    first.process.kill();
    second.wait_for_metric("redlock_session_leases", 1).await;
    assert!(process.exit_status().is_none());

    std::fs::write(&end, "").unwrap();
    assert_eq!(process.wait_for_exit().await.code(), Some(DONE));
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn sighup_is_ignored_under_nohup() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    let run = run_command(
        &[&deployment.proxy],
        &[],
        &["sh", "-c", "echo $$ > $1; exec sleep 600", "x", file.to_str().unwrap()],
    );
    let mut nohup = Command::new("nohup");
    nohup
        .arg(run.get_program())
        .args(run.get_args())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut process = Process::spawn(&mut nohup);
    let pid = wait_for_line(&file).await;

    process.signal(Signal::SIGHUP);
    process.signal(Signal::SIGUSR1);
    assert_eq!(process.wait_for_exit().await.code(), Some(128 + Signal::SIGUSR1 as i32));
    assert!(kill(Pid::from_raw(pid.parse().unwrap()), None).is_err());
}

#[tokio::test]
async fn a_command_that_releases_its_own_lock_keeps_its_exit_code() {
    let deployment = Deployment::nodes(3).patient().start().await;

    let mut command = redlockd();
    command.args(["run", "job", "--ttl", "5m", "--", PROGRAM, "release"]);
    let output: CommandOutput =
        command.env("REDLOCKD_SERVER", deployment.proxy.url()).output().unwrap().into();

    assert_eq!(output.code, 0, "{}", output.stderr);
    assert_contains(&output.stderr, &["the lease had already ended"]);
}
