//! Tests of `redlockd-bench load` against servers that it does not start, and their fixtures.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::FromRedisValue;
use redlockd::dev::child_process::ChildGuard;
use redlockd::dev::{self, Cluster, Server};
use tempfile::TempDir;

use crate::results::BenchResults;
use crate::{CommandOutcome, LONG_TIMEOUT_ARGS, bench, redlockd};

#[path = "../../../tests/support/certificates.rs"]
#[expect(dead_code, reason = "only the proxy's tests use every method")]
mod certificates;
mod cleanup;
mod connections;
mod outages;
#[allow(dead_code)]
#[path = "../../../tests/support/ports.rs"]
mod ports;
mod setup_mistakes;
mod stand_in;
mod verdicts;

/// The flags of a light run that ends by itself.
const SHORT: &str = "--clients 2 --hold 20ms --window 1s --rounds 1";

/// The flags of a run that only the test ends.
const ENDLESS: &str = "--duration 1h --at-most 3h";

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(120), "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn send_signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid as i32), signal).unwrap();
}

fn start_nodes(count: u8) -> Cluster {
    dev::start(count, false, None).unwrap()
}

fn urls(nodes: &[Server]) -> String {
    nodes.iter().map(Server::url).collect::<Vec<_>>().join(",")
}

fn query<T: FromRedisValue>(server: &Server, command: &str) -> T {
    let mut connection = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let words: Vec<&str> = command.split(' ').collect();
    redis::Cmd::new().arg(words).query(&mut connection).unwrap()
}

/// Runs a `redlockd` command, which must succeed.
fn cli(arguments: &str) {
    let output = Command::new(redlockd()).args(arguments.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn bootstrap(urls: &str, flags: &str) {
    cli(&format!("bootstrap --nodes-urls {urls} --nodes-timeout 20s --wait 2m {flags}"));
}

/// A running `redlockd serve`.
struct Proxy {
    process: ChildGuard,
    address: String,
    metrics: Metrics,
}

impl Proxy {
    fn start(urls: &str, flags: &str) -> Self {
        Self::start_at(&format!("127.0.0.1:{}", ports::free_port()), urls, flags)
    }

    fn start_at(address: &str, urls: &str, flags: &str) -> Self {
        let metrics_address = format!("127.0.0.1:{}", ports::free_port());
        let mut command = Command::new(redlockd());
        command.args(["serve", "--listen", address, "--metrics-listen", &metrics_address]);
        command.args(["--nodes-urls", urls, "--nodes-timeout", "20s", "--log-level", "error"]);
        command.args(flags.split_whitespace()).stdout(Stdio::piped());

        let mut process = ChildGuard::spawn_server(&mut command).unwrap();
        let first_line = BufReader::new(process.stdout.as_mut().unwrap()).lines().next();
        assert!(first_line.is_some(), "the proxy did not start");

        let proxy =
            Self { process, address: address.to_owned(), metrics: Metrics(metrics_address) };
        wait_until("the proxy", || proxy.metrics.get("/readyz").contains(" 200 OK"));
        proxy
    }
}

/// The address of a proxy's metrics.
struct Metrics(String);

impl Metrics {
    fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.0).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    fn grants(&self) -> u64 {
        let metrics = self.get("/metrics");
        let series = "redlock_attempts_total{outcome=\"granted\"} ";
        metrics.lines().find_map(|line| line.strip_prefix(series)?.parse().ok()).unwrap_or(0)
    }

    fn wait_for_more_grants(&self, count: u64) {
        let wanted = self.grants() + count;
        wait_until("grants", || self.grants() >= wanted);
    }
}

/// A running `redlockd-bench load` without a warm-up.
struct Load {
    process: ChildGuard,
    folder: TempDir,
}

impl Load {
    fn start(flags: &str) -> Self {
        Self::start_with(Command::new(bench()), flags)
    }

    /// Starts the run with `command`, which must execute the load generator in its own process.
    fn start_with(mut command: Command, flags: &str) -> Self {
        let (flags, serve_flags) = flags.split_once(" -- ").unwrap_or((flags, ""));
        let folder = tempfile::tempdir().unwrap();

        command.args(["load", "--yes-load", "127.0.0.1,localhost", "--warm-up", "0s"]);
        command.arg("--redlockd").arg(redlockd());
        command.arg("--json").arg(folder.path().join("json"));
        command.args(flags.split_whitespace());
        command.args(LONG_TIMEOUT_ARGS).args(serve_flags.split_whitespace());
        command.stdout(File::create(folder.path().join("out")).unwrap());
        command.stderr(File::create(folder.path().join("err")).unwrap());
        Self { process: ChildGuard::spawn(&mut command).unwrap(), folder }
    }

    /// Waits for the end of the run, and checks the width of its report.
    fn finish(mut self) -> CommandOutcome {
        wait_until("the end of the load test", || self.process.has_exited());
        let read = |name| fs::read_to_string(self.folder.path().join(name));
        let report = read("out").unwrap();
        assert!(report.lines().all(|line| line.chars().count() <= 100), "{report}");

        let status = self.process.wait().unwrap();
        CommandOutcome {
            output: Output { status, stdout: report.into(), stderr: read("err").unwrap().into() },
            results: read("json").ok().map(|text| serde_json::from_str(&text).unwrap()),
        }
    }

    fn expect_success(self) -> BenchResults {
        self.finish().expect_success()
    }

    /// Asserts that the run exits with code 1 and prints `reason`. Returns its output.
    fn expect_failure(self, reason: &str) -> String {
        let outcome = self.finish();
        let text = outcome.combined_output();
        assert_eq!(outcome.output.status.code(), Some(1), "{text}");
        assert!(text.contains(reason), "{text}");
        text
    }

    /// Sends SIGINT, and returns the results, which must have no safety violation.
    fn interrupt(self) -> BenchResults {
        send_signal(self.process.id(), Signal::SIGINT);
        let outcome = self.finish();
        let text = outcome.combined_output();
        assert_eq!(outcome.output.status.code(), Some(130), "{text}");
        assert!(text.contains("p99") && !text.contains("VIOLATIONS"), "{text}");
        outcome.results.unwrap()
    }
}
