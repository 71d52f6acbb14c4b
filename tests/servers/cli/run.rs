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

pub fn ran(proxy: &Proxy, flags: &[&str], command: &[&str]) -> CommandOutput {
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

/// Shell script that ignores SIGTERM and starts a child that also does. Their PIDs are written to
/// `$1` and `$1.child`.
const IGNORES_SIGTERM_SCRIPT: &str = r#"trap "" TERM; sh -c 'trap "" TERM; echo $$ > "$1.child"; while :; do sleep 0.05; done' x "$1" & echo $$ > "$1"; while :; do sleep 0.05; done"#;

#[tokio::test]
async fn the_exit_code_is_that_of_the_command() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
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
        let ran = ran(&proxy, &[], command);
        assert_eq!(ran.code, code, "{command:?}: {}", ran.stderr);
        assert_eq!(
            (ran.stdout.as_str(), ran.stderr.is_empty()),
            ("", !(126..128).contains(&code)),
            "{}",
            ran.stderr
        );
    }
    // Each of them found the lock free: it was released.
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn invalid_arguments_exit_with_64_and_missing_proxy_with_69() {
    let cluster = Cluster::start(1);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let cases: [(&[&str], &[&str]); 5] = [
        (&["--ttl", "9ms"], &["ttl", "10ms"]),
        (&["--grace", "9s"], &["--grace 9s", "4s 800ms"]),
        (&["-n", "-w", "1s"], &["--wait"]),
        (&["--on-lost", "NONE"], &["NONE", "TERM"]),
        (&["--owner", "a;b"], &["INVALID_ARGUMENT", "owner", "a;b"]),
    ];
    for (flags, facts) in cases {
        assert_failed(&ran(&proxy, flags, &["true"]), USAGE, facts);
    }
    assert_failed(&redlockd().args(["run", "orders/42"]).output().unwrap().into(), USAGE, &["CMD"]);
    let nobody = format!("127.0.0.1:{}", free_port());
    let away = |server: &str| -> CommandOutput {
        redlockd().args(["run", "x", "--server", server, "--", "true"]).output().unwrap().into()
    };
    assert_failed(&away(&nobody), UNAVAILABLE, &[&nobody, "refused", "redlockd dev", "--server"]);
    assert_failed(&away("ftp://localhost"), USAGE, &["--server", "ftp://localhost", "http"]);
    // Any of the proxies will do.
    let both = format!("{nobody},{}", proxy.url());
    assert_eq!(away(&both).code, DONE);
}

#[tokio::test]
async fn command_inherits_stdin_and_gets_the_lease_in_its_environment() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let script = r#"cat; echo "$REDLOCK_NAME $REDLOCK_FENCING_TOKEN $REDLOCK_LOCK_ID""#;
    let mut tokens = Vec::new();
    for _ in 0..2 {
        let mut command = run_command(&[&proxy], &[], &["sh", "-c", script]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(b"hello\n").unwrap();
        let ran: CommandOutput = child.wait_with_output().unwrap().into();
        assert_eq!(ran.code, DONE, "{}", ran.stderr);
        let lines: Vec<&str> = ran.stdout.lines().collect();
        let words: Vec<&str> = lines[1].split(' ').collect();
        assert_eq!((lines[0], words[0]), ("hello", "orders/42"));
        tokens.push(words[1].parse::<u64>().unwrap());
        let mut client = proxy.client().await;
        assert!(!is_held(&mut client, words[2]).await, "released when the command has ended");
    }
    assert!(tokens[0] > 0 && tokens[1] > tokens[0], "{tokens:?}");
}

#[tokio::test]
async fn held_lock_fails_or_waits_depending_on_the_flags() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let sign = directory.path().join("sign");
    let touch = ["touch", sign.to_str().unwrap()];
    let mut client = proxy.client().await;
    let held = granted(
        &mut client,
        AcquireRequest { ttl: seconds(240), owner: "ann".into(), ..request_for("orders/42") },
    )
    .await;
    for (flags, code) in
        [(&["-n"][..], CONFLICT), (&["--try", "-E", "9"], 9), (&["-w", "300ms", "-E", "0"], 0)]
    {
        let ran = ran(&proxy, flags, &touch);
        assert_eq!((ran.code, ran.stdout.as_str()), (code, ""), "{}", ran.stderr);
        assert_contains(&ran.stderr, &["orders/42", "ann"]);
    }
    assert!(!sign.exists(), "the command ran without the lock");

    let mut waiting = spawn_run(&[&proxy], &[], &touch);
    until("the waiter", || async { (proxy.metric("redlock_waiters").await == 1.0).then_some(()) })
        .await;
    assert!(!sign.exists() && waiting.exit_status().is_none());
    release(&mut client, &held.lock_id).await;
    assert_eq!(waiting.wait_for_exit().await.code(), Some(DONE));
    assert!(sign.exists());
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn signal_while_waiting_leaves_no_waiter_or_lock() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let held =
        granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for("orders/42") })
            .await;
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        let mut waiting = spawn_run(&[&proxy], &[], &["true"]);
        until("the waiter", || async {
            (proxy.metric("redlock_waiters").await == 1.0).then_some(())
        })
        .await;
        waiting.signal(signal);
        assert_eq!(waiting.wait_for_exit().await.code(), Some(128 + signal as i32));
        until("no waiter", || async {
            (proxy.metric("redlock_waiters").await == 0.0).then_some(())
        })
        .await;
    }
    release(&mut client, &held.lock_id).await;
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn signals_are_forwarded_to_the_command() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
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
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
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
    cluster.nodes.iter().for_each(|node| assert_eq!(node.cli(&["DEL", "lock:orders/42"]), "1"));
    let ran: CommandOutput =
        tokio::task::spawn_blocking(|| process.wait_with_output().unwrap()).await.unwrap().into();
    assert_eq!(ran.code, TEMPORARY, "{}", ran.stderr);
    assert_contains(&ran.stderr, &["orders/42", "lost"]);
    assert!(pids.iter().all(|pid| !is_running(pid)), "{pids:?}");
}

#[tokio::test]
async fn lost_lease_sends_the_on_lost_signal_first() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    let script =
        "trap 'echo asked >> $1.end; exit 0' USR1; echo ready > $1; while :; do sleep 0.02; done";
    let command = ["sh", "-c", script, "x", file.to_str().unwrap()];
    let mut process =
        spawn_run(&[&proxy], &["--max-hold", "8s", "--grace", "4s", "--on-lost", "usr1"], &command);
    wait_for_line(&file).await;
    assert_eq!(process.wait_for_exit().await.code(), Some(TEMPORARY), "whatever its own code is");
    assert_eq!(wait_for_line(&directory.path().join("file.end")).await, "asked");
}

#[tokio::test]
async fn leftover_processes_are_terminated_before_the_release() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let script = r#"sh -c 'trap "" TERM; echo $$ > "$1"; while :; do sleep 0.05; done' x "$1" & while [ ! -s "$1" ]; do sleep 0.01; done; exit 3"#;
    let ran =
        ran(&proxy, &["--grace", "200ms"], &["sh", "-c", script, "x", file.to_str().unwrap()]);
    assert_failed(
        &ran,
        3,
        &["terminated the processes that the command left running", "sh (process "],
    );
    assert!(!is_running(&wait_for_line(&file).await));
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn max_hold_and_no_renew_limit_the_run_time() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    for (flags, least_ms) in [
        (["--max-hold", "2s", "--grace", "100ms"], 1_000),
        (["--no-renew", "--ttl", "2s", "-n"], 500),
    ] {
        let started = Instant::now();
        let ran = ran(&proxy, &flags, &["sleep", "600"]);
        assert_eq!(ran.code, TEMPORARY, "{}", ran.stderr);
        assert!(
            started.elapsed() > Duration::from_millis(least_ms),
            "{flags:?}: {:?}",
            started.elapsed()
        );
        assert_contains(&ran.stderr, &["orders/42", "lost", "max_hold"]);
        cluster.wait_for_no_keys().await;
    }
}

#[tokio::test]
async fn killing_run_kills_the_command() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let script = "echo $$ > $1; exec sleep 600";
    let mut process = spawn_run(&[&proxy], &[], &["sh", "-c", script, "x", file.to_str().unwrap()]);
    let pid = wait_for_line(&file).await;
    assert!(is_running(&pid));
    process.kill();
    wait_for_process_exit(&pid).await;
}

/// `kill -9 %1` in a shell signals the whole process group of `run`.
#[tokio::test]
async fn killing_the_group_of_run_kills_the_command_on_the_portable_path() {
    let cluster = Cluster::start(1);
    let proxy = Proxy::start(&cluster, &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");

    let script = ["sh", "-c", "sleep 600 & echo $$ $! > $0; wait", file.to_str().unwrap()];
    let mut command = run_command(&[&proxy], &[], &script);
    let run = Process::spawn(command.env("TEST_PORTABLE_PLATFORM", "1").process_group(0));
    let pids = wait_for_line(&file).await;

    killpg(Pid::from_raw(run.id().cast_signed()), Signal::SIGKILL).unwrap();

    for pid in pids.split(' ') {
        wait_for_process_exit(pid).await;
    }
}

#[tokio::test]
async fn a_nested_run_shares_the_lock_even_as_an_orphan() {
    let cluster = Cluster::start(1);
    let proxy = Proxy::start(&cluster, &[]).await;
    let inner = format!(r#""$0" run -n --server {} orders/42 -- echo ran"#, proxy.url());
    let script = format!("{inner}; ({inner} &) | cat");

    let ran = ran(&proxy, &[], &["sh", "-c", &script, env!("CARGO_BIN_EXE_redlockd")]);

    assert_eq!((ran.code, ran.stdout.as_str()), (DONE, "ran\nran\n"), "{}", ran.stderr);
}

/// The TTL is the shortest that has the maximum kill margin of 500 ms. `make prove-run` checks the
/// same order of events with a margin of 40 ms.
#[tokio::test]
#[ignore = "slow"]
async fn the_command_of_a_paused_proxy_has_ended_when_the_lock_is_granted_again() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let other = Proxy::start_all_voting(&cluster, &[]).await;

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let command = ["sh", "-c", IGNORES_SIGTERM_SCRIPT, "x", file.to_str().unwrap()];
    let mut run = spawn_run(&[&proxy], &["--ttl", "25s"], &command);
    let parent = wait_for_line(&file).await;
    let child = wait_for_line(&file.with_extension("child")).await;
    assert!(is_running(&parent) && is_running(&child));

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
        let (mut longest, mut last) = (Duration::ZERO, Instant::now());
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
    let cluster = Cluster::start(3);
    let (proxy, other) = (
        Proxy::start_all_voting(&cluster, &[]).await,
        Proxy::start_all_voting(&cluster, &[]).await,
    );
    let directory = tempfile::tempdir().unwrap();
    let script = r#"trap "" TERM; while :; do cut -d' ' -f1 /proc/uptime >> "$1"; done"#;
    let trials: usize = std::env::var("TRIALS").ok().map_or(5, |trials| trials.parse().unwrap());
    // `run` sends SIGKILL 2% of the TTL before the lease expires.
    let margin = Duration::from_millis(40);
    let (mut trial, mut repeats) = (0, 0);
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
            (trial, repeats) = (trial + 1, 0);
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
    let cluster = Cluster::start(3);
    let (mut first, second) = (
        Proxy::start_all_voting(&cluster, &[]).await,
        Proxy::start_all_voting(&cluster, &[]).await,
    );
    let directory = tempfile::tempdir().unwrap();
    let [file, end] = ["ready", "end"].map(|name| directory.path().join(name));
    let script = r#"echo ready > "$1"; while [ ! -e "$2" ]; do sleep 0.02; done"#;
    let command = ["sh", "-c", script, "x", file.to_str().unwrap(), end.to_str().unwrap()];
    let mut process = spawn_run(&[&first, &second], &[], &command);
    wait_for_line(&file).await;
    first.process.kill();
    until("the lease at the other proxy", || async {
        (second.metric("redlock_session_leases").await == 1.0).then_some(())
    })
    .await;
    assert!(process.exit_status().is_none());
    std::fs::write(&end, "").unwrap();
    assert_eq!(process.wait_for_exit().await.code(), Some(DONE));
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn sighup_is_ignored_under_nohup() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let run = run_command(
        &[&proxy],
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
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(&cluster, &[]).await;
    let mut command = redlockd();
    command.args(["run", "job", "--ttl", "5m", "--", env!("CARGO_BIN_EXE_redlockd"), "release"]);
    let ran: CommandOutput = command.env("REDLOCKD_SERVER", proxy.url()).output().unwrap().into();
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    assert_contains(&ran.stderr, &["the lease had already ended"]);
}
