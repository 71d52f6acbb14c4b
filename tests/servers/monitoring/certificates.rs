//! Tests that the metrics and `check` report the expiry of every certificate chain.

use std::ops::Range;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use crate::cluster::node_connections::StartTlsServer;
use crate::support::certificates::Certificates;
use crate::support::*;

const DAY: u64 = 24 * 3_600;

/// Returns the Unix times of a certificate with this age and remaining time, in days.
fn period(age: u64, left: u64) -> Range<u64> {
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    now - age * DAY..now + left * DAY
}

/// The flags of a proxy with a certificate for its clients and one for its only node.
struct TlsSetup {
    redis: Redis,
    flags: Vec<String>,
    _files: Certificates,
}

impl TlsSetup {
    fn new([own, client, server]: [Range<u64>; 3]) -> Self {
        let files = Certificates::new();
        let [own_cert, own_key, client_cert, client_key] =
            ["own.crt", "own.key", "client.crt", "client.key"].map(|name| files.file(name));
        files.sign_for_period(own, &own_cert, &own_key);
        files.sign_for_period(client, &client_cert, &client_key);
        files.sign_for_period(server, &files.cert, &files.key);
        let redis = files.server("yes");

        let flag = |name: &str, path: &PathBuf| format!("--{name}={}", path.display());
        let flags = vec![
            format!("--nodes-urls=rediss://{}", redis.address()),
            "--nodes-on-data-loss=resume".to_owned(),
            flag("nodes-tls-ca-file", &files.ca),
            flag("nodes-tls-cert-file", &client_cert),
            flag("nodes-tls-key-file", &client_key),
            flag("tls-cert-file", &own_cert),
            flag("tls-key-file", &own_key),
            "--tls-plaintext=true".to_owned(),
        ];
        Self { redis, flags, _files: files }
    }

    fn check(&self) -> CommandOutput {
        redlockd().arg("check").args(&self.flags).args(PATIENT).output().unwrap().into()
    }
}

#[tokio::test]
async fn each_chain_has_its_own_metrics() {
    let [own, client, server] = [period(1, 10), period(2, 20), period(3, 30)];
    let setup = TlsSetup::new([own.clone(), client.clone(), server.clone()]);
    let flags: Vec<&str> = setup.flags.iter().flat_map(|flag| flag.splitn(2, '=')).collect();
    let proxy = Proxy::builder().flags(&flags).patient().start().await;

    let labels = |side| format!(r#"{{node="{}",side="{side}"}}"#, setup.redis.address());
    for (prefix, labels, period) in [
        ("redlock_tls", String::new(), own),
        ("redlock_node", labels("client"), client),
        ("redlock_node", labels("server"), server),
    ] {
        for (bound, time) in [("start", period.start), ("end", period.end)] {
            let series = format!("{prefix}_certificate_{bound}_seconds{labels}");
            until(&series, || async { (proxy.metric(&series).await == time as f64).then_some(()) })
                .await;
        }
    }
}

#[test]
fn check_warns_about_each_chain_that_should_have_been_renewed() {
    let setup = TlsSetup::new([period(360, 5), period(361, 4), period(362, 3)]);

    assert_contains(
        &setup.check().stderr,
        &[
            "tls.cert_file: the certificate expires in 4d23h",
            "client.crt: the certificate expires in 3d23h",
            &format!("Redis server {}: the certificate expires in 2d23h", setup.redis.address()),
        ],
    );
}

#[test]
fn check_accepts_certificates_whose_renewal_by_vault_is_not_overdue() {
    let output = TlsSetup::new([period(19, 1), period(19, 1), period(19, 1)]).check();

    assert_eq!(output.stderr, "");
}

#[tokio::test]
async fn an_expired_server_certificate_is_logged_once() {
    let files = Certificates::new();
    files.sign_for_period(period(10, 0).start..period(1, 0).start, &files.cert, &files.key);
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path.to_str().unwrap());
    let port = free_port().to_string();
    let tls = ["--tls-port", &port, "--tls-cert-file", cert, "--tls-key-file", key];
    let _redis = Redis::start(&[&tls[..], &["--tls-auth-clients", "no"]].concat());

    let builder = Proxy::builder().urls(&[format!("rediss://127.0.0.1:{port}")]).patient();
    let proxy = builder.flags(&["--nodes-tls-ca-file", ca]).spawn().await;

    // The backoff spreads these attempts over several seconds.
    until("ten failed connections", || async {
        let failures = proxy.metric_sum("redlock_node_errors_total", r#"kind="connect""#).await;
        (failures >= 10.0).then_some(())
    })
    .await;

    let log = proxy.log();
    let outages = log.lines().filter(|line| line.contains("node is down"));
    assert_eq!(outages.filter(|line| line.contains("certificate expired")).count(), 1, "{log}");
}
