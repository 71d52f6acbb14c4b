//! Tests `redlockd dev`, whose Redis servers must not outlive it.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redlockd_cli::platform::is_running;

use super::{DONE, UNAVAILABLE, USAGE, assert_failed, objects};
use crate::support::*;

/// A Redis server listed in the output of `redlockd dev`.
#[derive(Debug)]
struct DevServer {
    is_counter: bool,
    address: String,
    pid: u32,
}

impl DevServer {
    fn cli(&self, args: &[&str]) -> String {
        let (host, port) = self.address.split_once(':').unwrap();
        let output =
            redis_cli_command().args(["-h", host, "-p", port]).args(args).output().unwrap();
        assert!(output.status.success(), "{self:?} {args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

/// A running `redlockd dev` process with its own temporary directory.
struct DevProcess {
    process: Process,
    servers: Vec<DevServer>,
    url: String,
    temporary: tempfile::TempDir,
    // Keeps the stdout pipe open while the process runs.
    _lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

/// Builds a `redlockd dev` command that listens on free ports and uses `temporary` as `TMPDIR`.
fn dev(temporary: &Path) -> Command {
    let mut command = redlockd();
    command.arg("dev").env("TMPDIR", temporary).stdin(Stdio::null());
    command.args(["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"]);
    command
}

impl DevProcess {
    fn start(args: &[&str]) -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let mut process = Process::spawn(
            dev(temporary.path()).args(args).stdout(Stdio::piped()).stderr(Stdio::null()),
        );

        let mut lines = BufReader::new(process.stdout()).lines();
        let mut servers = Vec::new();
        let mut url = None;
        while url.is_none() {
            let line = lines.next().expect("the line with what to type next").unwrap();
            match line.split(' ').collect::<Vec<_>>()[..] {
                [role @ ("node" | "fence"), address, "pid", pid] => {
                    servers.push(DevServer {
                        is_counter: role == "fence",
                        address: address.to_owned(),
                        pid: pid.parse().unwrap(),
                    });
                }
                // The suggested command includes the proxy's address, because the port is not the
                // default.
                ["try:", "redlockd", .., address] => url = Some(address.to_owned()),
                _ => assert_contains(&line, &["listening"]),
            }
        }

        Self { process, servers, url: url.unwrap(), temporary, _lines: lines }
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        redlockd().args(args).args(["--server", &self.url, "-o", "json"]).output().unwrap().into()
    }

    fn nodes(&self) -> Vec<&DevServer> {
        self.servers.iter().filter(|server| !server.is_counter).collect()
    }

    /// Waits until all servers, helper processes and temporary files are gone.
    async fn wait_for_cleanup(&self) {
        until("the servers to be gone", || async {
            self.servers.iter().all(|server| !is_running(server.pid)).then_some(())
        })
        .await;
        wait_until_unused(self.temporary.path()).await;
    }
}

/// Waits until the directory is empty and no process has it on its command line.
async fn wait_until_unused(temporary: &Path) {
    until("the temporary directory to be gone", || async {
        std::fs::read_dir(temporary).unwrap().next().is_none().then_some(())
    })
    .await;
    until("the helpers to be gone", || async { (!is_on_a_command_line(temporary)).then_some(()) })
        .await;
}

#[tokio::test]
async fn dev_starts_redis_servers_and_a_proxy() {
    let dev = DevProcess::start(&[&["--nodes", "3"][..], &PATIENT[..]].concat());
    assert_eq!(
        dev.servers.iter().map(|server| server.is_counter).collect::<Vec<_>>(),
        [false, false, false, true]
    );

    let mut identities = BTreeSet::new();
    for server in &dev.servers {
        let info = server.cli(&["INFO", "server"]);
        let field = |name: &str| {
            info.lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap_or_default()
                .trim()
                .to_owned()
        };

        assert_eq!(field("process_id:"), server.pid.to_string(), "{info}");
        identities.insert(field("run_id:"));
        assert!(server.address.starts_with("127.0.0.1:"), "{server:?}");
        assert_contains(&server.cli(&["CONFIG", "GET", "maxmemory-policy"]), &["noeviction"]);
    }
    assert_eq!(identities.len(), 4);

    let is_up =
        |output: &CommandOutput| objects(output).iter().all(|server| server["state"] == "up");
    until("every server to be up", || async { is_up(&dev.run(&["nodes"])).then_some(()) }).await;

    let granted = dev.run(&["acquire", "orders/42", "--ttl", "2m"]);
    assert_eq!(granted.code, DONE, "{}", granted.stderr);
    let copies = || {
        dev.nodes()
            .iter()
            .filter(|node| node.cli(&["EXISTS", "lock:orders/42"]).trim() == "1")
            .count()
    };
    until("the lock on every node", || async { (copies() == 3).then_some(()) }).await;

    let lines = objects(&dev.run(&["nodes"]));
    let seen: Vec<&str> = lines.iter().map(|line| line["node"].as_str().unwrap()).collect();
    assert_eq!(seen, dev.servers.iter().map(|server| server.address.as_str()).collect::<Vec<_>>());
}

#[tokio::test]
async fn first_start_prints_a_summary_and_logs_nothing_unless_asked() {
    let log_until_ready = |args: &[&str]| {
        let temporary = tempfile::tempdir().unwrap();
        let log = tempfile::NamedTempFile::new().unwrap();
        // On a busy machine, the default timeouts would cause warnings.
        let args = [args, &["--nodes-timeout", "5s", "--fencing-timeout", "5s"]].concat();
        let mut process = Process::spawn(
            dev(temporary.path()).args(args).stdout(Stdio::piped()).stderr(log.reopen().unwrap()),
        );

        let mut lines = BufReader::new(process.stdout()).lines();
        lines
            .find(|line| line.as_ref().unwrap().starts_with("status page: http://"))
            .expect("the summary")
            .unwrap();
        std::fs::read_to_string(log.path()).unwrap()
    };

    assert_eq!(log_until_ready(&[]), "");

    let log = log_until_ready(&["--log-level", "info"]);
    assert_contains(&log, &["INFO", "node can vote"]);
    assert_eq!(log.contains("this build is unoptimized"), env!("BUILD_OPT_LEVEL") == "0", "{log}");
    assert!(!log.contains("WARN"), "{log}");
    assert!(!log.contains("ERROR"), "{log}");
}

#[test]
fn the_summary_reports_an_unoptimized_build() {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = dev(temporary.path());
    let mut process = Process::spawn(command.args(["--nodes", "1"]).stdout(Stdio::piped()));

    let mut lines = BufReader::new(process.stdout()).lines().map(Result::unwrap);
    lines.find(|line| line.starts_with("status page: ")).expect("the summary");

    process.signal(Signal::SIGTERM);
    let has_notice = lines.any(|line| line.contains("this build is unoptimized"));
    assert_eq!(has_notice, env!("BUILD_OPT_LEVEL") == "0");
}

#[tokio::test]
async fn list_nodes_reports_an_unoptimized_build() {
    let deployment = Deployment::nodes(1).patient().start().await;
    assert_eq!(deployment.proxy.nodes().await.unoptimized_build, env!("BUILD_OPT_LEVEL") == "0");
}

#[tokio::test]
async fn three_nodes_and_a_counter_server_are_the_default_and_a_node_may_die() {
    let mut dev = DevProcess::start(&PATIENT);
    assert_eq!((dev.nodes().len(), dev.servers.len()), (3, 4));
    let first = dev.run(&["acquire", "orders/42", "--ttl", "2m", "--wait", "1m"]);
    assert_eq!(first.code, DONE, "{}", first.stderr);

    let victim = dev.nodes()[2].pid;
    kill(Pid::from_raw(i32::try_from(victim).unwrap()), Signal::SIGKILL).unwrap();
    until("the dead server to be noticed", || async {
        let state = &objects(&dev.run(&["nodes"]))[2]["state"];
        (state == "down").then_some(())
    })
    .await;
    until("its last thread to exit", || async { (!is_running(victim)).then_some(()) }).await;

    let second = dev.run(&["acquire", "orders/43", "--wait", "1m"]);
    assert_eq!(second.code, DONE, "{}", second.stderr);
    assert!(
        objects(&second)[0]["fencing_token"].as_u64()
            > objects(&first)[0]["fencing_token"].as_u64()
    );

    assert_eq!(dev.process.exit_status(), None, "it survives the death of a server");
    assert_eq!(objects(&dev.run(&["nodes"]))[2]["state"], "down", "it is not started again");
}

#[tokio::test]
async fn sigkill_leaves_no_servers_or_files() {
    let mut dev = DevProcess::start(&["--nodes", "3"]);
    assert!(dev.servers.iter().all(|server| is_running(server.pid)));
    assert!(std::fs::read_dir(dev.temporary.path()).unwrap().next().is_some());

    dev.process.kill();
    dev.wait_for_cleanup().await;
}

#[tokio::test]
async fn graceful_shutdown_leaves_no_servers_or_files() {
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let mut dev = DevProcess::start(&["--nodes", "1"]);

        dev.process.signal(signal);
        assert_eq!(dev.process.wait_for_exit().await.code(), Some(DONE));
        assert!(
            dev.servers.iter().all(|server| !is_running(server.pid)),
            "the servers end before it does"
        );
        dev.wait_for_cleanup().await;
    }
}

#[tokio::test]
async fn failed_start_leaves_no_servers_or_files() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let temporary = tempfile::tempdir().unwrap();

    let mut command = redlockd();
    command.args(["dev", "--nodes", "1", "--listen", &address, "--metrics-listen", "127.0.0.1:0"]);
    let output: CommandOutput = command.env("TMPDIR", temporary.path()).output().unwrap().into();

    assert_eq!(output.code, UNAVAILABLE, "{}", output.stderr);
    assert_contains(&output.stderr, &[&address, "--listen", "in use"]);

    let pids = output.stdout.lines().filter_map(|line| line.rsplit_once(" pid ")?.1.parse().ok());
    let pids: Vec<u32> = pids.collect();
    assert_eq!(pids.len(), 2, "{}", output.stdout);
    assert!(!pids.into_iter().any(is_running));
    wait_until_unused(temporary.path()).await;
}

#[tokio::test]
async fn missing_redis_binary_error_explains_how_to_install_it() {
    let temporary = tempfile::tempdir().unwrap();
    let output: CommandOutput =
        dev(temporary.path()).env("PATH", temporary.path()).output().unwrap().into();
    assert_failed(
        &output,
        UNAVAILABLE,
        &[
            "redis-server",
            "valkey-server",
            "PATH",
            "apt-get install redis-server",
            "--redis-server",
        ],
    );
    assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);

    let missing: CommandOutput = dev(temporary.path())
        .args(["--redis-server", "/nonexistent/server"])
        .output()
        .unwrap()
        .into();
    assert_failed(&missing, UNAVAILABLE, &["--redis-server", "/nonexistent/server"]);

    // A program that is not a Redis server fails promptly, and the error names it.
    let other: CommandOutput =
        dev(temporary.path()).args(["--redis-server", "false"]).output().unwrap().into();
    assert_failed(&other, UNAVAILABLE, &["false", "failed to start"]);
    wait_until_unused(temporary.path()).await;
}

/// Creates `directory/valkey-server`, which starts the installed server with further `options`.
fn install_as_valkey(directory: &Path, options: &str) -> PathBuf {
    install_script(directory, &format!("exec {} \"$@\" {options}", redis_server_program()))
}

/// Creates `directory/valkey-server` as a shell script with the given `commands`.
fn install_script(directory: &Path, commands: &str) -> PathBuf {
    let program = directory.join("valkey-server");
    let path = std::env::var("PATH").unwrap();
    let script = format!("#!/bin/sh\nPATH='{path}'\n{commands}\n");

    // A child of another test could inherit an open file, which could then not be executed.
    let mut writer = Command::new("sh");
    writer.args(["-c", r#"printf %s "$0" > "$1" && chmod +x "$1""#, &script]).arg(&program);
    assert!(writer.status().unwrap().success());
    program
}

#[test]
fn valkey_is_used_if_redis_is_not_installed() {
    let temporary = tempfile::tempdir().unwrap();
    install_as_valkey(temporary.path(), "");
    std::os::unix::fs::symlink("/bin/sh", temporary.path().join("sh")).unwrap();

    let mut command = dev(temporary.path());
    command.args(["--nodes", "1"]).env("PATH", temporary.path());
    let mut process = Process::spawn(command.stdout(Stdio::piped()));

    let mut lines = BufReader::new(process.stdout()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("listening on")));
}

#[test]
fn a_failed_server_is_quoted() {
    let temporary = tempfile::tempdir().unwrap();
    let program = install_as_valkey(temporary.path(), "--maxmemory plenty");

    let output = dev(temporary.path()).arg("--redis-server").arg(program).output().unwrap();
    assert_failed(&output.into(), UNAVAILABLE, &["failed to start", "stderr: ", "plenty"]);
}

#[test]
fn cluster_members_get_the_options_of_their_version() {
    let error_of = |banner: &str| {
        let temporary = tempfile::tempdir().unwrap();
        let commands =
            format!(r#"if [ "$1" = --version ]; then echo '{banner}'; else echo "$*" >&2; fi"#);
        let program = install_script(temporary.path(), &commands);

        let mut command = dev(temporary.path());
        command.args(["--cluster", "--redis-server"]).arg(program);
        CommandOutput::from(command.output().unwrap()).stderr
    };

    for (banner, is_protected) in [
        ("Redis server v=8.8.0", false),
        ("Redis server v=8.12.0", true),
        ("Redis server v=9.0.1", true),
        ("Valkey server v=9.1.0", false),
    ] {
        let error = error_of(banner);
        assert_contains(&error, &["--bind 127.0.0.1 ", "--cluster-enabled yes"]);
        assert_eq!(error.contains("--cluster-bus-port-protected-mode no"), is_protected, "{error}");
    }
    assert_contains(&error_of("Redis server v=6.2.6"), &["6.2", "7.0", "--redis-server"]);
}

#[tokio::test]
async fn a_server_that_cannot_grant_locks_is_explained() {
    let temporary = tempfile::tempdir().unwrap();
    let without_lock_keys = "--user default on nopass +@all resetkeys '~redlockd:*'";
    let program = install_as_valkey(temporary.path(), without_lock_keys);
    let log = tempfile::NamedTempFile::new().unwrap();

    let mut command = dev(temporary.path());
    command.args(["--nodes", "1", "--redis-server"]).arg(program);
    let _process = Process::spawn(command.stdout(Stdio::null()).stderr(log.reopen().unwrap()));

    let explanation = until("the explanation", || async {
        std::fs::read_to_string(log.path()).ok().filter(|log| log.contains("--redis-server"))
    })
    .await;
    assert_contains(&explanation, &["cannot grant locks", "ACL"]);
}

#[test]
fn a_wrong_flag_starts_nothing() {
    let temporary = tempfile::tempdir().unwrap();
    let cases: [(&[&str], &[&str]); 4] = [
        (&["--nodes", "0"], &["--nodes", "0"]),
        (&["--nodes", "10"], &["--nodes", "10"]),
        (&["--nodes-urls", "redis://r1"], &["--nodes-urls"]),
        (&["--threads", "many"], &["threads", "many", "1 to 64"]),
    ];

    for (args, fragments) in cases {
        let output: CommandOutput = dev(temporary.path()).args(args).output().unwrap().into();
        assert_failed(&output, USAGE, fragments);
    }

    assert!(std::fs::read_dir(temporary.path()).unwrap().next().is_none());
}
