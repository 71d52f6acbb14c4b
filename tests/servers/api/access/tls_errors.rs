//! Tests that TLS errors state their cause and remedy, and contain no Rust identifiers.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use super::*;
use crate::cluster::node_connections::StartTlsServer;

#[track_caller]
fn assert_explained(text: &str, fragments: &[&str]) {
    assert_contains(text, fragments);
    for unwanted in [
        "redlockd dev",
        "Error(",
        "UnknownIssuer",
        "BadSignature",
        "IpAddress(",
        "DecryptError",
        "KeyMismatch",
    ] {
        assert!(!text.contains(unwanted), "{text}");
    }
}

/// Replaces the server certificate with a self-signed CA, as `openssl req -x509` creates it.
fn use_ca_as_server_certificate(files: &Certificates) {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let key = KeyPair::generate().unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    std::fs::write(&files.cert, params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();
}

#[tokio::test]
async fn client_errors_name_the_flag_to_set() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let files = Certificates::new();
    let other_files = Certificates::new();
    let proxy = cluster
        .proxy()
        .flags(&tls_flags(&files))
        .flags(&["--tls-client-ca-file", path_str(&files.ca)])
        .start()
        .await;
    let error = |flags: &[&str]| {
        let output = get_lock(&format!("https://{}", proxy.grpc), flags);
        assert_eq!(output.code, 69, "{}", output.stderr);
        output.stderr
    };

    assert_explained(
        &error(&["--ca-file", path_str(&other_files.ca)]),
        &["not signed by a trusted CA", "--ca-file"],
    );

    let ca = ["--ca-file", path_str(&files.ca)];
    assert_explained(
        &error(&[&ca[..], &["--server-name", "b"]].concat()),
        &["only valid for 127.0.0.1", "--server-name"],
    );

    // The client may see the proxy's alert, or only that the connection has closed.
    let untrusted =
        ["--cert-file", path_str(&other_files.cert), "--key-file", path_str(&other_files.key)];
    assert_explained(&error(&[&ca[..], &untrusted].concat()), &[]);
    proxy.wait_for_log("the peer rejected the presented").await;

    use_ca_as_server_certificate(&files);
    proxy.process.signal(Signal::SIGHUP);
    proxy.wait_for_log("reloaded the TLS certificates").await;
    assert_explained(
        &error(&["--ca-file", path_str(&files.cert)]),
        &["a CA certificate is used as a server", "CA:FALSE"],
    );
}

#[test]
fn redis_errors_name_the_key_to_set() {
    let files = Certificates::new();
    let other_files = Certificates::new();
    let redis = files.server("yes");
    let check = |flags: &[&str]| {
        let mut check = redlockd();
        check.args([
            "check",
            "--nodes-urls",
            &format!("rediss://{}", redis.address()),
            "--fencing-counter",
            "quorum",
        ]);
        let output: CommandOutput = check.args(flags).output().unwrap().into();
        (output.stdout + &output.stderr).split_whitespace().collect::<Vec<_>>().join(" ")
    };

    assert_explained(
        &check(&["--nodes-tls-ca-file", path_str(&other_files.ca)]),
        &["trusted CA", "nodes.tls_ca_file"],
    );

    let mismatched = [
        "--nodes-tls-cert-file",
        path_str(&files.cert),
        "--nodes-tls-key-file",
        path_str(&other_files.key),
    ];
    assert_explained(&check(&mismatched), &["the private key does not belong to the certificate"]);
}
