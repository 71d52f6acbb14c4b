//! Tests what the commands, the logs and the status page report about the locks of the drop-ins.

use redlockd::proto::{AcquireRequest, LockMode};
use redlockd_engine::lease::LockValue;
use redlockd_engine::lease::identity::LeaseForm;
use serde_json::Value;
use tempfile::NamedTempFile;

use super::{CONFLICT, assert_succeeded, objects};
use crate::support::*;

const PYTHON: &str = "app@web-3:7 token:0123456789abcdef0123456789abcdef";
const NODE: &str = "app@web-3:7 #0123456789abcdef0123456789abcdef";
const NATIVE: &str = "app@web-4:7";
const HOUR_SECONDS: u64 = 3_600;

fn long_lock(name: &str, owner: &str) -> AcquireRequest {
    AcquireRequest {
        owner: owner.to_owned(),
        mode: LockMode::Hold.into(),
        hold_for: seconds(HOUR_SECONDS),
        wait: seconds(60),
        ..request_for(name)
    }
}

/// Runs a command, and returns `field` of each JSON object that it prints.
fn column(proxy: &Proxy, args: &[&str], field: &str) -> Vec<Value> {
    let output = run(proxy, &[args, &["-o", "json"]].concat());
    objects(&output).iter().map(|object| object[field].clone()).collect()
}

#[tokio::test]
async fn locks_are_found_by_their_host_and_process() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    for (name, owner) in [("of-native", NATIVE), ("of-node", NODE), ("of-python", PYTHON)] {
        granted(&mut proxy.client().await, long_lock(name, owner)).await;
    }

    let listed = |flag, value| column(proxy, &["list", flag, value], "name");
    assert_eq!(listed("--host", "web-3"), ["of-node", "of-python"]);
    assert_eq!(listed("--owner", "app@web-3:7"), ["of-node", "of-python"]);
    assert_eq!(listed("--owner", NODE), ["of-node"]);

    until("the status page to show both locks under one owner", || async {
        let (_, page) = proxy.http_get("/locks?owner=app%40web-3").await;
        (page.contains("of-node") && page.contains("of-python")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_long_lock_expires_at_its_timeout_and_not_with_its_ttl() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let ttl = seconds(2);
    let request = |name, owner| AcquireRequest { ttl, ..long_lock(name, owner) };

    granted(&mut client, request("untouched", PYTHON)).await;
    let extended = granted(&mut client, request("extended", NODE)).await;
    renew(&mut client, &extended.lock_id, ttl).await;
    granted(&mut client, request("crashed-job", NATIVE)).await;
    granted(&mut client, AcquireRequest { hold_for: seconds(3), ..request("ends", NODE) }).await;

    let kinds = |name| column(proxy, &["history", name], "kind");
    until("the timeout", || async { (kinds("ends") == ["granted", "expired"]).then_some(()) })
        .await;
    assert_eq!(kinds("untouched"), ["granted"]);
    assert_eq!(kinds("extended"), ["granted"]);
    // The long hold keeps the key, so the nodes cannot confirm that the lease has expired.
    assert_eq!(kinds("crashed-job"), ["granted", "unrenewed"]);
}

#[tokio::test]
async fn only_a_release_by_token_is_recorded_as_a_release() {
    let audit = NamedTempFile::new().unwrap();
    let flags = ["--audit-file", audit.path().to_str().unwrap()];
    let deployment = Deployment::nodes(1).patient().flags(&flags).start().await;
    let proxy = &deployment.proxy;

    for (name, owner, reason, recorded) in [
        ("python", PYTHON, "released with the lock's token", "released"),
        ("node", NODE, "released with the lock's value", "released"),
        ("forced", PYTHON, "released by name", "revoked"),
        ("native", NATIVE, "released with the lock's token", "revoked"),
    ] {
        granted(&mut proxy.client().await, long_lock(name, owner)).await;
        let leases = column(proxy, &["list", name], "lease");
        let lease = leases[0].as_str().unwrap();
        let revoke = ["revoke", name, "--now", "--lease", lease, "--reason", reason];
        assert_succeeded(&run(proxy, &revoke));

        assert_eq!(column(proxy, &["history", name], "kind"), ["granted", recorded]);
        until("the audit entries", || async {
            let text = std::fs::read_to_string(&audit).unwrap();
            let entries = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let of_lock = entries.filter(|entry| entry["name"] == name);
            let events: Vec<Value> = of_lock.map(|entry| entry["event"].clone()).collect();
            (events == ["revoke", recorded]).then_some(())
        })
        .await;
        if recorded == "released" {
            assert!(!proxy.log().contains("a lock was revoked"), "{}", proxy.log());
        }
    }
}

#[tokio::test]
async fn the_holder_may_work_until_its_timeout_even_after_a_quarantine() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    granted(&mut proxy.client().await, long_lock("report", PYTHON)).await;

    // A quarantine ends the lease by storing this form of its value.
    let node = &cluster.nodes[0];
    let value = LockValue::parse(&node.cli(&["GET", "lock:report"])).unwrap();
    node.cli(&["SET", "lock:report", value.in_form(LeaseForm::MinimumHold).as_str(), "KEEPTTL"]);

    assert_contains(&run(&proxy, &["get", "report"]).stdout, &["not released"]);
    let (_, page) = proxy.http_get("/lock?name=report").await;
    assert_contains(&page, &["Not released", "redlockd revoke --now", "in the stage"]);
    assert_eq!(run(&proxy, &["unhold", "report"]).code, CONFLICT);

    let revoke = ["revoke", "report", "--now", "--reason", "stuck"];
    let works_for_ms = column(&proxy, &revoke, "works_for_ms")[0].as_u64().unwrap();
    assert!(works_for_ms / 1_000 > HOUR_SECONDS / 2, "{works_for_ms}");
}
