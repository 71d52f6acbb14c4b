//! Tests the JSON API for every RPC, and over HTTP/1.1, HTTP/2, TLS and the Unix socket.

use prost::Message;
use redlockd::proto;
use sha2::{Digest, Sha256};

use crate::support::certificates::Certificates;

use super::*;

#[tokio::test]
async fn lock_lifecycle_works_over_every_transport() {
    let (cluster, files) = (Cluster::start(3), Certificates::new());
    let text = |path: &std::path::Path| path.to_str().unwrap().to_owned();
    let (cert, key, access, socket) =
        (files.file("c.pem"), files.file("k.pem"), files.file("access.toml"), files.file("s"));
    files.sign("worker", &cert, &key);
    let hash: String =
        Sha256::digest("rlt_secret").iter().map(|byte| format!("{byte:02x}")).collect();
    let worker = format!(
        "[worker]\ncertificates = [\"dns:worker\"]\ntokens = [\"sha256:{hash} 2026-12 of a test\"]\nlock = [\"*\"]\n"
    );
    std::fs::write(
        &access,
        format!("{worker}[local]\nusers = [\"{}\"]\nlock = [\"*\"]\n", nix::unistd::getuid()),
    )
    .unwrap();
    let flags = [
        ["--tls-cert-file", &text(&files.cert)],
        ["--tls-key-file", &text(&files.key)],
        ["--tls-client-ca-file", &text(&files.ca)],
        ["--tls-plaintext", "true"],
        ["--access-file", &text(&access)],
        ["--socket", &text(&socket)],
    ];
    let proxy = Proxy::start(&cluster, &flags.concat()).await;

    let (plain, tls, token) =
        (proxy.url(), format!("https://{}", proxy.grpc), "authorization: Bearer rlt_secret");
    let (ca, cert, key, socket) = (text(&files.ca), text(&cert), text(&key), text(&socket));
    let ways: [(&[&str], &str, &str); 8] = [
        (&["-H", token, &plain], "1.1", "worker"),
        (&["--http2", "-H", token, &plain], "1.1", "worker"),
        (&["--http2-prior-knowledge", "-H", token, &plain], "2", "worker"),
        (&["--cacert", &ca, "--cert", &cert, "--key", &key, &tls], "2", "worker"),
        (&["--http1.1", "--cacert", &ca, "--cert", &cert, "--key", &key, &tls], "1.1", "worker"),
        (&["--http1.1", "--cacert", &ca, "-H", token, &tls], "1.1", "worker"),
        (&["--unix-socket", &socket, "http://localhost"], "1.1", "local"),
        (&["--http2-prior-knowledge", "--unix-socket", &socket, "http://localhost"], "2", "local"),
    ];
    for (way, version, identity) in ways {
        let known = call(way, "OperatorService/WhoAmI", "{}");
        assert_eq!(
            (known.version.as_str(), known.body["identity"].as_str()),
            (version, Some(identity)),
            "{way:?}: {known:?}"
        );
        let granted = take(way, "orders/42");
        let token: u64 = granted["fencingToken"].as_str().expect("a text").parse().unwrap();
        assert!(token > 0 && granted["validity"].as_str().unwrap().ends_with('s'), "{granted}");
        assert!(call_with_lock_id(way, "LockService/Renew", &granted).body["renewed"].is_object());
        assert_eq!(
            call_with_lock_id(way, "LockService/Check", &granted).body["held"]["fencingToken"],
            granted["fencingToken"]
        );
        assert_eq!(
            call_with_lock_id(way, "LockService/Release", &granted).body["outcome"],
            "RELEASE_OUTCOME_RELEASED"
        );
    }
    cluster.wait_for_no_keys().await;
    assert!(!proxy.log().contains("rlt_"));
}

#[tokio::test]
async fn every_unary_rpc_is_served_and_streaming_rpcs_need_another_content_type() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(&cluster, &[]).await;
    let contract = prost_types::FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
    let services = contract.file.iter().flat_map(|file| &file.service);
    let mut served = 0;
    for (service, method) in services
        .flat_map(|service| service.method.iter().map(move |method| (service.name(), method)))
    {
        let name = method.name();
        let answer = call(&[&proxy.url()], &format!("{service}/{name}"), "{}");
        if method.client_streaming() || method.server_streaming() {
            // curl uses HTTP/1.1 here, which cannot carry a bidirectional stream.
            answer.assert_error(
                if method.client_streaming() { 505 } else { 415 },
                "unimplemented",
                &[name, "stream", "HTTP/2"],
            );
            continue;
        }
        // RPCs with required fields reject the empty request.
        assert!(
            answer.status == 200 || answer.body["code"] == "invalid_argument",
            "{name}: {answer:?}"
        );
        let counted = if matches!(service, "LockService" | "OperatorService") { 1.0 } else { 0.0 };
        assert_eq!(
            proxy.metric_sum("redlock_requests_total", &format!("rpc=\"{name}\"")).await,
            counted,
            "{name}"
        );
        served += 1;
    }
    assert!(served >= 9, "the test sees nothing: {served}");
}
