//! Tests that the commands that wait or stream continue after their proxy restarts or their
//! connection ends.

use std::process::Stdio;

use nix::sys::signal::Signal;
use redlockd::proto::AcquireRequest;
use serde_json::Value;
use tempfile::NamedTempFile;

use super::DONE;
use crate::support::fault_gate::FaultGate;
use crate::support::*;

async fn restart(proxy: &mut Proxy, signal: Signal) {
    proxy.process.signal(signal);
    proxy.process.wait_for_exit().await;
    proxy.restart().await;
    proxy.ready().await;
}

#[tokio::test]
async fn acquire_and_hold_keep_waiting_while_their_proxy_restarts() {
    let mut deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &mut deployment.proxy;

    let mut waiters = Vec::new();
    for (name, args) in [("a", &["acquire"][..]), ("b", &["hold", "--for", "1h"])] {
        let request = AcquireRequest { ttl: seconds(240), ..request_for(name) };
        let held = granted(&mut proxy.client().await, request).await;

        let mut command = redlockd();
        command.args(args).args([name, "--wait", "4m", "--server", &proxy.url()]);
        waiters.push((held, Process::spawn(command.stdout(Stdio::null()))));
    }

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        proxy.wait_for_metric("redlock_waiters", 2).await;
        restart(proxy, signal).await;
    }

    for (held, mut waiter) in waiters {
        release(&mut proxy.client().await, &held.lock_id).await;
        assert_eq!(waiter.wait_for_exit().await.code(), Some(DONE));
    }
}

/// Waits until the JSON events in `output` have these kinds. Repeated events count as one.
async fn wait_for_events(output: &NamedTempFile, expected: &[&str]) {
    until(&format!("the events {expected:?}"), || async {
        let text = std::fs::read_to_string(output).unwrap();
        let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        // A gap comes first if the subscriptions take more than a second.
        let events = events.skip_while(|event| event["kind"] == "gap");
        let mut kinds: Vec<Value> = events.map(|event| event["kind"].clone()).collect();
        kinds.dedup();
        (kinds == expected).then_some(())
    })
    .await;
}

#[tokio::test]
async fn watch_reports_a_gap_and_continues_when_its_stream_ends() {
    let mut deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &mut deployment.proxy;
    let gate = FaultGate::in_front_of(proxy.grpc.port()).await;

    let output = NamedTempFile::new().unwrap();
    let mut command = redlockd();
    command.args(["watch", "-o", "json", "--server", &gate.address.to_string()]);
    let _watch = Process::spawn(command.stdout(output.reopen().unwrap()));
    let mut expected = vec!["complete"];
    wait_for_events(&output, &expected).await;

    gate.reset();
    expected.extend(["gap", "complete"]);
    wait_for_events(&output, &expected).await;

    restart(proxy, Signal::SIGTERM).await;
    expected.extend(["gap", "complete"]);
    wait_for_events(&output, &expected).await;

    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    granted(&mut proxy.client().await, request).await;
    expected.push("granted");
    wait_for_events(&output, &expected).await;
}
