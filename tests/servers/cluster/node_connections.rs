//! Tests of the ways to connect to a node: TLS, ACL users, passwords, Unix sockets and databases.

use std::assert_matches;

use crate::support::certificates::Certificates;
use crate::support::*;
use redlockd::proto::{self, AcquireRequest, LockMode, NodeState, ReleaseOutcome, WatchEventKind};
use tonic_types::StatusExt as _;

/// The ACL rules that `docs/operations.md` requires for lock nodes, with no other permissions.
const LOCK_ACL: [&str; 32] = [
    "on",
    ">hush",
    "resetkeys",
    "~lock:*",
    "~redlockd:*",
    "-@all",
    "+ping",
    "+info",
    "+eval",
    "+evalsha",
    "+set",
    "+get",
    "+mget",
    "+del",
    "+pttl",
    "+pexpire",
    "+pexpireat",
    "+persist",
    "+zadd",
    "+zcard",
    "+zincrby",
    "+zrange",
    "+zrem",
    "+zremrangebyscore",
    "+zrevrange",
    "+zscore",
    "&redlockd:*",
    "+publish",
    "+subscribe",
    "+unsubscribe",
    "+pubsub|numsub",
    "+scan",
];
const COUNTER_ACL: [&str; 11] = [
    "on",
    ">hush",
    "resetkeys",
    "~redlockd:*",
    "-@all",
    "+ping",
    "+info",
    "+eval",
    "+evalsha",
    "+get",
    "+set",
];

/// Applies ACL `rules` to the user `proxy`.
fn set_acl(server: &Redis, rules: &[&str]) {
    assert_eq!(server.cli(&[&["ACL", "SETUSER", "proxy"], rules].concat()), "OK");
}

/// Returns the URL that logs in to `server` as the user `proxy`.
fn acl_url(server: &Redis) -> String {
    format!("redis://proxy:hush@{}", server.address())
}

/// Exercises acquire, renew, get, list, release, shared locks, waiting and watching through the
/// proxy.
async fn exercise_all_operations(proxy: &Proxy) {
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("a")).await;
    contended(&mut client, request_for("a")).await;
    let renewed = renew(&mut client, &first.lock_id, seconds(20)).await;
    assert_matches!(renewed, proto::renew_response::Outcome::Renewed(_));

    let held = get(&mut client, "a").await;
    assert_matches!(held.state, Some(proto::get_response::State::Held(_)), "{held:?}");
    let listed = client.list(proto::ListRequest::default()).await.unwrap().into_inner();
    assert_eq!(listed.locks.iter().map(|lock| lock.name.as_str()).collect::<Vec<_>>(), ["a"]);
    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);

    let request = AcquireRequest { mode: LockMode::Shared.into(), ..request_for("a") };
    let shared = granted(&mut client, request).await;
    contended(&mut client, request_for("a")).await;
    let renewed = renew(&mut client, &shared.lock_id, seconds(20)).await;
    assert_matches!(renewed, proto::renew_response::Outcome::Renewed(_));
    assert_eq!(release(&mut client, &shared.lock_id).await, ReleaseOutcome::Released);

    let second = granted(&mut client, request_for("a")).await;
    assert!(token(&second) > token(&first));
    let mut events = client.watch(proto::WatchRequest::default()).await.unwrap().into_inner();
    let mut event = async || events.message().await.unwrap().unwrap().kind();
    while event().await != WatchEventKind::Complete {}

    let waiter = tokio::spawn({
        let mut client = client.clone();
        let request = AcquireRequest { wait: seconds(60), ..request_for("a") };
        async move { granted(&mut client, request).await }
    });
    until("a subscription on every node", || async {
        let nodes = proxy.nodes().await.nodes.len() - 1;
        (proxy.metric_sum("redlock_node_listening", "").await == nodes as f64).then_some(())
    })
    .await;

    assert_eq!(release(&mut client, &second.lock_id).await, ReleaseOutcome::Released);
    waiter.await.unwrap();
    // The lock is granted, not handed over, if the waiter had an attempt in flight at the release.
    while !matches!(event().await, WatchEventKind::HandedOver | WatchEventKind::Granted) {}
    assert_eq!(proxy.metric_sum("redlock_node_errors_total", "kind=\"not_published\"").await, 0.0);
}

#[tokio::test]
async fn the_documented_acl_permissions_are_sufficient() {
    let cluster = Deployment::nodes(3).counter_server().patient().without_bootstrap();
    for node in &cluster.nodes {
        set_acl(node, &[LOCK_ACL.as_slice(), &["+time"]].concat());
    }
    set_acl(cluster.counter(), &[COUNTER_ACL.as_slice(), &["+time"]].concat());

    let urls = Vec::from_iter(cluster.nodes.iter().map(acl_url));
    let builder = cluster.proxy().urls(&urls).counter_url(&acl_url(cluster.counter()));
    builder.bootstrap().await;
    let proxy = builder.start().await;
    exercise_all_operations(&proxy).await;

    assert!(!proxy.log().contains("hush"), "{}", proxy.log());
    for node in proxy.nodes().await.nodes {
        assert!(!node.node.contains("hush"), "{node:?}");
        assert_eq!(node.state(), NodeState::Up, "{node:?}");
    }
}

#[tokio::test]
async fn check_reports_a_user_without_persist_who_can_still_lock() {
    let cluster = Deployment::nodes(1).patient().without_bootstrap();
    let node = &cluster.nodes[0];
    let check = || {
        let output = redlockd().args(["check", "--nodes-urls", &node.url()]).output().unwrap();
        CommandOutput::from(output).stdout
    };

    node.cli(&["ACL", "SETUSER", "default", "-persist"]);
    cluster.proxy().bootstrap().await;
    assert_contains(&check(), &["Locks can be granted.", "warning permission", "+persist"]);
    let proxy = cluster.proxy().start().await;
    granted(&mut proxy.client().await, request_for("a")).await;
    assert_eq!(run(&proxy, &["hold", "daily", "--for", "1d"]).code, 0);

    node.cli(&["ACL", "SETUSER", "default", "+persist"]);
    assert!(!check().contains("+persist"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_process_list_shows_no_password_from_a_flag() {
    let cluster = Deployment::nodes(1).counter_server().patient().without_bootstrap();
    for server in [&cluster.nodes[0], cluster.counter()] {
        set_acl(server, &["on", ">hush", "~*", "&*", "+@all"]);
    }

    let counter = format!("--fencing-url={}", acl_url(cluster.counter()));
    let builder = Proxy::builder().patient().urls(&[acl_url(&cluster.nodes[0])]).flags(&[&counter]);
    builder.bootstrap().await;
    let proxy = builder.start().await;
    granted(&mut proxy.client().await, request_for("a")).await;

    let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", proxy.process.id()));
    let arguments = arguments.unwrap();
    assert!(arguments.contains("serve") && !arguments.contains("hush"), "{arguments}");
    assert_contains(&cluster.counter().cli(&["CLIENT", "LIST"]), &["user=proxy"]);
}

#[tokio::test]
async fn a_missing_permission_returns_unavailable_and_names_the_node() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    for node in &cluster.nodes[..2] {
        node.cli(&["ACL", "SETUSER", "default", "-set"]);
    }
    let proxy = cluster.proxy().spawn().await;

    let status = until("both nodes to refuse the command", || async {
        let status = proxy.client().await.acquire(request_for("a")).await.unwrap_err();
        let replies = status.get_details_error_info()?.metadata.into_values();
        (replies.filter(|it| it.contains("error from the server")).count() == 2).then_some(status)
    })
    .await;

    assert_eq!(status.code(), tonic::Code::Unavailable);
    for node in &cluster.nodes[..2] {
        let line = &status.get_details_error_info().unwrap().metadata[&node.address()];
        // Redis 7.0 does not name a command that it denies to a script.
        assert!(
            line.contains("can't run this command") || line.contains("'set' command"),
            "{line}"
        );
    }

    cluster.wait_for_no_keys().await;
}

/// Removes each permission from `server` in turn, and waits for the readiness to fail and return.
async fn readiness_follows_permissions(
    proxy: &Proxy,
    server: &Redis,
    rules: &[&str],
    removals: &[&[&str]],
) {
    let mut client = proxy.client().await;
    for (index, removal) in removals.iter().enumerate() {
        proxy.ready().await;
        set_acl(server, removal);
        // A new name makes the quorum counter initialize a bucket.
        acquire_error(&mut client, request_for(&format!("refused/{index}"))).await;
        until(&format!("{removal:?} to fail the readiness"), || async {
            (proxy.http_get("/readyz").await.0 == 503).then_some(())
        })
        .await;

        set_acl(server, rules);
    }

    proxy.ready().await;
    // A counter that could not store its token blocks may have to wait for the next one.
    granted(&mut client, AcquireRequest { wait: seconds(60), ..request_for("granted") }).await;
}

const FREQUENT_PROBES: [&str; 2] = ["--nodes-probe-interval", "50ms"];

#[tokio::test]
async fn readiness_needs_the_lock_prefix_and_the_commands_of_the_quorum_counter() {
    let node = Redis::start(&[]);
    let rules = [LOCK_ACL.as_slice(), &["+time", "+hget", "+hset", "+hincrby", "+hscan"]].concat();
    set_acl(&node, &rules);
    let builder = Proxy::builder().urls(&[acl_url(&node)]).patient().flags(&FREQUENT_PROBES);
    builder.bootstrap().await;
    let proxy = builder.start().await;

    let base = || node.cli(&["HGET", "redlockd:fence:buckets", "base"]);
    let before = base();
    readiness_follows_permissions(
        &proxy,
        &node,
        &rules,
        &[&["-hget"], &["-hincrby"], &["-hset"], &["resetkeys", "~redlockd:*"]],
    )
    .await;

    assert_eq!(base(), before);
    assert_eq!(node.cli(&["KEYS", "*trial"]).trim(), "");
}

#[tokio::test]
async fn readiness_needs_the_commands_of_the_designated_counter() {
    let cluster = Deployment::nodes(1).counter_server().patient().bootstrap().await;
    let rules = [COUNTER_ACL.as_slice(), &["+time"]].concat();
    set_acl(cluster.counter(), &rules);
    let counter_url = acl_url(cluster.counter());
    let proxy = cluster.proxy().counter_url(&counter_url).flags(&FREQUENT_PROBES).start().await;

    readiness_follows_permissions(&proxy, cluster.counter(), &rules, &[&["-set"], &["-get"]]).await;
}

#[tokio::test]
async fn passwords_are_read_from_a_file_and_a_wrong_one_is_reported() {
    let options = ["--requirepass", "hush"];
    let nodes: Vec<Redis> =
        (0..3).map(|_| Redis::start_with_client(&options, &["-a", "hush"])).collect();
    let counter = Redis::start_with_client(&options, &["-a", "hush"]);

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "hush\n").unwrap();
    let path = file.path().to_str().unwrap();
    let flags = ["--nodes-password-file", path, "--fencing-password-file", path];
    let Deployment { cluster, proxy } = Deployment::on(nodes)
        .patient()
        .flags(&["--fencing-url", &counter.url()])
        .flags(&flags)
        .start()
        .await;
    exercise_all_operations(&proxy).await;

    std::fs::write(file.path(), "hush \n").unwrap();
    let proxy = cluster.proxy().spawn().await;
    let status = until("the nodes to refuse the password", || async {
        let status = proxy.client().await.acquire(request_for("a")).await.unwrap_err();
        (!status.message().contains("not connected yet")).then_some(status)
    })
    .await;

    assert_eq!(status.code(), tonic::Code::Unavailable);
    for node in &cluster.nodes {
        let line = &status.get_details_error_info().unwrap().metadata[&node.address()];
        assert_contains(line, &["auth", "whitespace"]);
        assert!(!line.contains("hush"), "{line}");
    }
    assert_contains(status.message(), &["auth", "whitespace"]);
    assert!(!status.message().contains("hush"), "{status:?}");
}

/// Follows "Rotating a password" in `docs/operations.md`.
#[tokio::test]
async fn a_password_rotation_loses_no_lease() {
    let cluster = Deployment::nodes(3).counter_server().patient().bootstrap().await;
    let servers = || cluster.nodes.iter().chain([cluster.counter()]);
    let on_all = |command: &str| {
        let words: Vec<&str> = command.split(' ').collect();
        servers().map(|server| server.cli(&words)).collect::<Vec<_>>()
    };
    assert_eq!(on_all("ACL SETUSER proxy on >old ~* &* +@all"), ["OK"; 4]);

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "old\n").unwrap();
    let path = file.path().to_str().unwrap();
    let users = ["--nodes-username", "proxy", "--fencing-username", "proxy"];
    let files = ["--nodes-password-file", path, "--fencing-password-file", path];
    let proxy = cluster.proxy().flags(&users).flags(&files).start().await;

    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(200), ..request_for("held") };
    let held = granted(&mut client, request).await;

    assert_eq!(on_all("ACL SETUSER proxy >new"), ["OK"; 4]);
    std::fs::write(file.path(), "new\n").unwrap();
    assert_eq!(on_all("ACL SETUSER proxy <old"), ["OK"; 4]);
    assert!(on_all("CLIENT KILL USER proxy").iter().all(|closed| closed != "0"));

    until("a grant over new connections", || async {
        client.clone().acquire(request_for("other")).await.ok()
    })
    .await;
    proxy.wait_for_voting(3).await;
    let renewed = renew(&mut client, &held.lock_id, seconds(200)).await;
    assert_matches!(renewed, proto::renew_response::Outcome::Renewed(_));
}

#[tokio::test]
async fn unix_sockets_and_database_numbers_work() {
    let nodes: Vec<Redis> =
        (0..3).map(|_| Redis::start(&["--unixsocket", "s", "--unixsocketperm", "700"])).collect();
    let counter = Redis::start(&[]);
    let urls: Vec<String> = nodes
        .iter()
        .map(|node| format!("redis+unix://{}?db=3", node.directory().join("s").display()))
        .collect();

    let builder =
        Proxy::builder().urls(&urls).counter_url(&format!("{}/2", counter.url())).patient();
    builder.bootstrap().await;
    let proxy = builder.start().await;
    exercise_all_operations(&proxy).await;

    let held =
        nodes.iter().filter(|node| node.cli(&["-n", "3", "KEYS", "lock:*"]) == "lock:a").count();
    assert!(held >= 2, "the lock is in database 3 of {held} nodes");
    assert!(counter.cli(&["-n", "2", "KEYS", "*"]).contains("redlockd:fence:counter"));
}

/// An extension trait that starts a TLS-only Redis server with the test certificates.
pub trait StartTlsServer {
    fn server(&self, clients: &str) -> Redis;
}

impl StartTlsServer for Certificates {
    fn server(&self, clients: &str) -> Redis {
        let [ca, cert, key] = [&self.ca, &self.cert, &self.key].map(|path| path.to_str().unwrap());
        let options =
            ["--port", "0", "--tls-port", "{port}", "--tls-cert-file", cert, "--tls-key-file", key];
        let options =
            [options.as_slice(), &["--tls-ca-cert-file", ca, "--tls-auth-clients", clients]]
                .concat();
        Redis::start_with_client(&options, &["--tls", "--cacert", ca, "--cert", cert, "--key", key])
    }
}

#[tokio::test]
async fn tls_works_with_a_private_ca_and_a_client_certificate() {
    let files = Certificates::new();
    // The last server requires a client certificate.
    let servers: Vec<Redis> = ["no", "no", "yes"].map(|clients| files.server(clients)).into();
    let counter = files.server("yes");
    let tls_url = |server: &Redis| format!("rediss://{}", server.address());
    let urls: Vec<String> = servers.iter().map(tls_url).collect();
    let without_ca = Proxy::builder().urls(&urls).counter_url(&tls_url(&counter)).patient();

    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path.to_str().unwrap());
    let flags =
        ["--nodes-tls-ca-file", ca, "--nodes-tls-cert-file", cert, "--nodes-tls-key-file", key];
    let with_ca = without_ca.clone().flags(&flags);
    with_ca.bootstrap().await;
    let proxy = with_ca.start().await;
    exercise_all_operations(&proxy).await;
    assert_eq!(proxy.nodes().await.voting, 3);

    // Without the CA, every server is rejected, and each node's status gives the reason.
    let proxy = without_ca.spawn().await;
    let details = until("the nodes to be refused", || async {
        let nodes = proxy.nodes().await.nodes;
        let details: Vec<String> = nodes.into_iter().map(|node| node.detail).collect();
        details
            .iter()
            .all(|detail| detail.to_lowercase().contains("certificate"))
            .then_some(details)
    })
    .await;
    assert_eq!(details.len(), 4);
}
