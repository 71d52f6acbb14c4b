//! Tests `redlockd run` under shell job control. A command that cannot get the terminal must not
//! hold its lock forever.

// The comparison needs `flock` and `/proc`.
#[cfg(target_os = "linux")]
mod like_flock;
#[cfg(target_os = "linux")]
mod session;

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::pty::openpty;
use nix::sys::signal::Signal;
use redlockd::proto::AcquireRequest;

use super::run::{run_command, wait_for_line};
use super::{DONE, TEMPORARY};
use crate::support::*;

/// Shell script that reads one line from the terminal and writes it to the file `$1`. It first
/// writes its PID to `$1.pid`.
const READER: &str = r#"echo $$ > "$1.pid"; read line && echo "$line" > "$1""#;

/// A bash process on its own pseudo-terminal that runs `READER` under a lock.
struct PtyShell {
    process: Process,
    keyboard: File,
    directory: tempfile::TempDir,
}

impl PtyShell {
    /// Starts bash with `script`, which receives the `redlockd run` command in `"$@"` and a
    /// directory for marker files in `$MARKERS`.
    fn start(proxy: &Proxy, flags: &[&str], script: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let read = directory.path().join("read");
        let run = run_command(&[proxy], flags, &["sh", "-c", READER, "x", read.to_str().unwrap()]);

        let mut shell = Command::new("bash");
        start_terminal_session(reset_signals(&mut shell))
            .args(["--norc", "-m", "-c", script, "shell"])
            .arg(run.get_program())
            .args(run.get_args());
        shell.env("MARKERS", directory.path());

        let terminal = openpty(None, None).unwrap();
        let [input, output, errors] = [(); 3].map(|()| terminal.slave.try_clone().unwrap());
        shell.stdin(input).stdout(output).stderr(errors);
        Self { process: Process::spawn(&mut shell), keyboard: terminal.master.into(), directory }
    }

    fn marker_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Types `keys` once the command is running in the foreground. Returns the command's PID.
    async fn type_in_command(&mut self, keys: &[u8]) -> u32 {
        let pid = wait_for_line(&self.marker_path("read.pid")).await.parse().unwrap();
        until("the command to wait for input", || async {
            let state = process_state(pid);
            (state.starts_with(['S', 'I']) && state.contains('+')).then_some(())
        })
        .await;

        self.keyboard.write_all(keys).unwrap();
        pid
    }

    async fn exit_code(&self, name: &str) -> i32 {
        wait_for_line(&self.marker_path(name)).await.parse().unwrap()
    }
}

/// Shell script that runs the job in the background, then moves it to the foreground once the file
/// `go` exists.
const BACKGROUND: &str = r#"
"$@" &
wait %1
echo $? > "$MARKERS/stopped"
while [ ! -e "$MARKERS/go" ]; do sleep 0.05; done
fg %1
echo $? > "$MARKERS/end""#;

fn touch(path: &Path) {
    std::fs::write(path, "").unwrap();
}

#[tokio::test]
async fn background_job_stops_on_read_and_resumes_in_the_foreground() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;

    let mut shell = PtyShell::start(&proxy, &["--ttl", "240s"], BACKGROUND);
    assert_eq!(
        shell.exit_code("stopped").await,
        128 + Signal::SIGTTIN as i32,
        "as a job of one group"
    );
    contended(&mut proxy.client().await, request_for("orders/42")).await;

    touch(&shell.marker_path("go"));
    shell.keyboard.write_all(b"hello\n").unwrap();
    assert_eq!(wait_for_line(&shell.marker_path("read")).await, "hello");
    assert_eq!(shell.exit_code("end").await, DONE);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn ctrl_c_ends_the_command_and_releases_the_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut shell =
        PtyShell::start(&proxy, &["--ttl", "240s"], r#"set +m; "$@"; echo $? > "$MARKERS/end""#);

    shell.type_in_command(b"\x03").await;

    shell.process.wait_for_exit().await;
    assert!(!shell.marker_path("end").exists(), "the script continued");
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn ctrl_z_suspends_the_command_until_fg() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let in_foreground = BACKGROUND.replace(" &\nwait %1", "");
    let mut shell = PtyShell::start(&deployment.proxy, &["--ttl", "240s"], &in_foreground);

    let pid = shell.type_in_command(b"\x1a").await;
    assert_eq!(shell.exit_code("stopped").await, 128 + Signal::SIGTSTP as i32);
    assert!(process_state(pid).starts_with('T'));
    contended(&mut deployment.proxy.client().await, request_for("orders/42")).await;

    touch(&shell.marker_path("go"));
    shell.type_in_command(b"hello\n").await;
    assert_eq!(wait_for_line(&shell.marker_path("read")).await, "hello");
    assert_eq!(shell.exit_code("end").await, DONE);
}

#[tokio::test]
async fn job_stopped_past_its_lease_never_resumes() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut shell = PtyShell::start(&deployment.proxy, &["--ttl", "2s"], BACKGROUND);
    shell.exit_code("stopped").await;

    let request =
        AcquireRequest { wait: seconds(60), ttl: seconds(240), ..request_for("orders/42") };
    granted(&mut deployment.proxy.client().await, request).await;

    touch(&shell.marker_path("go"));
    shell.keyboard.write_all(b"hello\n").unwrap();
    assert_eq!(shell.exit_code("end").await, TEMPORARY);
    assert!(!shell.marker_path("read").exists());
}

#[tokio::test]
async fn orphaned_command_that_needs_the_terminal_is_killed() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;

    // The job's parent shell exits before the job requests the lock.
    let script = r#"(("$@" < /dev/tty; echo $? > "$MARKERS/end") & ); while :; do sleep 1; done"#;
    let shell = PtyShell::start(&proxy, &["--ttl", "240s"], script);

    assert_eq!(shell.exit_code("end").await, 128 + Signal::SIGKILL as i32);
    cluster.wait_for_no_keys().await;
}

/// The command must get the terminal when it reads from it, even if its output is redirected.
#[tokio::test]
async fn foreground_command_reads_the_terminal_with_redirected_output() {
    let deployment = Deployment::nodes(3).patient().start().await;

    let script = r#""$@" > /dev/null; echo $? > "$MARKERS/end""#;
    let mut shell = PtyShell::start(&deployment.proxy, &["--ttl", "240s"], script);
    shell.keyboard.write_all(b"hello\n").unwrap();

    assert_eq!(wait_for_line(&shell.marker_path("read")).await, "hello");
    assert_eq!(shell.exit_code("end").await, DONE);
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn the_caller_gets_the_terminal_back_from_a_group_that_the_command_has_left_behind() {
    if redlockd_cli::platform::is_portable() {
        return;
    }
    let deployment = Deployment::nodes(1).patient().start().await;
    let run = format!("{PROGRAM} run --server {} --ttl 4m job --", deployment.proxy.url());
    let mut session = session::Session::start([("LOCK", run)]).await;
    session.write("job", "set -m; sh -c 'kill -9 $PPID; exec sleep 600'; true");
    session.write("script", "$LOCK sh job; read -r answer; echo got $answer");

    for step in ["type sh script", "see left running", "type yes", "see got yes"] {
        session.perform(step).await;
    }
}

#[tokio::test]
async fn a_long_wait_names_the_holder_on_a_terminal() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let hold =
        ["hold", "deploy", "--for", "1h", "-w", "1m", "--owner", "ann", "--reason", "freeze"];
    assert_eq!(run(&deployment.proxy, &hold).code, DONE);

    let line = wait_notice(&deployment.proxy).await;
    assert_contains(&line, &["waiting for deploy, which is held by ann until 20", ": freeze"]);
}

#[tokio::test]
async fn run_on_a_terminal_names_the_outage_that_it_waits_for() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(1).patient().start().await;

    cluster.nodes[0].kill();
    proxy.wait_for_voting(0).await;
    assert_contains(&wait_notice(&proxy).await, &["waiting for deploy: ", "no quorum"]);
}

/// Returns the first line that `redlockd run deploy` prints on a terminal.
async fn wait_notice(proxy: &Proxy) -> String {
    let terminal = openpty(None, None).unwrap();
    let _waiter = Process::spawn(
        redlockd()
            .args(["run", "deploy", "--server", &proxy.url(), "--", "true"])
            .stderr(terminal.slave),
    );

    let read_line =
        move || BufReader::new(File::from(terminal.master)).lines().next().unwrap().unwrap();
    tokio::time::timeout(TEST_TIMEOUT, tokio::task::spawn_blocking(read_line))
        .await
        .unwrap()
        .unwrap()
}
