//! Tests that a proxy keeps serving, and reports the cause, when a stream or file blocks or it
//! reaches a limit of its process.

use std::io::Read;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use serde_json::Value;

use crate::cluster::node_connections::StartTlsServer;
use crate::support::certificates::Certificates;
use crate::support::*;

/// Replaces the file at `path` with a pipe without a peer, on which `open` blocks.
fn stall(path: &Path) {
    let pipe = path.with_extension("pipe");
    nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
    std::fs::rename(pipe, path).unwrap();
}

/// Changes a soft limit of the running proxy, such as `--fsize=100:`.
fn set_limit(proxy: &Proxy, limit: &str) {
    let pid = format!("--pid={}", proxy.process.id());
    assert!(Command::new("prlimit").args([&pid, limit]).status().unwrap().success());
}

async fn assert_shuts_down(proxy: &mut Proxy, exit_code: i32) {
    proxy.process.signal(Signal::SIGTERM);
    assert_eq!(proxy.process.wait_for_exit().await.code(), Some(exit_code));
}

#[tokio::test]
async fn a_proxy_whose_output_nobody_reads_grants_locks_and_shuts_down() {
    let builder = Deployment::nodes(1).patient().flags(&["--log-level", "redlockd_cluster=debug"]);
    let Deployment { cluster: _cluster, mut proxy } = builder.start().await;
    let (_reader, writer) = full_pipe();
    proxy.replace_with(redlockd().stdout(writer.try_clone().unwrap()).stderr(writer)).await;
    proxy.ready().await;

    let client = proxy.client().await;
    for round in 0.. {
        let grant = async |number: u32| {
            granted(&mut client.clone(), request_for(&format!("{round:0250}/{number:0250}"))).await
        };
        futures::future::join_all((0..100).map(grant)).await;
        if proxy.metric("redlock_log_lines_dropped_total").await > 0.0 {
            break;
        }
        assert!(round < 100, "no line was dropped");
    }
    assert_shuts_down(&mut proxy, 0).await;
}

#[test]
fn the_last_error_follows_the_queued_log_lines() {
    // The startup checks warn about an even number of nodes.
    let nodes = [Redis::start(&[]), Redis::start(&[])];
    let urls = nodes.each_ref().map(Redis::url).join(",");
    let (mut reader, writer) = full_pipe();
    let mut command = redlockd();
    command.args(["serve", "--nodes-urls", &urls, "--audit-file", "/no/such/folder/audit"]);
    command.args(["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"]);
    command.stdout(std::process::Stdio::piped());
    let mut proxy = Process::spawn(command.stderr(writer));
    drop(command);

    // The proxy opens the audit log right after it has announced its addresses.
    proxy.stdout().read_exact(&mut [0]).unwrap();
    let mut log = String::new();
    reader.read_to_string(&mut log).unwrap();

    assert_contains(log.trim_start(), &["WARN"]);
    assert_contains(log.lines().last().unwrap(), &["redlockd: audit.file"]);
}

#[tokio::test]
async fn a_proxy_whose_files_have_all_stalled_reconnects_grants_locks_and_shuts_down() {
    let files = Certificates::new();
    let node = files.server("no");
    node.cli(&["ACL", "SETUSER", "proxy", "on", ">hush", "~*", "&*", "+@all"]);

    let read = |path: &Path| std::fs::read_to_string(path).unwrap();
    let access = format!("[test]\nusers = [\"{}\"]\nlock = [\"*\"]", nix::unistd::getuid());
    let stalling = [
        ("--config", String::new(), "the configuration file"),
        ("--nodes-password-file", "hush".to_owned(), "a password file"),
        ("--nodes-tls-ca-file", read(&files.ca), "the TLS files for Redis"),
        ("--tls-cert-file", read(&files.cert), "the TLS files"),
        ("--access-file", access, "the access file"),
    ];
    let socket = files.file("socket");
    let mut builder = Proxy::builder()
        .urls(&[format!("rediss://{}", node.address())])
        .flags(&["--nodes-username", "proxy", "--nodes-on-data-loss", "resume"])
        .flags(&["--tls-key-file", files.key.to_str().unwrap()])
        .flags(&["--socket", socket.to_str().unwrap()])
        .patient();
    for (flag, content, _) in &stalling {
        std::fs::write(files.file(flag), content).unwrap();
        builder = builder.flags(&[flag, files.file(flag).to_str().unwrap()]);
    }
    let mut proxy = builder.start().await;

    stalling.iter().for_each(|(flag, ..)| stall(&files.file(flag)));
    proxy.process.signal(Signal::SIGHUP);
    for (.., subject) in &stalling {
        proxy.wait_for_log(&format!("access to {subject} has stalled")).await;
    }

    for reconnects in 1..=3 {
        node.cli(&["CLIENT", "KILL", "USER", "proxy"]);
        until("a new connection", || async {
            (proxy.log().matches("connected to the Redis server").count() > reconnects)
                .then_some(())
        })
        .await;
    }
    proxy.ready().await;
    let server = format!("--server=unix:{}", socket.display());
    assert!(redlockd().args(["acquire", &server, "a"]).output().unwrap().status.success());

    let threads = std::fs::read_dir(format!("/proc/{}/task", proxy.process.id())).unwrap();
    let names = threads.map(|thread| read(&thread.unwrap().path().join("comm")));
    assert_eq!(names.filter(|name| name == "files\n").count(), stalling.len());
    assert_shuts_down(&mut proxy, 0).await;
    assert!(!socket.exists());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_proxy_whose_start_has_stalled_obeys_sigterm() {
    let (node, folder) = (Redis::start(&[]), tempfile::tempdir().unwrap());
    let audit = folder.path().join("audit");
    stall(&audit);

    let builder = Proxy::builder().urls(&[node.url()]);
    let mut proxy = builder.flags(&["--audit-file", audit.to_str().unwrap()]).spawn().await;

    assert_shuts_down(&mut proxy, 1).await;
    assert_contains(&proxy.log(), &["the shutdown has stalled"]);
}

#[tokio::test]
async fn the_audit_log_counts_exactly_the_entries_beyond_a_file_size_limit() {
    const LOST: u32 = 5;
    let audit = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-file", audit.path().to_str().unwrap(), "--audit-leases", "true"];
    let deployment = Deployment::nodes(1).patient().flags(&flags).start().await;
    let (proxy, mut client) = (&deployment.proxy, deployment.proxy.client().await);
    let entry = async |event: &str| {
        let text = std::fs::read_to_string(audit.path()).unwrap();
        let mut entries = text.lines().flat_map(serde_json::from_str::<Value>);
        entries.find(|entry| entry["event"] == event)
    };
    until("the first entry", || entry("start")).await;

    // The file ends within the next line.
    set_limit(proxy, &format!("--fsize={}:", audit.as_file().metadata().unwrap().len() + 20));
    for number in 1..=LOST {
        granted(&mut client, request_for(&number.to_string())).await;
        until("the loss", || async {
            (proxy.metric("redlock_audit_dropped_total").await >= f64::from(number)).then_some(())
        })
        .await;
    }
    set_limit(proxy, "--fsize=unlimited:");

    assert_eq!(until("the gap", || entry("gap")).await["count"], LOST);
}

#[tokio::test]
async fn a_connection_beyond_the_limit_is_logged_and_counted() {
    let Deployment { cluster: _cluster, mut proxy } = Deployment::nodes(1).patient().start().await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new("prlimit");
    command.args(["--nofile=160", PROGRAM]).stdout(std::process::Stdio::null());
    proxy.replace_with(command.stderr(log.reopen().unwrap())).await;
    proxy.ready().await;

    // The limit is three quarters of 160 - 120.
    let _connections = [(); 32].map(|()| std::net::TcpStream::connect(proxy.grpc).unwrap());
    proxy.wait_for_metric("redlock_connections_refused_total", 2).await;
    assert_contains(&run(&proxy, &["acquire", "a"]).stderr, &["connection limit"]);

    assert_shuts_down(&mut proxy, 0).await;
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert_eq!(log.matches("limit=30").count(), 1, "{log}");
}
