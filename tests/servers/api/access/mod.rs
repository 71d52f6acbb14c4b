//! Tests TLS, client certificates and the Unix socket. The submodules cover permissions, limits,
//! revocation and the audit log.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use redlockd::client::Client;
use redlockd_server::transport::UnixSocketListener;

use crate::support::certificates::Certificates;
use crate::support::*;

mod audit;
mod defaults;
mod handshakes;
mod limits;
pub mod permissions;
mod revoke;
mod rotation;
mod subtrees;
mod tls_errors;
mod waiters;

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn tls_flags(files: &Certificates) -> [&str; 4] {
    ["--tls-cert-file", path_str(&files.cert), "--tls-key-file", path_str(&files.key)]
}

/// Waits until the metrics report that `file` is rejected, or that it is not.
async fn wait_for_rejected(proxy: &Proxy, file: &str, is_rejected: bool) {
    let series = format!("redlock_file_rejected{{file=\"{file}\"}}");
    proxy.wait_for_metric(&series, u32::from(is_rejected)).await;
}

#[tokio::test]
async fn a_rejected_access_file_is_reported_in_the_metrics() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let valid = "[worker]\nusers = [\"1000\"]\nlock = [\"a\"]";
    std::fs::write(&file, valid).unwrap();
    let proxy = cluster.proxy().flags(&["--access-file", path_str(file.path())]).start().await;

    for (text, is_rejected) in [("[worker", true), (valid, false)] {
        std::fs::write(&file, text).unwrap();
        proxy.process.signal(Signal::SIGHUP);
        wait_for_rejected(&proxy, "access", is_rejected).await;
    }
}

#[tokio::test]
async fn an_access_file_that_is_empty_at_the_start_causes_a_warning() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--access-file", path_str(file.path())];

    let check = redlockd().args(["check", "--nodes-urls", &cluster.urls()[0]]).args(flags).output();
    assert_contains(&CommandOutput::from(check.unwrap()).stderr, &["has no identity"]);
    cluster.proxy().flags(&flags).start().await.wait_for_log("has no identity").await;
}

/// Acquires and releases a lock with `redlockd run`.
fn acquire(server: &str, args: &[&str]) -> CommandOutput {
    let command = ["run", "a", "-w", "1m", "--server", server];
    redlockd().args(command).args(args).args(["--", "true"]).output().unwrap().into()
}

/// Reads a lock with `redlockd get`.
fn get_lock(server: &str, args: &[&str]) -> CommandOutput {
    redlockd().args(["get", "a", "--server", server]).args(args).output().unwrap().into()
}

#[tokio::test]
async fn stalled_tls_handshakes_do_not_block_other_clients() {
    use std::io::Write;

    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let files = Certificates::new();
    let proxy = cluster.proxy().flags(&tls_flags(&files)).start().await;

    let stall = |_| {
        let mut connection = std::net::TcpStream::connect(proxy.grpc).unwrap();
        // The first byte of a ClientHello.
        connection.write_all(&[0x16]).unwrap();
        connection
    };
    let _stalled: Vec<_> = (0..16).map(stall).collect();

    let output = acquire(&format!("https://{}", proxy.grpc), &["--ca-file", path_str(&files.ca)]);
    assert_eq!(output.code, 0, "{}", output.stderr);
}

#[tokio::test]
async fn tls_port_serves_tls_clients_and_rejects_misconfigured_ones() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let files = Certificates::new();
    let other_files = Certificates::new();
    let cert = files.file("client.pem");
    let key = files.file("client-key.pem");
    files.sign("worker", &cert, &key);
    let tls_proxy = || cluster.proxy().flags(&tls_flags(&files));
    let proxy = tls_proxy().flags(&["--tls-client-ca-file", path_str(&files.ca)]).start().await;
    let url = format!("https://{}", proxy.grpc);

    let ca = ["--ca-file", path_str(&files.ca)];
    let identity = ["--cert-file", path_str(&cert), "--key-file", path_str(&key)];
    let output = acquire(&url, &[&ca[..], &identity].concat());
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert_contains(&acquire(&url, &ca).stderr, &["client certificate is required"]);

    let client = Client::builder([url.clone()])
        .ca_file(&files.ca)
        .identity_files(&cert, &key)
        .connect()
        .await
        .unwrap();
    client.lock("b").acquire().await.unwrap().release().await.unwrap();
    client.shutdown().await;

    let refusals: [(&str, &[&str], &[&str]); 5] = [
        (&url, &["--ca-file", path_str(&other_files.ca)], &["certificate"]),
        (&url, &["--ca-file", path_str(&files.key)], &[]),
        (&url, &["--ca-file", "/nowhere"], &["/nowhere", "No such file"]),
        (
            &url,
            &[&ca[..], &["--cert-file", path_str(&cert)]].concat(),
            &["must be configured together"],
        ),
        (&proxy.url(), &[], &["https://"]),
    ];
    for (server, args, fragments) in refusals {
        let output = get_lock(server, args);
        assert_eq!(output.code, 69, "{args:?}: {}", output.stderr);
        assert_contains(&output.stderr, fragments);
    }

    assert_contains(&proxy.log(), &["the client uses plaintext, but this port requires TLS"]);
    assert!(proxy.metric("redlock_tls_handshakes_total{outcome=\"ok\"}").await >= 3.0);
    assert!(proxy.metric("redlock_tls_handshakes_total{outcome=\"plaintext\"}").await >= 1.0);
    assert!(proxy.metric("redlock_tls_handshakes_total{outcome=\"failed\"}").await >= 1.0);

    let both = tls_proxy().flags(&["--tls-plaintext", "true"]).start().await;
    assert_eq!(acquire(&both.url(), &[]).code, 0);
    assert_eq!(acquire(&format!("https://{}", both.grpc), &ca).code, 0);

    let plain = cluster.proxy().start().await;
    assert_eq!(get_lock(&format!("https://{}", plain.grpc), &ca).code, 69);
    assert_contains(&plain.log(), &["the client uses TLS, but this port has no certificate"]);
}

/// The load opens a new connection for every lock, and trusts both the old and the new CA.
#[tokio::test]
async fn certificates_reload_under_load_and_invalid_ones_are_ignored() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let files = Certificates::new();
    let new_files = Certificates::new();
    let proxy = cluster.proxy().flags(&tls_flags(&files)).start().await;

    let url = format!("https://{}", proxy.grpc);
    let both = files.file("both.pem");
    let authorities = [&files.ca, &new_files.ca].map(|ca| std::fs::read_to_string(ca).unwrap());
    std::fs::write(&both, authorities.concat()).unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let cycles = Arc::new(AtomicUsize::new(0));
    let load = tokio::spawn({
        let url = url.clone();
        let stop = stop.clone();
        let cycles = cycles.clone();
        async move {
            while !stop.load(Ordering::Relaxed) {
                let client = Client::builder([url.clone()])
                    .ca_file(&both)
                    .open_timeout(TEST_TIMEOUT)
                    .connect()
                    .await
                    .expect("every connection succeeds");
                let lease = client.lock("a").acquire().await.expect("every acquire succeeds");
                lease.release().await.expect("every release succeeds");
                client.shutdown().await;
                cycles.fetch_add(1, Ordering::Relaxed);
            }
        }
    });

    let wait_for_progress = async || {
        let before = cycles.load(Ordering::Relaxed);
        until("the load to go on", || async {
            (cycles.load(Ordering::Relaxed) > before + 3).then_some(())
        })
        .await;
    };
    let is_trusted_by = |ca: &Path| {
        let output = redlockd()
            .args(["nodes", "--server", &url, "--ca-file", path_str(ca)])
            .output()
            .unwrap();
        output.status.success()
    };
    wait_for_progress().await;

    // Replace the certificate but not its key. The old certificate must stay in use.
    std::fs::write(&files.cert, std::fs::read(&new_files.cert).unwrap()).unwrap();
    until("the reload error to be reported", || async {
        proxy.process.signal(Signal::SIGHUP);
        tokio::time::sleep(Duration::from_millis(200)).await;
        proxy
            .log()
            .contains("cannot load the changed TLS files; using the previous certificates")
            .then_some(())
    })
    .await;
    wait_for_progress().await;
    assert!(is_trusted_by(&files.ca));
    assert!(!is_trusted_by(&new_files.ca));
    wait_for_rejected(&proxy, "tls", true).await;

    std::fs::write(&files.key, std::fs::read(&new_files.key).unwrap()).unwrap();
    proxy.process.signal(Signal::SIGHUP);
    until("the new certificate", || async { is_trusted_by(&new_files.ca).then_some(()) }).await;
    assert!(!is_trusted_by(&files.ca));
    wait_for_rejected(&proxy, "tls", false).await;

    wait_for_progress().await;
    stop.store(true, Ordering::Relaxed);
    load.await.unwrap();
}

#[tokio::test]
async fn reloaded_client_ca_applies_to_new_connections() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let files = Certificates::new();
    let new_files = Certificates::new();
    let client_ca = files.file("client-ca.pem");
    let access = files.file("access.toml");
    std::fs::copy(&files.ca, &client_ca).unwrap();
    std::fs::write(&access, "[worker]\ncertificates = [\"dns:worker\"]\nlock = [\"*\"]\n").unwrap();

    let more = ["--tls-client-ca-file", path_str(&client_ca), "--access-file", path_str(&access)];
    let proxy = cluster.proxy().flags(&tls_flags(&files)).flags(&more).start().await;

    let accepts_client_of = |issuer: &Certificates| {
        let cert = issuer.file("client.pem");
        let key = issuer.file("client-key.pem");
        issuer.sign("worker", &cert, &key);
        let args = [
            "--ca-file",
            path_str(&files.ca),
            "--cert-file",
            path_str(&cert),
            "--key-file",
            path_str(&key),
        ];
        get_lock(&format!("https://{}", proxy.grpc), &args).code == 0
    };

    assert!(accepts_client_of(&files));
    assert!(!accepts_client_of(&new_files));

    // A certificate with only an IP address has no name that an identity could list.
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path_str(path));
    let args = ["--ca-file", ca, "--cert-file", cert, "--key-file", key];
    let unnamed = get_lock(&format!("https://{}", proxy.grpc), &args);
    assert_contains(&unnamed.stderr, &["has no URI or DNS name"]);

    std::fs::copy(&new_files.ca, &client_ca).unwrap();
    proxy.process.signal(Signal::SIGHUP);
    until("the other CA", || async { accepts_client_of(&new_files).then_some(()) }).await;
    assert!(!accepts_client_of(&files));
}

#[tokio::test]
async fn unix_socket_serves_local_clients() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("s");

    // Leave a stale socket file, as a killed proxy would.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let mut proxy = cluster.proxy().flags(&["--socket", path_str(&path)]).start().await;
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);

    let url = format!("unix:{}", path.display());
    let output = acquire(&url, &[]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    let output: CommandOutput =
        redlockd().args(["run", "--server", &url, "job", "--", "true"]).output().unwrap().into();
    assert_eq!(output.code, 0, "{}", output.stderr);

    let serve_on = |socket: &str| -> CommandOutput {
        redlockd()
            .args(["serve", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"])
            .args(["--socket", socket, "--nodes-urls", &cluster.urls().join(",")])
            .output()
            .unwrap()
            .into()
    };

    let file = directory.path().join("no socket");
    std::fs::write(&file, "precious").unwrap();
    for taken in [&path, &file] {
        let output = serve_on(path_str(taken));
        assert_eq!(output.code, 69, "{}", output.stderr);
        assert_contains(&output.stderr, &[path_str(taken), "in use"]);
    }

    assert_eq!(std::fs::read_to_string(&file).unwrap(), "precious");
    assert_eq!(acquire(&url, &[]).code, 0, "the first proxy still serves");

    proxy.process.signal(Signal::SIGTERM);
    proxy.process.wait_for_exit().await;
    assert!(!path.exists(), "the proxy removes its socket");
}

/// Uses a datagram socket to cause the error, because file permissions do not restrict root.
#[tokio::test]
async fn a_live_unix_socket_is_kept_if_connecting_to_it_fails() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("s");
    let _live = UnixDatagram::bind(&path).unwrap();

    let Err(error) = UnixSocketListener::bind(&path) else { panic!("the socket was replaced") };
    assert_contains(&error, &["in use"]);
    UnixDatagram::unbound().unwrap().connect(&path).unwrap();
}

/// Prometheus and health probes use HTTP/1.1, so this test does too.
#[tokio::test]
async fn metrics_and_probes_use_tls_when_configured() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let files = Certificates::new();
    let proxy =
        cluster.proxy().flags(&tls_flags(&files)).flags(&["--tls-metrics", "true"]).spawn().await;

    let get = |path: &str| {
        let url = format!("https://{}{path}", proxy.http);
        std::process::Command::new("curl")
            .args(["--silent", "--fail", "--http1.1", "--noproxy", "*"])
            .args(["--header", "Host: locks.example.com", "--cacert", path_str(&files.ca), &url])
            .output()
            .unwrap()
    };
    until("the proxy to be ready", || async { get("/readyz").status.success().then_some(()) })
        .await;

    assert_contains(
        &String::from_utf8_lossy(&get("/metrics").stdout),
        &["redlock_build_info", "redlock_tls_handshakes_total"],
    );
    assert_contains(&String::from_utf8_lossy(&get("/").stdout), &["Locks are granted"]);
    assert_eq!(proxy.http_get("/livez").await.0, 0, "nothing is answered in plain text");
}
