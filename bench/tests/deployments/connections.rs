//! Checks that the load reaches secured servers, and continues through their failures.

use redlockd::dev::redis_cluster::RedisCluster;

use super::certificates::Certificates;
use super::*;

const PROXY_TARGETS: &str = "--targets unary,json,tonic,stream";

#[test]
fn every_proxy_target_presents_a_client_certificate() {
    let files = Certificates::new();
    files.sign("load.test", &files.cert, &files.key);
    let access = files.file("access.toml");
    fs::write(&access, "[load]\ncertificates = [\"dns:load.test\"]\nlock = [\"own/*\"]\n").unwrap();
    let [ca, cert, key, access] =
        [&files.ca, &files.cert, &files.key, &access].map(|file| file.display());

    let cluster = start_nodes(1);
    let proxy = Proxy::start(
        &urls(&cluster.nodes),
        &format!(
            "--nodes-on-data-loss resume --access-file {access} --tls-client-ca-file {ca} \
             --tls-cert-file {cert} --tls-key-file {key}"
        ),
    );

    // Each error names the flag that is missing next.
    let mut flags = format!("--server https://{} {PROXY_TARGETS} {SHORT} --strict", proxy.address);
    for (flag, value) in [
        ("--ca-file", ca.to_string()),
        ("--server-name", "load.test".to_owned()),
        ("--cert-file", format!("{cert} --key-file {key}")),
        ("--name-prefix", "own/".to_owned()),
    ] {
        Load::start(&flags).expect_failure(flag);
        flags += &format!(" {flag} {value}");
    }
    assert_eq!(Load::start(&flags).expect_success().rows.len(), 4);
}

#[test]
fn every_proxy_target_reaches_a_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("socket").display().to_string();
    let cluster = start_nodes(1);
    let flags = format!("--nodes-on-data-loss resume --socket {socket}");
    let _proxy = Proxy::start(&urls(&cluster.nodes), &flags);

    let load = Load::start(&format!("--server unix:{socket} {PROXY_TARGETS} {SHORT} --strict"));
    assert_eq!(load.expect_success().rows.len(), 4);
}

#[test]
fn a_session_reconnects_to_a_restarted_proxy() {
    let cluster = start_nodes(1);
    let nodes = urls(&cluster.nodes);
    bootstrap(&nodes, "");
    let mut proxy = Proxy::start(&nodes, "");
    let flags = format!("--targets stream --rate 50 --hold 20ms {ENDLESS}");
    let load = Load::start(&format!("--server {} {flags}", proxy.address));
    proxy.metrics.wait_for_more_grants(10);

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        send_signal(proxy.process.id(), signal);
        proxy.process.wait().unwrap();
        proxy = Proxy::start_at(&proxy.address, &nodes, "");
        proxy.metrics.wait_for_more_grants(10);
    }
    load.interrupt();
}

#[test]
fn a_run_starts_with_a_minority_of_the_nodes_down() {
    let cluster = start_nodes(3);
    let nodes = urls(&cluster.nodes);
    bootstrap(&nodes, "--nodes-names a,b,c");

    // Unlike the port of a killed server, a reserved one cannot be taken by another test.
    let down = format!("redis://127.0.0.1:{}", ports::free_port());
    let nodes = format!("{down},{}", urls(&cluster.nodes[1..]));
    let proxy = Proxy::start(&nodes, "--nodes-names a,b,c");

    let flags = format!("--nodes {nodes} --targets unary {SHORT} --strict");
    for choice in [&format!("--server {}", proxy.address), "-- --nodes-names a,b,c"] {
        let results = Load::start(&format!("{flags} {choice}")).expect_success();
        assert_eq!(results.checks.servers_swept, 2);
    }
    Load::start(&format!("--nodes {down}")).expect_failure("a majority");
}

/// Starts a Redis Cluster with TLS and the documented ACL. Returns it with a URL whose only seed is
/// member 0.
fn start_secured_cluster(files: &Certificates) -> (RedisCluster, String) {
    // The members announce IP addresses, for which this certificate is not valid.
    files.sign("localhost", &files.cert, &files.key);
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|file| file.display());
    let ports = [(); 6].map(|()| ports::free_port());
    let cluster = RedisCluster::start(None, 3, 1, |member| {
        let options = format!(
            "--tls-port {} --tls-cluster yes --tls-replication yes --tls-auth-clients no \
             --tls-cert-file {cert} --tls-key-file {key} --tls-ca-cert-file {ca}",
            ports[member]
        );
        options.split(' ').map(str::to_owned).collect()
    })
    .unwrap();

    let docs = include_str!("../../../docs/operations.md");
    let acl = docs.lines().find(|line| line.contains(" +cluster|slots ")).unwrap();
    let acl = acl.replace(">password", ">s3cret");
    for member in 0..ports.len() {
        cluster.command(member, &acl.split(' ').collect::<Vec<_>>()).unwrap();
    }
    (cluster, format!("rediss+cluster://localhost:{}", ports[0]))
}

#[test]
fn a_cluster_with_tls_and_a_password_is_loaded_through_a_failover() {
    let files = Certificates::new();
    let (mut cluster, url) = start_secured_cluster(&files);
    let password = files.file("password");
    fs::write(&password, "s3cret\n").unwrap();
    let tls = format!("--nodes-tls-ca-file {}", files.ca.display());
    let login =
        format!("{tls} --nodes-username proxy --nodes-password-file={}", password.display());
    bootstrap(&url, &login);

    Load::start(&format!("--cluster {url}")).expect_failure("--nodes-tls-ca-file");
    let wrong = url.replace("://", "://proxy:mistyped@");
    let text = Load::start(&format!("--cluster {wrong} -- {tls}")).expect_failure("WRONGPASS");
    assert!(!text.contains("mistyped"), "{text}");

    let results = Load::start(&format!("--cluster {url} {SHORT} -- {login}")).expect_success();
    assert_eq!((results.rows.len(), results.checks.servers_swept), (3, 3));

    let proxy = Proxy::start(&url, &login);
    let load = Load::start(&format!(
        "--server {} --cluster {url} --targets stream --names uniform:20 --hold 100ms --rate 50 \
         {ENDLESS} -- {login}",
        proxy.address
    ));
    proxy.metrics.wait_for_more_grants(20);

    let replica = cluster.replica_of(0).unwrap();
    cluster.kill(0);
    cluster.promote(replica, &["TAKEOVER"]).unwrap();
    let id = cluster.id(replica).unwrap();
    wait_until("the other primaries to notice the failover", || {
        [1, 2].into_iter().all(|member| {
            let lines = cluster.command(member, &["CLUSTER", "NODES"]).unwrap().concat();
            lines.lines().any(|line| line.starts_with(&id) && line.contains(" 0-"))
        })
    });
    proxy.metrics.wait_for_more_grants(50);

    let after = load.interrupt();
    assert!(after.checks.tokens > 0, "{after:?}");
    assert_eq!(after.shards.len(), 3);
    assert_ne!(after.shards[0].primary, results.shards[0].primary);
    assert_eq!(cluster.command(1, &["ACL", "LOG"]).unwrap(), [""; 0]);
}
