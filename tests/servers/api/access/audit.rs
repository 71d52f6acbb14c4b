//! Tests that the audit log records denied requests, lease events and revocations.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nix::sys::signal::Signal;
use redlockd::proto;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd_cluster::coordinator::lock_id::LockId;
use serde_json::Value;

use super::permissions::{AccessFixture, token_channel};
use crate::api::session::client::RawSession;
use crate::support::*;

fn read_entries(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect()
}

/// Waits for an audit entry with this event and lock name. An empty name matches any lock.
async fn wait_for_entry(path: &Path, event: &str, name: &str) -> Value {
    let find_entry = || async {
        read_entries(path)
            .into_iter()
            .find(|entry| entry["event"] == event && (name.is_empty() || entry["name"] == name))
    };
    until(&format!("{event} {name}"), find_entry).await
}

/// Acquires and releases a lock with unary calls, checks both entries and returns the grant.
async fn assert_unary_lease_is_logged(proxy: &Proxy, path: &Path) -> proto::Granted {
    let mut client = LockServiceClient::new(token_channel(&proxy.channel().await, "worker"));
    let request = proto::AcquireRequest {
        name: "orders/1".to_owned(),
        owner: "ann \"\u{1f512}\"".to_owned(),
        ttl: seconds(60),
        request_id: b"a planted request id".to_vec().into(),
        ..Default::default()
    };
    let outcome = client.acquire(request).await.unwrap().into_inner().outcome.unwrap();
    let proto::acquire_response::Outcome::Granted(granted) = outcome else { panic!("{outcome:?}") };

    let entry = wait_for_entry(path, "granted", "orders/1").await;
    assert_eq!(entry["identity"], "worker");
    assert_eq!(entry["by"], "token");
    assert_eq!(entry["owner"], "ann \"\u{1f512}\"");
    assert_eq!(entry["ttl_ms"], 60_000);
    assert!(entry["token"].as_u64().unwrap() > 0, "{entry}");
    assert!(entry["peer"].as_str().unwrap().starts_with("127.0.0.1:"), "{entry}");
    assert!(entry["time"].as_str().unwrap().ends_with('Z'), "{entry}");
    assert_contains(entry["proxy"].as_str().unwrap(), &[&proxy.grpc.port().to_string()]);

    let request = proto::ReleaseRequest { lock_id: granted.lock_id.clone(), ..Default::default() };
    client.release(request).await.unwrap();
    assert_eq!(wait_for_entry(path, "released", "orders/1").await["lease"], entry["lease"]);
    granted
}

#[tokio::test]
async fn audit_log_records_events_without_secrets() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let path = access.token("audit.log");
    let rotated = access.token("audit.1");
    let flags =
        ["--audit-file", path.to_str().unwrap(), "--audit-leases", "true", "--log-level", "trace"];
    let mut proxy = access.proxy(&cluster, &flags).await;
    assert_eq!(wait_for_entry(&path, "start", "").await["version"], env!("CARGO_PKG_VERSION"));

    let granted = assert_unary_lease_is_logged(&proxy, &path).await;

    // In a session.
    let output = access.run_as(&proxy, "worker", &["run", "orders/2", "--", "true"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    let lease = wait_for_entry(&path, "granted", "orders/2").await["lease"].clone();
    assert_eq!(wait_for_entry(&path, "released", "orders/2").await["lease"], lease);

    for _ in 0..3 {
        assert_eq!(access.run_as(&proxy, "public", &["get", "orders/1"]).code, 77);
    }
    let denied = wait_for_entry(&path, "denied", "orders/1").await;
    assert_eq!(denied["identity"], "public");
    assert_eq!(denied["right"], "see");
    assert_eq!(denied["count"], 1);

    assert_eq!(access.run_as(&proxy, "unknown", &["get", "orders/3"]).code, 77);
    let denied = wait_for_entry(&path, "denied", "orders/3").await;
    assert_contains(denied["why"].as_str().unwrap(), &["token"]);

    assert_eq!(access.run_as(&proxy, "worker", &["acquire", "orders/4", "--ttl", "1m"]).code, 0);
    let revoke = ["revoke", "orders/4", "--reason", "hangs"];
    assert_eq!(access.run_as(&proxy, "oncall", &revoke).code, 0);

    let revoked = wait_for_entry(&path, "revoked", "orders/4").await;
    assert_eq!(revoked["lease"], wait_for_entry(&path, "granted", "orders/4").await["lease"]);
    assert_eq!(revoked["identity"], "oncall");
    assert_eq!(revoked["reason"], "hangs");
    assert_eq!(revoked["now"], false);

    // Rotate the file as logrotate does.
    std::fs::rename(&path, &rotated).unwrap();
    access.write(&[("worker", "lock = [\"orders/*\"]")]);
    proxy.process.signal(Signal::SIGHUP);
    assert_eq!(wait_for_entry(&path, "reload", "").await["outcome"], "in force");

    proxy.process.signal(Signal::SIGTERM);
    proxy.process.wait_for_exit().await;

    let entries = [read_entries(&rotated), read_entries(&path)].concat();
    assert_eq!(entries.last().unwrap()["event"], "end");
    let refused: u64 = entries
        .iter()
        .filter(|entry| entry["event"] == "denied" && entry["name"] == "orders/1")
        .map(|entry| entry["count"].as_u64().unwrap())
        .sum();
    assert_eq!(refused, 3, "each is counted");

    let events: BTreeSet<&str> =
        entries.iter().map(|entry| entry["event"].as_str().unwrap()).collect();
    assert_eq!(
        events,
        ["denied", "end", "granted", "released", "reload", "revoke", "revoked", "start"].into()
    );

    let secret = LockId::decode(&granted.lock_id).unwrap().value.as_str().to_owned();
    let nonce = secret.split(';').next().unwrap().rsplit('.').next().unwrap();
    let written = [&rotated, &path].map(|path| std::fs::read_to_string(path).unwrap()).concat();
    for secret in [&granted.lock_id, nonce, "rlt_", "sha256:", "a planted request id"] {
        assert!(!written.contains(secret), "{secret}");
        assert!(!proxy.log().contains(secret), "{secret}");
    }
}

#[tokio::test]
async fn a_hold_has_its_length() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-file", log.path().to_str().unwrap(), "--audit-leases", "true"];
    let deployment = Deployment::nodes(1).patient().flags(&flags).start().await;

    let output = run(&deployment.proxy, &["hold", "deploy", "--for", "4h", "--reason", "freeze"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    let mut client = deployment.proxy.client().await;
    let job = granted(&mut client, request_for("job")).await;
    release(&mut client, &job.lock_id).await;

    for event in ["granted", "released"] {
        let hold_ms = wait_for_entry(log.path(), event, "deploy").await["hold_ms"].as_u64();
        assert_eq!(hold_ms.map(|ms| ms.div_ceil(3_600_000)), Some(4), "{event}");
        assert_eq!(wait_for_entry(log.path(), event, "job").await.get("hold_ms"), None);
    }
}

#[tokio::test]
async fn only_a_lease_without_a_known_end_gets_a_renewed_entry() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-file", log.path().to_str().unwrap(), "--audit-leases", "true"];
    let mut deployment = Deployment::nodes(1).patient().flags(&flags).start().await;
    let proxy = &mut deployment.proxy;
    let mut client = proxy.client().await;

    let crashed = proto::AcquireRequest {
        more_names: vec!["crashed/2".to_owned()],
        mode: proto::LockMode::All.into(),
        ..request_for("crashed/1")
    };
    let crashed = granted(&mut client, crashed).await.lock_id;
    let released = granted(&mut client, request_for("released")).await.lock_id;
    let running = granted(&mut client, request_for("running")).await.lock_id;
    let freed = granted(&mut client, request_for("freed")).await.lock_id;
    for lock_id in [&crashed, &released, &running, &freed] {
        renew(&mut client, lock_id, seconds(60)).await;
    }
    release(&mut client, &released).await;
    assert_eq!(run(proxy, &["revoke", "freed", "--now", "--reason", "hangs"]).code, 0);

    let last_renewal = SystemTime::now();
    renew(&mut client, &crashed, seconds(2)).await;
    let entry = wait_for_entry(log.path(), "renewed", "crashed/2").await;
    let time_of = |field: &str| humantime::parse_rfc3339(entry[field].as_str().unwrap()).unwrap();
    assert!(last_renewal + Duration::from_secs(1) < time_of("valid_until"), "{entry}");
    assert!(time_of("valid_until") <= time_of("time") + Duration::from_secs(1), "{entry}");
    assert_eq!(entry["lease"], wait_for_entry(log.path(), "granted", "crashed/2").await["lease"]);

    // A shutdown writes the entries of the leases that are still valid.
    proxy.process.signal(Signal::SIGTERM);
    proxy.process.wait_for_exit().await;
    let entries = read_entries(log.path());
    let renewed = entries.iter().filter(|entry| entry["event"] == "renewed");
    let mut names = Vec::from_iter(renewed.map(|entry| entry["name"].as_str().unwrap()));
    names.sort_unstable();
    assert_eq!(names, ["crashed/1", "crashed/2", "running"]);
}

#[tokio::test]
async fn the_next_proxy_logs_once_that_it_renews_a_lease() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-file", log.path().to_str().unwrap(), "--audit-leases", "true"];
    let Deployment { cluster, proxy: first } = Deployment::nodes(1).patient().start().await;
    let second = cluster.proxy().flags(&flags).start().await;
    let lock_id = granted(&mut first.client().await, request_for("job")).await.lock_id;

    let mut client = second.client().await;
    for _ in 0..3 {
        renew(&mut client, &lock_id, seconds(60)).await;
    }
    release(&mut client, &lock_id).await;

    let end = wait_for_entry(log.path(), "released", "job").await;
    let entries = read_entries(log.path());
    let of_lease = entries.iter().filter(|entry| entry["lease"] == end["lease"]);
    assert_eq!(Vec::from_iter(of_lease.map(|entry| &entry["event"])), ["renewing", "released"]);
}

#[tokio::test]
async fn a_release_has_the_time_of_its_request_and_not_of_its_reply() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-file", log.path().to_str().unwrap(), "--audit-leases", "true"];
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().flags(&flags).start().await;
    let mut client = proxy.client().await;
    let request = proto::AcquireRequest { ttl: seconds(200), ..request_for("job") };
    let lock_id = granted(&mut client, request).await.lock_id;

    cluster.nodes[0].pause();
    let resume = async {
        proxy.wait_for_metric("redlock_inflight_requests", 1).await;
        let resumed = SystemTime::now();
        cluster.nodes[0].resume();
        resumed
    };
    let (_, resumed) = tokio::join!(release(&mut client, &lock_id), resume);

    let entry = wait_for_entry(log.path(), "released", "job").await;
    assert!(
        humantime::parse_rfc3339(entry["time"].as_str().unwrap()).unwrap() < resumed,
        "{entry}"
    );
}

#[tokio::test]
async fn an_adoption_names_the_previous_lease() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-file", log.path().to_str().unwrap(), "--audit-leases", "true"];
    let deployment = Deployment::nodes(1).patient().flags(&flags).start().await;
    let mut client = deployment.proxy.client().await;
    let mut session = RawSession::open(&deployment.proxy).await;

    let lease = session.adopt(&granted(&mut client, request_for("job")).await.lock_id, 1);
    session.granted(lease).await;

    let grant = wait_for_entry(log.path(), "granted", "job").await;
    let adoption = wait_for_entry(log.path(), "adopted", "job").await;
    assert_eq!(adoption["previous_lease"], grant["lease"]);
    assert_ne!(adoption["lease"], grant["lease"]);
}

/// Every revocation must be attributable afterwards, so it fails without an audit entry. Other
/// requests still succeed.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn revoke_fails_if_its_audit_entry_cannot_be_written() {
    let cluster = Deployment::nodes(3).counter_server().patient().bootstrap().await;
    let access = AccessFixture::new();
    let proxy =
        access.proxy(&cluster, &["--audit-file", "/dev/full", "--audit-leases", "true"]).await;
    let output = access.run_as(&proxy, "worker", &["acquire", "orders/1", "-q", "--ttl", "1m"]);
    assert_eq!(output.code, 0, "locks do not wait for a disk: {}", output.stderr);

    let refused = access.run_as(&proxy, "oncall", &["revoke", "orders/1", "--reason", "hangs"]);
    assert_eq!(refused.code, 69, "{}", refused.stderr);
    assert_contains(&refused.stderr, &["audit file", "No space left", "nothing was done"]);

    assert_eq!(access.run_as(&proxy, "worker", &["renew", output.stdout.trim()]).code, 0);
    assert!(proxy.metric("redlock_audit_dropped_total").await >= 2.0);
    assert_contains(&proxy.log(), &["cannot write to the audit file"]);

    let serve: CommandOutput = redlockd()
        .args(["serve", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"])
        .args(["--nodes-urls", &cluster.urls().join(",")])
        .args(["--fencing-url", &cluster.counter().url()])
        .args(["--audit-file", "/nowhere/audit.log"])
        .output()
        .unwrap()
        .into();
    assert_eq!(serve.code, 69, "{}", serve.stderr);
    assert_contains(&serve.stderr, &["audit.file", "/nowhere/audit.log", "No such file"]);
}

#[tokio::test]
async fn get_hides_an_ancestor_without_auditing_a_denial() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[
        ("worker", "lock = ['//stock', '//stock/*']"),
        ("public", "see = ['//stock/eu']"),
    ]);
    let path = access.token("audit.log");
    let mut proxy = access.proxy(&cluster, &["--audit-file", path.to_str().unwrap()]).await;

    let acquire = ["acquire", "//stock", "--subtree", "--ttl", "200s", "--owner", "stocktaker"];
    let output = access.run_as(&proxy, "worker", &acquire);
    assert_eq!(output.code, 0, "{}", output.stderr);

    let get_as = |caller: &str| access.run_as(&proxy, caller, &["get", "//stock/eu"]).stdout;
    until("the ancestor", async || get_as("worker").contains("stocktaker").then_some(())).await;

    let shown = get_as("public");
    assert_contains(&shown, &["blocked: //stock/eu", "a parent that you do not have permission"]);
    let json = access.run_as(&proxy, "public", &["get", "//stock/eu", "-o", "json"]).stdout;
    assert_contains(&json, &[r#""tree":{"name":""}"#]);
    for output in [shown, json] {
        assert!(!output.replace("//stock/eu", "").contains("stock"), "{output}");
    }

    // A shutdown flushes the audit log.
    proxy.process.signal(Signal::SIGTERM);
    proxy.process.wait_for_exit().await;

    let entries = read_entries(&path);
    assert_eq!(entries.last().unwrap()["event"], "end");
    assert!(entries.iter().all(|entry| entry["name"] != "//stock"), "{entries:?}");
}
