//! Tests that only the proxy's own machine can free a lock at once or change the cluster.

use std::collections::BTreeSet;
use std::process::Stdio;

use nix::sys::signal::Signal;
use redlockd::proto::{AcquireRequest, LockMode};
use serde_json::json;

use super::{PERMISSION_DENIED, Route, remote_url, run_at, start_on_wildcard};
use crate::api::access::{path_str, tls_flags};
use crate::api::session::client::RawSession;
use crate::support::certificates::Certificates;
use crate::support::private_network::{self, OTHER_ADDRESS, OWN_ADDRESS};
use crate::support::*;

const LOCAL_METHODS: [&str; 7] = [
    "OperatorService/Revoke",
    "OperatorService/MoveNames",
    "SettingsService/SetNodes",
    "SettingsService/SetLimits",
    "RecoveryService/ConfirmStopped",
    "QuarantineService/EndQuarantine",
    "HoldService/ChangeHold",
];

const REVOKE_NOW: [&str; 5] = ["revoke", "a", "--now", "--reason", "test"];

async fn hold_lock(proxy: &Proxy) -> String {
    let request = AcquireRequest { ttl: seconds(120), ..request_for("a") };
    granted(&mut proxy.client().await, request).await.lock_id
}

#[tokio::test]
async fn only_local_peers_may_free_a_lock_at_once_or_change_the_cluster() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let proxy = start_on_wildcard(cluster.proxy().flags(&["--socket", path_str(&socket)])).await;
    let lock_id = hold_lock(&proxy).await;

    // Local and remote connections alternate, because they share the operator services.
    let remote = remote_url(proxy.grpc);
    let routes: [(Route<'_>, &[&str]); 4] = [
        (Route(&[], &proxy.url()), &[]),
        // A mesh's sidecar relays from the proxy's own address, or from 127.0.0.6.
        (Route(&[], &remote), &LOCAL_METHODS),
        (Route(&["--unix-socket", path_str(&socket)], "http://localhost"), &[]),
        (Route(&["--interface", "127.0.0.6"], &remote), &LOCAL_METHODS),
    ];
    for (route, expected) in routes {
        let refused = route.refused_methods(&lock_id, PERMISSION_DENIED);
        assert_eq!(refused, BTreeSet::from_iter(expected.iter().copied()), "{route:?}");

        let (_, caller) = route.json("OperatorService/WhoAmI", &json!({}));
        assert_eq!(caller["operate"] == true, expected.is_empty(), "{caller}");
    }
}

#[tokio::test]
async fn a_listener_on_one_address_trusts_only_that_address() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&["--listen", &format!("{OWN_ADDRESS}:0")]).start().await;
    let request = json!({ "name": "a", "reason": "test", "now": true });

    for (source, expected) in [(OWN_ADDRESS, 200), (OTHER_ADDRESS, 403)] {
        let (status, body) = Route(&["--interface", &source.to_string()], &proxy.url())
            .json("OperatorService/Revoke", &request);
        assert_eq!(status, expected, "{source}: {body}");
    }
}

#[tokio::test]
async fn no_form_of_an_immediate_revocation_ends_a_lease_from_another_machine() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let audit = tempfile::NamedTempFile::new().unwrap();
    let proxy =
        start_on_wildcard(cluster.proxy().flags(&["--audit-file", path_str(audit.path())])).await;
    let lock_id = hold_lock(&proxy).await;
    let url = remote_url(proxy.grpc);
    let remote = Route(&[], &url);
    let (_, lock) = remote.json("LockService/Get", &json!({ "name": "a" }));

    for lease in ["", "0000000000000000", lock["held"]["lease"].as_str().unwrap()] {
        for reason in ["test", "released with the lock's token"] {
            let request = json!({ "name": "a", "reason": reason, "now": true, "ifLease": lease });
            assert_eq!(remote.grpc("OperatorService/Revoke", &request), PERMISSION_DENIED);
        }
    }
    assert_contains(&run_at(&url, &REVOKE_NOW).stderr, &["only from the proxy's own machine"]);

    assert!(is_held(&mut proxy.client().await, &lock_id).await);
    assert!(proxy.metric("redlock_access_refusals_total{enforced=\"true\"}").await >= 7.0);
    proxy.wait_for_log("access denied").await;
    until("the audit log has the denial", async || {
        std::fs::read_to_string(&audit).unwrap().contains("\"denied\"").then_some(())
    })
    .await;
}

#[tokio::test]
async fn another_machine_may_hold_revoke_and_take_over_without_causing_a_second_holder() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let mut proxy = start_on_wildcard(cluster.proxy()).await;
    proxy.grpc.set_ip(OWN_ADDRESS.into());
    let mut client = proxy.client().await;

    let daily = AcquireRequest {
        mode: LockMode::Hold.into(),
        hold_for: seconds(3_600),
        ..request_for("daily")
    };
    granted(&mut client, daily).await;
    hold_lock(&proxy).await;

    for name in ["a", "daily"] {
        let revoked = run(&proxy, &["revoke", name, "--reason", "test"]);
        assert_eq!(revoked.code, 0, "{}", revoked.stderr);
        let take_over = AcquireRequest { take_over: true, wait: millis(50), ..request_for(name) };
        contended(&mut client, take_over).await;
    }

    granted(&mut client, AcquireRequest { ttl: seconds(2), ..request_for("b") }).await;
    let mut session = RawSession::open(&proxy).await;
    let lease =
        session.acquire(AcquireRequest { take_over: true, wait: seconds(30), ..request_for("b") });
    session.granted(lease).await;
}

#[tokio::test]
async fn each_command_reports_the_denial_with_its_remedy() {
    const NOT_ALLOWED: i32 = 77;
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxy = start_on_wildcard(cluster.proxy()).await;
    let url = remote_url(proxy.grpc);
    assert_eq!(run_at(&url, &["hold", "a", "--for", "1d", "--wait", "1m"]).code, 0);

    for command in [
        &REVOKE_NOW[..],
        &["unhold", "a"],
        &["hold", "a", "--for", "1h", "--replace"],
        &["nodes", "end-quarantine", "--reason", "test"],
        &["nodes", "on-data-loss", "wait", "--reason", "test"],
        &["limits", "set", "--max-ttl", "1m", "--reason", "test"],
    ] {
        let output = run_at(&url, command);
        assert_eq!(output.code, NOT_ALLOWED, "{command:?}: {}", output.stderr);
        assert_contains(&output.stderr, &["only from the proxy's own machine", "access.file"]);
    }
}

#[tokio::test]
async fn disabling_enforcement_gives_other_machines_full_access() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxy = start_on_wildcard(cluster.proxy().flags(&["--access-enforce", "false"])).await;
    let lock_id = hold_lock(&proxy).await;
    let url = remote_url(proxy.grpc);

    assert_eq!(run_at(&url, &REVOKE_NOW).code, 0);
    assert!(!is_held(&mut proxy.client().await, &lock_id).await);
    assert_eq!(Route(&[], &url).refused_methods(&lock_id, PERMISSION_DENIED), BTreeSet::new());
    proxy.wait_for_log("free every lock at once").await;
}

#[tokio::test]
async fn dev_gives_other_machines_full_access_unless_it_has_an_access_file() {
    if !private_network::enter() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let access = directory.path().join("access.toml");
    std::fs::write(&access, "[anybody]\nlock = [\"*\"]").unwrap();

    for (flags, is_allowed) in [(&[][..], true), (&["--access-file", path_str(&access)], false)] {
        let port = free_port();
        let mut dev = redlockd();
        dev.args([
            "dev",
            "--listen",
            &format!("0.0.0.0:{port}"),
            "--metrics-listen",
            "127.0.0.1:0",
        ]);
        dev.args(PATIENT).args(flags).env("TMPDIR", directory.path());
        let mut dev = Process::spawn(dev.stdout(Stdio::null()).stderr(Stdio::null()));

        let url = format!("http://{OWN_ADDRESS}:{port}");
        until("dev grants a lock", async || {
            (run_at(&url, &["acquire", "a", "--ttl", "1m"]).code == 0).then_some(())
        })
        .await;
        let revoked = run_at(&url, &REVOKE_NOW);
        assert_eq!(revoked.code == 0, is_allowed, "{}", revoked.stderr);

        dev.signal(Signal::SIGTERM);
        dev.wait_for_exit().await;
    }
}

#[tokio::test]
async fn the_access_file_in_the_error_works() {
    if !private_network::enter() {
        return;
    }
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let refusing = start_on_wildcard(cluster.proxy()).await;
    let lock_id = hold_lock(&refusing).await;
    let error = run_at(&remote_url(refusing.grpc), &REVOKE_NOW).stderr;

    let files = Certificates::new();
    let token = CommandOutput::from(redlockd().args(["token", "admin"]).output().unwrap());
    let token_file = files.file("token");
    std::fs::write(&token_file, &token.stdout).unwrap();
    let lines = Vec::from_iter(error.split('`').filter(|part| part.contains(" = {")));
    let access = files.file("access.toml");
    let hash = token.stderr.split('"').nth(1).unwrap();
    std::fs::write(&access, lines.join("\n").replace("HASH", hash)).unwrap();

    let builder = cluster.proxy().flags(&tls_flags(&files));
    let proxy = start_on_wildcard(builder.flags(&["--access-file", path_str(&access)])).await;
    let url = remote_url(proxy.grpc).replace("http", "https");
    let tls = ["--ca-file", path_str(&files.ca), "--server-name", "127.0.0.1"];
    let run = |args: &[&[&str]]| run_at(&url, &[&args.concat()[..], &tls].concat());

    assert_eq!(run(&[&["acquire", "b"]]).code, 0);
    assert_contains(&run(&[&REVOKE_NOW]).stderr, &["anybody lacks the `force` permission"]);
    assert_eq!(run(&[&REVOKE_NOW, &["--token-file", path_str(&token_file)]]).code, 0);
    assert!(!is_held(&mut refusing.client().await, &lock_id).await);
}
