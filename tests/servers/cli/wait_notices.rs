//! Tests that waiting commands report a lasting outage.

use std::process::Stdio;

use tempfile::NamedTempFile;

use super::setup_mistakes::unused_url;
use crate::support::*;

/// A running command whose standard error goes to a file.
struct Waiter {
    _process: Process,
    log: NamedTempFile,
}

impl Waiter {
    fn start(command: &str) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut program = redlockd();
        program.args(command.split(' ')).stdout(Stdio::null()).stderr(log.reopen().unwrap());
        Self { _process: Process::spawn(&mut program), log }
    }

    fn stderr(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    async fn wait_for(&self, text: &str) {
        until(text, || async { self.stderr().contains(text).then_some(()) }).await;
    }
}

/// Starts each command that waits for a lock, and expects that it prints `reason` unless it has `-q`.
async fn assert_lock_commands_report(server: &str, reason: &str) {
    let start = |command: &str| {
        Waiter::start(&command.replace("NAME", &format!("--wait 1h --server {server} job")))
    };
    let quiet = ["acquire -q NAME", "run -q NAME -- true"].map(start);
    let others = ["acquire NAME", "run NAME -- true", "hold --for 1h NAME"].map(start);

    for waiter in &others {
        waiter.wait_for(reason).await;
    }
    assert_eq!(quiet.each_ref().map(Waiter::stderr), ["", ""]);
}

#[tokio::test]
async fn lock_commands_report_a_missing_quorum() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(1).patient().start().await;
    cluster.nodes[0].kill();
    proxy.wait_for_voting(0).await;

    assert_lock_commands_report(&proxy.url(), "no quorum").await;
}

#[tokio::test]
async fn lock_commands_report_an_unreachable_proxy() {
    let server = unused_url().replace("redis:", "http:");
    assert_lock_commands_report(&server, "Connection refused").await;
}

#[tokio::test]
async fn run_reports_a_free_lock_that_is_not_granted() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    assert_eq!(cluster.nodes[0].cli(&["CONFIG", "SET", "maxmemory", "1"]), "OK");

    let run = Waiter::start(&format!("run --server {} job -- true", proxy.url()));
    run.wait_for("waiting for job: ").await;
}

#[tokio::test]
async fn bootstrap_reports_the_server_that_it_waits_for() {
    let url = unused_url();
    let bootstrap = Waiter::start(&format!("bootstrap --wait 65s --nodes-urls {url}"));

    let address = url.trim_start_matches("redis://");
    bootstrap.wait_for(&format!("retrying for another 1m: cannot use {address}")).await;
}
