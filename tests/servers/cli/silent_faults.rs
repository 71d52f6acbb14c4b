//! Tests the commands when a proxy or a name server fails without closing a connection.

use std::io::ErrorKind;
use std::process::Stdio;

use nix::sys::signal::Signal;
use tempfile::NamedTempFile;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::{UNAVAILABLE, assert_failed};
#[cfg(target_os = "linux")]
use crate::support::resolver::FakeResolver;
use crate::support::*;

async fn wait_for_text(file: &NamedTempFile, text: &str) {
    until(text, || async { std::fs::read_to_string(file).unwrap().contains(text).then_some(()) })
        .await;
}

#[tokio::test]
async fn only_a_release_can_be_delivered_after_its_command_has_ended() {
    const ARGUMENT: &str = "the-argument";

    for (name, expected) in [("acquire", Err(ErrorKind::ConnectionReset)), ("release", Ok(()))] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap().to_string();
        let mut command = Process::spawn(redlockd().args([name, ARGUMENT, "--server", &server]));

        let (mut socket, _) = listener.accept().await.unwrap();
        let mut received = Vec::new();
        while !String::from_utf8_lossy(&received).contains(ARGUMENT) {
            assert_ne!(socket.read_buf(&mut received).await.unwrap(), 0);
        }
        command.kill();

        let end = socket.read_to_end(&mut received).await;
        assert_eq!(end.map(drop).map_err(|error| error.kind()), expected, "{name}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn watch_leaves_a_proxy_that_does_not_respond_to_pings() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let second = cluster.proxy().start().await;

    let output = NamedTempFile::new().unwrap();
    let mut command = redlockd();
    command.args(["watch", "--server", &format!("{},{}", proxy.url(), second.url())]);
    let _watch = Process::spawn(command.stdout(output.reopen().unwrap()));
    wait_for_text(&output, "complete").await;

    proxy.process.signal(Signal::SIGSTOP);
    wait_for_text(&output, "the proxy stopped responding\ncomplete").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiting_run_reports_no_outage_while_its_second_proxy_responds() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let servers = format!("{},{}", silent.local_addr().unwrap(), proxy.url());
    assert_eq!(run(&proxy, &["acquire", "job", "--ttl", "4m", "--wait", "1m"]).code, 0);

    // The wait outlasts two lookups, after which an outage would be reported.
    let args = ["run", "--wait", "25s", "--server", &servers, "job", "--", "true"];
    let output = CommandOutput::from(redlockd().args(args).output().unwrap());
    assert_failed(&output, super::CONFLICT, &["job is held by"]);
    assert!(!output.stderr.contains("waiting for"), "{}", output.stderr);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn run_moves_to_its_second_proxy_while_lookups_fail() {
    let Deployment { cluster, mut proxy } = Deployment::nodes(1).patient().start().await;
    let second = cluster.proxy().start().await;
    let servers = format!("first.test:{},second.test:{}", proxy.grpc.port(), second.grpc.port());
    let resolver = FakeResolver::new();
    let command = |args: &[&str]| {
        let mut command = redlockd();
        command.args(args).env("REDLOCKD_SERVER", &servers).envs(resolver.environment());
        command
    };

    let output = CommandOutput::from(command(&["get", "job"]).output().unwrap());
    assert_failed(&output, UNAVAILABLE, &["the DNS lookup of first.test failed"]);

    resolver.set_address("127.0.0.1");
    let output = NamedTempFile::new().unwrap();
    let mut job = command(&["run", "--ttl", "4m", "job", "--", "sh", "-c", "echo started; cat"]);
    let _job = Process::spawn(job.stdin(Stdio::piped()).stdout(output.reopen().unwrap()));
    wait_for_text(&output, "started").await;

    // Every lookup fails once the resolver is gone.
    drop(resolver);
    proxy.process.kill();
    second.wait_for_metric("redlock_sessions", 1).await;
}
