//! Tests that invalid requests leave no keys and fail with an error that names the field, the value
//! and the limit.

use redlockd::proto;
use redlockd::proto::AcquireRequest;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::support::*;

/// Asserts an `INVALID_ARGUMENT` status with one violation for `field`. Its description and the
/// status message must contain all `fragments`.
#[track_caller]
fn assert_invalid_field(status: &Status, field: &str, fragments: &[&str]) {
    assert_eq!(status.code(), Code::InvalidArgument, "{field}: {status:?}");
    let violations =
        status.get_details_bad_request().expect("google.rpc.BadRequest").field_violations;
    let fields: Vec<&str> = violations.iter().map(|violation| violation.field.as_str()).collect();
    assert_eq!(fields, [field], "{status:?}");
    assert_contains(&violations[0].description, fragments);
    assert_contains(status.message(), &[&[field], fragments].concat());
}

/// Builds a valid acquire request and applies `change` to it.
fn request_with(change: impl FnOnce(&mut AcquireRequest)) -> AcquireRequest {
    let mut request = request_for("bad");
    change(&mut request);
    request
}

fn non_internal_keys(cluster: &Cluster) -> Vec<String> {
    let keys = |node: &Redis| {
        node.cli(&["KEYS", "*"])
            .lines()
            .filter(|key| !key.starts_with("redlockd:"))
            .collect::<String>()
    };
    cluster.nodes.iter().map(keys).collect()
}

#[tokio::test]
async fn acquire_errors_name_the_field_value_and_limit() {
    let flags = ["--limits-max-ttl", "1m"];
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().flags(&flags).start().await;
    let mut client = proxy.client().await;

    let long_name = "n".repeat(513);
    let long_owner = "o".repeat(129);
    let negative = Some(prost_types::Duration { seconds: -1, nanos: 0 });
    let uuid = bytes(36);

    let cases: Vec<(AcquireRequest, &str, &[&str])> = vec![
        (request_with(|r| r.name = String::new()), "name", &["empty"]),
        (request_with(|r| r.name = long_name), "name", &["513", "512"]),
        (request_with(|r| r.name = "a\nb".to_owned()), "name", &["\\n", "control"]),
        (
            request_with(|r| r.name = "redlockd:member".to_owned()),
            "name",
            &["redlockd:member", "reserved"],
        ),
        (request_with(|r| r.ttl = seconds(0)), "ttl", &["0", "10ms", "1m"]),
        (request_with(|r| r.ttl = millis(9)), "ttl", &["9ms", "10ms", "1m"]),
        (request_with(|r| r.ttl = millis(60_001)), "ttl", &["1m0.001s", "10ms", "1m", "max_ttl"]),
        (request_with(|r| r.ttl = negative), "ttl", &["-1"]),
        (request_with(|r| r.wait = seconds(3_601)), "wait", &["1h1s", "1h"]),
        (request_with(|r| r.wait = negative), "wait", &["-1"]),
        (request_with(|r| r.owner = long_owner), "owner", &["129", "128"]),
        (request_with(|r| r.owner = "ann;bob".to_owned()), "owner", &["ann;bob", "';'"]),
        (request_with(|r| r.owner = "ann\u{7}".to_owned()), "owner", &["\\u{7}", "control"]),
        (request_with(|r| r.mode = 7), "mode", &["7", "LOCK_MODE_EXCLUSIVE"]),
        (request_with(|r| r.token = 9), "token", &["9", "TOKEN_REQUIREMENT_REQUIRED"]),
        (request_with(|r| r.request_id = bytes(15)), "request_id", &["15", "16"]),
        (request_with(|r| r.request_id = bytes(65)), "request_id", &["65", "64"]),
        (request_with(|r| r.attempt = 1), "attempt", &["1", "request_id"]),
        (
            AcquireRequest { request_id: uuid, attempt: 1 << 31, ..request_for("bad") },
            "attempt",
            &["2147483648", "2147483647"],
        ),
        (request_with(|r| r.min_validity = seconds(0)), "min_validity", &["0", "1ms"]),
        (request_with(|r| r.min_validity = millis(10_001)), "min_validity", &["10.001s", "(10s)"]),
        (request_with(|r| r.min_validity = negative), "min_validity", &["-1"]),
    ];

    for (request, field, fragments) in cases {
        assert_invalid_field(&acquire_error(&mut client, request).await, field, fragments);
    }

    proxy.idle().await;
    assert_eq!(
        non_internal_keys(&cluster),
        ["", "", ""],
        "a refused request left something on a node"
    );
}

/// Returns `count` bytes for use as a request ID.
fn bytes(count: u8) -> prost::bytes::Bytes {
    (0..count).collect::<Vec<u8>>().into()
}

#[tokio::test]
async fn boundary_values_are_accepted() {
    let flags = ["--limits-max-ttl", "1m"];
    let deployment = Deployment::nodes(1).patient().flags(&flags).start().await;
    let mut client = deployment.proxy.client().await;

    let requests = [
        AcquireRequest { name: "n".repeat(512), ..request_for("") },
        AcquireRequest { owner: "o".repeat(128), ..request_for("long owner") },
        AcquireRequest { owner: String::new(), ..request_for("no owner") },
        AcquireRequest { ttl: seconds(60), ..request_for("longest") },
        AcquireRequest { ttl: None, ..request_for("default ttl") },
        AcquireRequest { wait: seconds(3_600), ..request_for("longest wait") },
        AcquireRequest { request_id: bytes(16), ..request_for("shortest request id") },
        AcquireRequest {
            request_id: bytes(64),
            attempt: (1 << 31) - 1,
            ..request_for("highest attempt")
        },
        AcquireRequest { min_validity: millis(1), ..request_for("least validity") },
    ];

    for request in requests {
        granted(&mut client, request).await;
    }
}

#[tokio::test]
async fn a_bad_lock_id_is_refused_without_being_shown_and_changes_nothing() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;

    let request = AcquireRequest { ttl: seconds(120), ..request_for("kept") };
    let held = granted(&mut client, request).await;
    until("the lock on every node", || async {
        (cluster.keys_on(&[0, 1, 2]).len() == 3).then_some(())
    })
    .await;
    let before: Vec<String> = cluster.nodes.iter().map(|node| node.value("kept")).collect();

    let valid = held.lock_id;
    let truncated = valid[..valid.len() - 7].to_owned();
    let mut garbled = valid.clone();
    garbled.replace_range(20..21, if &valid[20..21] == "A" { "B" } else { "A" });
    let other_version = valid.replacen("rl1_", "rl3_", 1);
    let cases: [(&str, &[&str]); 5] = [
        ("", &["empty", "Acquire"]),
        ("orders/42", &["rl1_"]),
        (&truncated, &["truncated or modified"]),
        (&garbled, &["truncated or modified"]),
        (&other_version, &["format 3", "formats 1 and 2"]),
    ];

    for (lock_id, fragments) in cases {
        let release = client
            .release(proto::ReleaseRequest { lock_id: lock_id.to_owned(), ..Default::default() })
            .await
            .map(drop);
        let renew = client
            .renew(proto::RenewRequest {
                lock_id: lock_id.to_owned(),
                ttl: seconds(10),
                ..Default::default()
            })
            .await
            .map(drop);
        let check =
            client.check(proto::CheckRequest { lock_id: lock_id.to_owned() }).await.map(drop);

        for status in [release, renew, check].map(Result::unwrap_err) {
            assert_invalid_field(&status, "lock_id", fragments);
            // A lock ID is a secret, and a corrupted one reveals most of it.
            assert!(
                lock_id.len() < 10 || !status.message().contains(&lock_id[4..30]),
                "{}",
                status.message()
            );
        }
    }

    proxy.idle().await;
    let after: Vec<String> = cluster.nodes.iter().map(|node| node.value("kept")).collect();
    assert_eq!(after, before);
    assert!(is_held(&mut client, &valid).await);
}

#[tokio::test]
async fn renew_and_get_errors_name_the_field_value_and_limit() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let mut client = deployment.proxy.client().await;
    let held = granted(&mut client, request_for("kept")).await;

    for (ttl, fragments) in [
        (millis(0), ["0", "10ms"]),
        (millis(9), ["9ms", "10ms"]),
        (Some(prost_types::Duration { seconds: 0, nanos: -5 }), ["-5", "must not be negative"]),
    ] {
        let request =
            proto::RenewRequest { lock_id: held.lock_id.clone(), ttl, ..Default::default() };
        assert_invalid_field(&client.renew(request).await.unwrap_err(), "ttl", &fragments);
    }

    let long = "n".repeat(513);
    let cases: [(&str, &[&str]); 3] =
        [("", &["empty"]), (&long, &["513", "512"]), ("redlockd:x", &["redlockd:x"])];
    for (name, fragments) in cases {
        let status = client
            .get(proto::GetRequest { name: name.to_owned(), ..Default::default() })
            .await
            .unwrap_err();
        assert_invalid_field(&status, "name", fragments);
    }

    assert!(is_held(&mut client, &held.lock_id).await);
}
