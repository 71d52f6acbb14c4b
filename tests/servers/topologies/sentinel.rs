//! Tests nodes that real Sentinels monitor.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use redlockd::proto::{AcquireRequest, NodeState, WatchEventKind};

use crate::features::{next_of_kind, watch_all};
use crate::fixture::*;
use crate::setup::run_on_nodes;
use crate::support::certificates::Certificates;
use crate::support::fault_gate::{FaultGate, in_front_of_all};
use crate::support::*;

/// A Sentinel that monitors one service named `main`.
pub struct Sentinel {
    port: u16,
    _process: Process,
    _directory: tempfile::TempDir,
}

impl Sentinel {
    async fn start(primary_port: u16, settings: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let port = free_port();
        let file = directory.path().join("sentinel.conf");
        let text = format!(
            "bind 127.0.0.1\nport {port}\nsentinel monitor main 127.0.0.1 {primary_port} 2\n{settings}"
        );
        std::fs::write(&file, text).unwrap();

        let mut command = Command::new(server_program());
        let process = Process::spawn(command.arg(file).arg("--sentinel").stdout(Stdio::null()));
        until("a Sentinel", || async { std::net::TcpStream::connect(("127.0.0.1", port)).ok() })
            .await;
        Self { port, _process: process, _directory: directory }
    }

    pub async fn fail_over(&self) {
        until("the failover to start", || async {
            (self.cli(&["SENTINEL", "FAILOVER", "main"]).trim() == "OK").then_some(())
        })
        .await;
    }

    fn cli(&self, args: &[&str]) -> String {
        let output = redis_cli_command().args(["-p", &self.port.to_string()]).args(args).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }
}

pub fn start_redis(options: &[&str]) -> Redis {
    Redis::start_program(&server_program(), options, &[])
}

pub async fn three_sentinels(primary: &Redis, settings: &str) -> Vec<Sentinel> {
    let mut sentinels = Vec::new();
    for _ in 0..3 {
        sentinels.push(Sentinel::start(primary.port, settings).await);
    }
    sentinels
}

/// Waits until the Sentinels know each other and this many replicas.
pub async fn wait_for_discovery(sentinels: &[Sentinel], replicas: usize) {
    let known = format!("slaves={replicas},sentinels={}", sentinels.len());
    for sentinel in sentinels {
        until("the Sentinels to know each other", || async {
            sentinel.cli(&["INFO", "sentinel"]).contains(&known).then_some(())
        })
        .await;
    }
}

pub fn url(ports: impl IntoIterator<Item = u16>) -> String {
    let hosts: Vec<String> = ports.into_iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("redis+sentinel://{}/main", hosts.join(","))
}

pub fn ports(sentinels: &[Sentinel]) -> Vec<u16> {
    sentinels.iter().map(|sentinel| sentinel.port).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_use_of_the_only_node_needs_every_sentinel() {
    let primary = start_redis(&["--repl-diskless-sync-delay", "0"]);
    let replica = start_redis(&["--replicaof", "127.0.0.1", &primary.port.to_string()]);
    until("the replica", || async { (replica.info("master_link_status") == "up").then_some(()) })
        .await;
    let mut sentinels = three_sentinels(&primary, "").await;
    sentinels.extend(three_sentinels(&primary, "").await);
    wait_for_discovery(&sentinels, 1).await;

    let refused = run_on_nodes("bootstrap", &url(ports(&sentinels[..3])), &[]);
    assert_contains(&refused.stderr, &["unsafe unfenced-primary", "List every Sentinel"]);
    bootstrap_and_serve(&url(ports(&sentinels)), &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_misses_a_planned_failover_causes_no_overlap() {
    let flags = ["--limits-max-ttl", "3s", "--nodes-failover-margin", "10s"];
    let primary = start_redis(&["--repl-diskless-sync-delay", "0"]);
    let replica = start_redis(&["--replicaof", "127.0.0.1", &primary.port.to_string()]);
    until("the replica", || async { (replica.info("master_link_status") == "up").then_some(()) })
        .await;
    let sentinels = three_sentinels(&primary, "").await;
    wait_for_discovery(&sentinels, 1).await;

    let gates = in_front_of_all(ports(&sentinels)).await;
    let stale =
        bootstrap_and_serve(&url(gates.iter().map(|gate| gate.address.port())), &flags).await;
    let current = patient_proxy(&url(ports(&sentinels))).flags(&flags).start().await;

    let request = AcquireRequest { ttl: seconds(3), ..request_for("job") };
    let lease = granted(&mut stale.client().await, request.clone()).await;
    let ttl = Duration::from_secs(3);
    let deadline = Instant::now() + Duration::from_secs(14);
    let renewals =
        tokio::spawn(renew_until(stale.client().await, lease.lock_id.clone(), ttl, deadline));

    gates.iter().for_each(FaultGate::hold_replies);
    sentinels[0].fail_over().await;
    wait_for_node(&current, 0, "the new primary", |node| node.primary == replica.address()).await;

    let (granted_at, next_token) = first_grant(&current, request).await;
    assert!(renewals.await.unwrap().is_none_or(|valid_until| valid_until < granted_at));
    assert!(next_token > token(&lease));

    gates.iter().for_each(FaultGate::open);
    wait_for_node(&stale, 0, "the stale proxy to follow", |node| node.primary == replica.address())
        .await;
    stale.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locking_stops_while_no_majority_answers() {
    let primary = start_redis(&[]);
    let sentinels = three_sentinels(&primary, "").await;
    let gates = in_front_of_all(ports(&sentinels)).await;
    let proxy = bootstrap_and_serve(&url(gates.iter().map(|gate| gate.address.port())), &[]).await;
    let mut client = proxy.client().await;
    let lease = granted(&mut client, long_lease("job")).await;

    gates[..2].iter().for_each(FaultGate::hold_replies);
    wait_for_node(&proxy, 0, "the confirmation to expire", |node| node.state() == NodeState::Down)
        .await;
    assert_unavailable(&acquire_error(&mut client, request_for("other")).await, &["no majority"]);

    gates[0].open();
    proxy.wait_for_voting(1).await;
    assert!(is_held(&mut client, &lease.lock_id).await, "the outage is no data loss");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_of_a_minority_is_never_written_to() {
    let stale = start_redis(&[]);
    let current = start_redis(&[]);
    let mut sentinels = Vec::new();
    for primary in [&stale, &current, &current] {
        sentinels.push(Sentinel::start(primary.port, "").await);
    }

    let proxy = bootstrap_and_serve(&url(ports(&sentinels)), &[]).await;
    granted(&mut proxy.client().await, long_lease("job")).await;

    assert_eq!(stale.cli(&["DBSIZE"]), "0");
    assert_eq!(current.cli(&["EXISTS", "lock:job"]), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sentinel_with_two_addresses_counts_once() {
    let primary = start_redis(&[]);
    let sentinel = Sentinel::start(primary.port, "").await;
    let alias = FaultGate::in_front_of(sentinel.port).await;
    let url = url([sentinel.port, alias.address.port(), free_port()]);

    let check = check(&url);
    assert_eq!(check.code, 69, "{}", check.stdout);
    assert_contains(&check.stdout, &["sentinels main", "is the same as"]);
}

fn check(url: &str) -> CommandOutput {
    redlockd().args(["check", "--nodes-urls", url]).output().unwrap().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_a_silent_sentinel_although_a_majority_responds() {
    let primary = start_redis(&[]);
    let sentinels = three_sentinels(&primary, "").await;
    let silent = FaultGate::in_front_of(sentinels[2].port).await;
    silent.hold_replies();

    let check = check(&url([sentinels[0].port, sentinels[1].port, silent.address.port()]));

    assert_eq!(check.code, 1, "{}", check.stdout);
    assert_contains(
        &check.stdout,
        &["sentinels main", &format!("{}: no response", silent.address)],
    );
    assert!(!check.stdout.contains(&format!(":{}: ", sentinels[0].port)), "{}", check.stdout);
}

#[tokio::test(flavor = "multi_thread")]
async fn check_and_the_proxy_name_an_announced_primary_that_is_silent() {
    let primary = start_redis(&[]);
    let sentinels = three_sentinels(&primary, "").await;
    let url = url(ports(&sentinels));
    primary.pause();
    let announced = format!("primary 127.0.0.1:{}", primary.port);

    let check = check(&url);
    assert_eq!(check.code, 69, "{}", check.stdout);
    assert_contains(&check.stdout, &[&announced, "announced this address"]);

    Proxy::builder().urls(&[url]).spawn().await.wait_for_log(&announced).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinels_and_primary_have_their_own_logins_over_tls() {
    let certificates = Certificates::new();
    let [cert, key, ca] = [&certificates.cert, &certificates.key, &certificates.ca]
        .map(|path| path.to_str().unwrap());
    let tls_port = free_port();
    let options = format!(
        "--tls-port {tls_port} --tls-cert-file {cert} --tls-key-file {key} --tls-auth-clients no \
         --user app on >redis-secret ~* &* +@all"
    );
    let primary = start_redis(&options.split(' ').collect::<Vec<_>>());

    let docs = include_str!("../../../docs/operations.md");
    let rules = docs.lines().find_map(|line| line.strip_prefix("ACL SETUSER watcher ")).unwrap();
    let mut sentinels = Vec::new();
    let sentinel_ports = [(); 3].map(|()| free_port());
    for port in sentinel_ports {
        let settings = format!(
            "tls-port {port}\ntls-cert-file {cert}\ntls-key-file {key}\ntls-ca-cert-file {ca}\n\
             tls-auth-clients no\ntls-replication yes\nuser default off\nuser watcher {rules}\n"
        );
        sentinels.push(Sentinel::start(tls_port, &settings).await);
    }

    let url = format!(
        "{}/2",
        url(sentinel_ports).replace("redis+sentinel://", "rediss+sentinel://app:redis-secret@")
    );
    let tls = ["--nodes-tls-ca-file", ca];
    let check: CommandOutput =
        redlockd().args(["check", "--nodes-urls", &url]).args(tls).output().unwrap().into();
    assert_contains(&check.stdout, &["nodes.sentinel_password_file"]);

    let file = certificates.file("password");
    std::fs::write(&file, "password\n").unwrap();
    let login = [
        "--nodes-sentinel-username",
        "watcher",
        "--nodes-sentinel-password-file",
        file.to_str().unwrap(),
    ];
    let proxy = bootstrap_and_serve(&url, &[&tls[..], &login].concat()).await;
    granted(&mut proxy.client().await, long_lease("job")).await;

    assert_eq!(primary.cli(&["-n", "2", "EXISTS", "lock:job"]), "1");
    let log = proxy.log();
    assert!(!log.contains("redis-secret"), "{log}");
    assert!(!log.contains("pub/sub"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_epoch_with_the_same_primary_is_a_failover() {
    let primary = start_redis(&[]);
    let sentinels = three_sentinels(&primary, "").await;
    drop(bootstrap_and_serve(&url(ports(&sentinels)), &[]).await);
    drop(sentinels);

    let later = three_sentinels(&primary, "sentinel config-epoch main 2").await;
    let proxy = patient_proxy(&url(ports(&later))).spawn().await;
    wait_for_node(&proxy, 0, "a quarantine", |node| node.quarantine_left.is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_behind_sentinel_recovers_from_a_killed_connection() {
    let primary = start_redis(&[]);
    let sentinels = three_sentinels(&primary, "").await;
    let proxy = bootstrap_and_serve(&url(ports(&sentinels)), &[]).await;
    let mut events = watch_all(&proxy).await;

    for kind in ["pubsub", "normal"] {
        primary.cli(&["CLIENT", "KILL", "TYPE", kind]);
        next_of_kind(&mut events, WatchEventKind::Gap).await;
        next_of_kind(&mut events, WatchEventKind::Complete).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_does_not_leave_a_primary_that_outlives_its_sentinels() {
    let mut old = start_redis(&[]);
    let new = start_redis(&[]);
    let old_sentinels = three_sentinels(&old, "").await;
    let new_sentinels = three_sentinels(&new, "").await;

    let file = tempfile::NamedTempFile::new().unwrap();
    let configure = |sentinels: &[Sentinel]| {
        let text =
            format!("[nodes]\non_data_loss = 'resume'\nurls = ['{}']\n", url(ports(sentinels)));
        std::fs::write(&file, text).unwrap();
    };
    configure(&old_sentinels);
    let proxy = Proxy::builder().config_file(file.path()).patient().start().await;

    drop(old_sentinels);
    wait_for_node(&proxy, 0, "the outage", |node| node.detail.contains("refused")).await;
    configure(&new_sentinels);
    proxy.wait_for_log("stop its old server").await;
    assert_eq!(new.cli(&["EXISTS", "redlockd:member"]), "0");

    old.kill();
    proxy.process.signal(nix::sys::signal::Signal::SIGHUP);
    wait_for_node(&proxy, 0, "the new primary", |node| node.primary == new.address()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_follows_a_failover_that_the_old_sentinels_have_missed() {
    let old = start_redis(&["--repl-diskless-sync-delay", "0"]);
    let new = start_redis(&["--replicaof", "127.0.0.1", &old.port.to_string()]);
    let old_sentinels = three_sentinels(&old, "").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let configure = |sentinels: &[Sentinel]| {
        std::fs::write(&file, format!("nodes.urls = ['{}']", url(ports(sentinels)))).unwrap();
    };

    until("the replica", || async { (new.info("master_link_status") == "up").then_some(()) }).await;
    configure(&old_sentinels);
    let builder = Proxy::builder().config_file(file.path()).patient();
    builder.bootstrap().await;
    let proxy = builder.start().await;
    let has_id = || new.cli(&["GET", "redlockd:identity"]).contains("cluster=");
    until("the cluster ID", || async { has_id().then_some(()) }).await;

    drop(old_sentinels);
    new.cli(&["REPLICAOF", "NO", "ONE"]);
    old.cli(&["REPLICAOF", "127.0.0.1", &new.port.to_string()]);

    let new_sentinels = three_sentinels(&new, "").await;
    configure(&new_sentinels);
    wait_for_node(&proxy, 0, "the new primary", |node| node.primary == new.address()).await;
}
