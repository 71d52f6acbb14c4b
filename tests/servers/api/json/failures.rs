//! Tests that the JSON API's error responses match `docs/api.md`.

use sha2::{Digest, Sha256};

use super::*;

const ACQUIRE: &str = "LockService/Acquire";

#[tokio::test]
async fn invalid_requests_are_explained_without_echoing_secrets() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let url = proxy.url();

    let fields: [(&str, &str, &[&str]); 8] = [
        (r#"{"nam": "a"}"#, "nam", &["unknown", "AcquireRequest", "minValidity"]),
        (r#"{"name": "a", "ttl": 10}"#, "ttl", &["seconds", "\"1.5s\""]),
        (r#"{"name": "a", "ttl": "1000h"}"#, "ttl", &["seconds"]),
        (r#"{"name": "a", "ttl": "3600s"}"#, "ttl", &["TTL is 1h;", "limits.max_ttl"]),
        (r#"{"name": ["secret"]}"#, "name", &["a string"]),
        (r#"{"name": "a", "requestId": "secret!"}"#, "request_id", &["base64"]),
        (r#"{"name": "a", "request_id": "c2VjcmV0"}"#, "request_id", &["6 bytes"]),
        (r#"{"name": "a", "mode": "secret"}"#, "mode", &["LOCK_MODE_EXCLUSIVE"]),
    ];
    for (body, field, fragments) in fields {
        let response = call(&[&url], ACQUIRE, body);
        response.assert_error(400, "invalid_argument", &[&[field], fragments].concat());
        assert_eq!(response.detail("google.rpc.BadRequest")["fieldViolations"][0]["field"], field);
        assert!(!response.body.to_string().contains("secret"), "{response:?}");
    }

    for (body, fragments) in [
        ("", "not valid JSON"),
        ("{\"name\": \"a\"", "line 1"),
        ("[1]", "object"),
        ("{} {}", "line 1"),
    ] {
        call(&[&url], ACQUIRE, body).assert_error(400, "invalid_argument", &[fragments]);
    }

    let long = format!(r#"{{"name": "{}"}}"#, "a".repeat(65_600));
    call(&[&url], ACQUIRE, &long).assert_error(400, "invalid_argument", &["65536 bytes"]);

    let invalid_heads: [(&[&str], &str, u16, &str, &str); 9] = [
        (&[], "LockService/Watch", 415, "unimplemented", "application/connect+json"),
        (&["-H", "content-type: text/plain"], ACQUIRE, 415, "unimplemented", "application/json"),
        (&["-H", "content-type: application/grpc"], ACQUIRE, 415, "unimplemented", "HTTP/2"),
        (&["-X", "GET"], ACQUIRE, 405, "unimplemented", "POST"),
        (&["-X", "OPTIONS"], ACQUIRE, 405, "unimplemented", "POST"),
        (&[], "LockService/Take", 404, "unimplemented", "LockService/Acquire"),
        (
            &["-H", "origin: http://127.0.0.1"],
            ACQUIRE,
            403,
            "permission_denied",
            "browser requests",
        ),
        (
            &["-H", "connect-timeout-ms: soon"],
            ACQUIRE,
            400,
            "invalid_argument",
            "connect-timeout-ms",
        ),
        (&["-H", "content-encoding: br"], ACQUIRE, 501, "unimplemented", "content-encoding"),
    ];

    for (head, method, status, code, fragment) in invalid_heads {
        // Over HTTP/2, this content type would be valid gRPC.
        let versions = if fragment == "HTTP/2" {
            &["--http1.1"][..]
        } else {
            &["--http1.1", "--http2-prior-knowledge"]
        };
        for &version in versions {
            let response = call(&[&[version], head, &[&url]].concat(), method, r#"{"name": "a"}"#);
            response.assert_error(status, code, &[fragment]);
            assert!(!response.head.contains("access-control"), "{response:?}");
        }
    }

    let response = call(&["--http1.1", &url], "LockService/Session", "{}");
    response.assert_error(505, "unimplemented", &["HTTP/2"]);

    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn contention_returns_200_and_a_deadline_returns_504() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let url = deployment.proxy.url();
    acquire_lock(&[&url], "a");

    let response = call(&[&url], ACQUIRE, r#"{"name": "a"}"#);
    assert_eq!(response.status, 200, "{response:?}");
    assert!(response.body["contended"]["retryAfter"].is_string(), "{response:?}");

    let response =
        call(&["-H", "connect-timeout-ms: 300", &url], ACQUIRE, r#"{"name": "a", "wait": "50s"}"#);
    response.assert_error(504, "deadline_exceeded", &["no lock"]);

    let listed = call(&[&url], "LockService/List", "{}");
    assert_eq!(listed.body["locks"][0]["name"], "a", "{listed:?}");
}

#[tokio::test]
async fn no_quorum_error_has_node_details_and_a_retry_delay() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;

    cluster.nodes[..2].iter_mut().for_each(Redis::kill);
    let response = call(&[&proxy.url()], ACQUIRE, r#"{"name": "a"}"#);

    let dead = cluster.nodes[0].address();
    response.assert_error(503, "unavailable", &["no quorum", &dead]);
    assert!(response.detail("google.rpc.ErrorInfo")["metadata"][&dead].is_string(), "{response:?}");
    assert_eq!(response.detail("google.rpc.RetryInfo")["retryDelay"], "0.100s");
    assert_contains(&response.head, &["retry-after: 1"]);

    until("no key", || async { cluster.keys_on(&[2]).is_empty().then_some(()) }).await;
}

#[tokio::test]
async fn too_many_requests_are_refused() {
    let flags = ["--limits-max-inflight", "1", "--nodes-timeout", "30s"];
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().flags(&flags).start().await;
    let url = proxy.url();

    // An acquire waits for a quorum for half of its TTL.
    cluster.nodes[..2].iter().for_each(Redis::pause);
    let _slow = Process::spawn(
        curl(&[&url], ACQUIRE, r#"{"name": "a", "ttl": "280s"}"#).stdout(Stdio::null()),
    );
    proxy.wait_for_metric("redlock_inflight_requests", 1).await;

    let response = call(&[&url], "OperatorService/ListNodes", "{}");
    response.assert_error(429, "resource_exhausted", &["limits.max_inflight"]);
    assert_contains(&response.head, &["retry-after: 1"]);

    cluster.nodes[..2].iter().for_each(Redis::resume);
}

#[tokio::test]
async fn access_failures_return_401_or_403() {
    let directory = tempfile::tempdir().unwrap();
    let access = directory.path().join("access.toml");
    let hash: String =
        Sha256::digest("rlt_secret").iter().map(|byte| format!("{byte:02x}")).collect();
    std::fs::write(
        &access,
        format!(
            "[worker]\ntokens = [\"sha256:{hash} 2026-12 of a test\"]\nlock = [\"orders/*\"]\n"
        ),
    )
    .unwrap();

    let flags = ["--access-file", access.to_str().unwrap()];
    let deployment = Deployment::nodes(3).patient().flags(&flags).start().await;
    let url = deployment.proxy.url();

    let wrong =
        call(&["-H", "authorization: Bearer rlt_wrong", &url], ACQUIRE, r#"{"name": "orders/1"}"#);
    wrong.assert_error(401, "unauthenticated", &["token"]);
    assert_eq!(wrong.detail("google.rpc.ErrorInfo")["reason"], "UNKNOWN_TOKEN");
    assert!(!wrong.body.to_string().contains("rlt_"), "{wrong:?}");
    assert_contains(&wrong.head, &["www-authenticate: bearer"]);

    call(&[&url], ACQUIRE, r#"{"name": "orders/1"}"#).assert_error(401, "unauthenticated", &[]);

    let as_worker = ["-H", "authorization: Bearer rlt_secret", &url];
    let response = call(&as_worker, ACQUIRE, r#"{"name": "billing/1"}"#);
    response.assert_error(403, "permission_denied", &["worker", "lock", "billing/1"]);
    let response = call(&as_worker, "OperatorService/ListNodes", "{}");
    response.assert_error(403, "permission_denied", &["operate"]);

    acquire_lock(&as_worker, "orders/1");
}

#[tokio::test]
async fn a_stream_reports_invalid_headers_in_its_last_message() {
    let deployment = Deployment::nodes(1).patient().start().await;

    for (header, code) in [
        ("connect-content-encoding: zstd", "unimplemented"),
        ("connect-timeout-ms: soon", "invalid_argument"),
        ("connect-protocol-version: 2", "invalid_argument"),
    ] {
        let content_type = "content-type: application/connect+json";
        let options = ["--header", content_type, "--header", header, &deployment.proxy.url()];
        let output = curl(&options, "LockService/Watch", "{}").output().unwrap().stdout;

        let end = format!(r#"{{"error":{{"code":"{code}""#);
        assert_contains(
            &String::from_utf8_lossy(&output),
            &[" 200 ", content_type, "\r\n\x02", &end],
        );
    }
}

#[tokio::test]
async fn a_quarantine_ends_over_json() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(1).patient().named_nodes().start().await;
    cluster.nodes[0].restart_empty();
    until("the quarantine", async || proxy.node(0).await.quarantine_left).await;

    let end = |body| call(&[&proxy.url()], "QuarantineService/EndQuarantine", body);
    end(r#"{"group": "eu"}"#).assert_error(400, "invalid_argument", &["group"]);
    assert_eq!(end("{}").body["resumedNodes"][0], "n1");
}
