//! Tests the JSON API for every RPC, and over HTTP/1.1, HTTP/2, TLS and the Unix socket.

use prost::Message;
use redlockd::proto;
use sha2::{Digest, Sha256};

use crate::support::certificates::Certificates;

use super::*;

#[tokio::test]
async fn lock_lifecycle_works_over_every_transport() {
    let files = Certificates::new();
    let text = |path: &std::path::Path| path.to_str().unwrap().to_owned();
    let cert = files.file("c.pem");
    let key = files.file("k.pem");
    files.sign("worker", &cert, &key);

    let access = files.file("access.toml");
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

    let socket = text(&files.file("s"));
    let flags = [
        ["--tls-cert-file", &text(&files.cert)],
        ["--tls-key-file", &text(&files.key)],
        ["--tls-client-ca-file", &text(&files.ca)],
        ["--tls-plaintext", "true"],
        ["--access-file", &text(&access)],
        ["--socket", &socket],
    ];
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&flags.concat()).start().await;

    let plain = proxy.url();
    let tls = format!("https://{}", proxy.grpc);
    let token = "authorization: Bearer rlt_secret";
    let ca = text(&files.ca);
    let cert = text(&cert);
    let key = text(&key);
    let transports: [(&[&str], &str, &str); 8] = [
        (&["-H", token, &plain], "1.1", "worker"),
        (&["--http2", "-H", token, &plain], "1.1", "worker"),
        (&["--http2-prior-knowledge", "-H", token, &plain], "2", "worker"),
        (&["--cacert", &ca, "--cert", &cert, "--key", &key, &tls], "2", "worker"),
        (&["--http1.1", "--cacert", &ca, "--cert", &cert, "--key", &key, &tls], "1.1", "worker"),
        (&["--http1.1", "--cacert", &ca, "-H", token, &tls], "1.1", "worker"),
        (&["--unix-socket", &socket, "http://localhost"], "1.1", "local"),
        (&["--http2-prior-knowledge", "--unix-socket", &socket, "http://localhost"], "2", "local"),
    ];

    for (curl_args, version, identity) in transports {
        let response = call(curl_args, "OperatorService/WhoAmI", "{}");
        assert_eq!(response.version, version, "{curl_args:?}: {response:?}");
        assert_eq!(response.body["identity"], identity, "{curl_args:?}: {response:?}");

        let granted = acquire_lock(curl_args, "orders/42");
        let token: u64 = granted["fencingToken"].as_str().expect("a string").parse().unwrap();
        assert!(token > 0, "{granted}");
        assert!(granted["validity"].as_str().unwrap().ends_with('s'), "{granted}");

        let renewed = call_with_lock_id(curl_args, "LockService/Renew", &granted);
        assert!(renewed.body["renewed"].is_object());

        let checked = call_with_lock_id(curl_args, "LockService/Check", &granted);
        assert_eq!(checked.body["held"]["fencingToken"], granted["fencingToken"]);

        let released = call_with_lock_id(curl_args, "LockService/Release", &granted);
        assert_eq!(released.body["outcome"], "RELEASE_OUTCOME_RELEASED");
    }

    cluster.wait_for_no_keys().await;
    assert!(!proxy.log().contains("rlt_"));
}

#[tokio::test]
async fn every_unary_rpc_is_served_and_streaming_rpcs_need_another_content_type() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let descriptors = prost_types::FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
    let services = descriptors.file.iter().flat_map(|file| &file.service);

    let mut served = 0;
    for (service, method) in services
        .flat_map(|service| service.method.iter().map(move |method| (service.name(), method)))
    {
        let name = method.name();
        let response = call(&[&deployment.proxy.url()], &format!("{service}/{name}"), "{}");
        if method.client_streaming() || method.server_streaming() {
            // curl uses HTTP/1.1 here, which cannot carry a bidirectional stream.
            response.assert_error(
                if method.client_streaming() { 505 } else { 415 },
                "unimplemented",
                &[name, "stream", "HTTP/2"],
            );
            continue;
        }

        // RPCs with required fields reject the empty request.
        assert!(
            response.status == 200 || response.body["code"] == "invalid_argument",
            "{name}: {response:?}"
        );
        let (proxy, label) = (&deployment.proxy, format!("rpc=\"{name}\""));
        if matches!(service, "LockService" | "OperatorService") {
            assert_eq!(proxy.metric_sum("redlock_requests_total", &label).await, 1.0, "{name}");
        } else {
            assert!(!proxy.scrape().await.contains(&label), "{name} has a series");
        }
        served += 1;
    }

    assert!(served >= 9, "only {served} unary RPCs were found");
}
