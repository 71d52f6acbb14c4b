//! Tests of the ways to connect to a node: TLS, ACL users, passwords, Unix sockets and databases.
use crate::support::certificates::Certificates;
use crate::support::*;
use redlockd::proto::{self, AcquireRequest, LockMode, NodeState, ReleaseOutcome, WatchEventKind};

/// The ACL rules that `docs/operations.md` requires for lock nodes, with no other permissions.
const LOCK_ACL: [&str; 31] = [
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
const FENCE_ACL: [&str; 11] = [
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

/// Exercises acquire, renew, get, list, release, shared locks, waiting and watching through the
/// proxy.
async fn exercise_all_operations(proxy: &Proxy) {
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("a")).await;
    contended(&mut client, request_for("a")).await;
    let lock_id = first.lock_id.clone();
    let renewal = redlockd::proto::RenewRequest {
        lock_id: lock_id.clone(),
        ttl: seconds(20),
        ..Default::default()
    };
    let renewed = client.renew(renewal).await.unwrap().into_inner().outcome.unwrap();
    assert!(matches!(renewed, redlockd::proto::renew_response::Outcome::Renewed(_)));
    let held = client
        .get(redlockd::proto::GetRequest { name: "a".to_owned(), ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    assert!(matches!(held.state, Some(redlockd::proto::get_response::State::Held(_))), "{held:?}");
    let listed = client.list(redlockd::proto::ListRequest::default()).await.unwrap().into_inner();
    assert_eq!(listed.locks.iter().map(|lock| lock.name.as_str()).collect::<Vec<_>>(), ["a"]);
    assert_eq!(release(&mut client, &lock_id).await, ReleaseOutcome::Released);
    let shared = granted(
        &mut client,
        redlockd::proto::AcquireRequest { mode: LockMode::Shared.into(), ..request_for("a") },
    )
    .await;
    contended(&mut client, request_for("a")).await;
    let renewal = redlockd::proto::RenewRequest {
        lock_id: shared.lock_id.clone(),
        ttl: seconds(20),
        ..Default::default()
    };
    let renewed = client.renew(renewal).await.unwrap().into_inner().outcome.unwrap();
    assert!(matches!(renewed, redlockd::proto::renew_response::Outcome::Renewed(_)));
    assert_eq!(release(&mut client, &shared.lock_id).await, ReleaseOutcome::Released);
    let second = granted(&mut client, request_for("a")).await;
    assert!(token(&second) > token(&first));
    let mut events =
        client.watch(redlockd::proto::WatchRequest::default()).await.unwrap().into_inner();
    let mut event = async || events.message().await.unwrap().unwrap().kind();
    while event().await != WatchEventKind::Complete {}
    let waiter = tokio::spawn({
        let mut client = client.clone();
        async move {
            granted(
                &mut client,
                redlockd::proto::AcquireRequest { wait: seconds(60), ..request_for("a") },
            )
            .await
        }
    });
    until("every node to be listened to", || async {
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
    let cluster = Cluster::start(3).with_counter_server();
    for node in &cluster.nodes {
        node.cli(&[&["ACL", "SETUSER", "proxy"], LOCK_ACL.as_slice(), &["+time"]].concat());
    }
    cluster
        .counter()
        .cli(&[&["ACL", "SETUSER", "proxy"], FENCE_ACL.as_slice(), &["+time"]].concat());
    let urls: Vec<String> =
        cluster.nodes.iter().map(|node| format!("redis://proxy:hush@{}", node.address())).collect();
    let fence = format!("redis://proxy:hush@{}", cluster.counter().address());
    let proxy = Proxy::start_unready(&urls, &fence, &[]).await;
    proxy.ready().await;
    exercise_all_operations(&proxy).await;
    assert!(!proxy.log().contains("hush"), "{}", proxy.log());
    assert!(
        proxy
            .nodes()
            .await
            .nodes
            .iter()
            .all(|node| !node.node.contains("hush") && node.state() == NodeState::Up)
    );
}

#[tokio::test]
async fn a_missing_permission_returns_unavailable_and_names_the_node() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes[..2] {
        node.cli(&["ACL", "SETUSER", "default", "-set"]);
    }
    let proxy = Proxy::start_without_counter_server(&cluster.urls(), &[]).await;
    let status = until("both nodes to refuse the command", || async {
        let status = proxy.client().await.acquire(request_for("a")).await.unwrap_err();
        (status.message().matches("error from the server").count() == 2).then_some(status)
    })
    .await;
    assert_eq!(status.code(), tonic::Code::Unavailable);
    for node in &cluster.nodes[..2] {
        let line = status.message().lines().find(|line| line.contains(&node.address())).unwrap();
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
        server.cli(&[&["ACL", "SETUSER", "proxy"], *removal].concat());
        // A new name makes the quorum counter initialize a bucket.
        acquire_error(&mut client, request_for(&format!("refused/{index}"))).await;
        until(&format!("{removal:?} to fail the readiness"), || async {
            (proxy.http_get("/readyz").await.0 == 503).then_some(())
        })
        .await;
        server.cli(&[&["ACL", "SETUSER", "proxy"], rules].concat());
    }
    proxy.ready().await;
    // A counter that could not store its token blocks may have to wait for the next one.
    granted(
        &mut client,
        redlockd::proto::AcquireRequest { wait: seconds(60), ..request_for("granted") },
    )
    .await;
}

const FREQUENT_PROBES: [&str; 2] = ["--nodes-probe-interval", "50ms"];

#[tokio::test]
async fn readiness_needs_the_lock_prefix_and_the_commands_of_the_quorum_counter() {
    let node = Redis::start(&[]);
    let rules = [LOCK_ACL.as_slice(), &["+time", "+hget", "+hset", "+hincrby", "+hscan"]].concat();
    node.cli(&[&["ACL", "SETUSER", "proxy"], rules.as_slice()].concat());
    let flags = [["--fencing-counter", "quorum"], FREQUENT_PROBES].concat();
    let proxy = Proxy::start_without_counter_server(
        &[format!("redis://proxy:hush@{}", node.address())],
        &flags,
    )
    .await;
    proxy.ready().await;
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
    let (cluster, rules) =
        (Cluster::start(1).with_counter_server(), [FENCE_ACL.as_slice(), &["+time"]].concat());
    cluster.counter().cli(&[&["ACL", "SETUSER", "proxy"], rules.as_slice()].concat());
    let fence = format!("redis://proxy:hush@{}", cluster.counter().address());
    let proxy = Proxy::start_unready(&cluster.urls(), &fence, &FREQUENT_PROBES).await;
    readiness_follows_permissions(&proxy, cluster.counter(), &rules, &[&["-set"], &["-get"]]).await;
}

#[tokio::test]
async fn passwords_are_read_from_a_file_and_a_wrong_one_is_reported() {
    let options = ["--requirepass", "hush"];
    let nodes: Vec<Redis> =
        (0..3).map(|_| Redis::start_with_client(&options, &["-a", "hush"])).collect();
    let fence = Redis::start_with_client(&options, &["-a", "hush"]);
    let urls: Vec<String> = nodes.iter().map(Redis::url).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "hush\n").unwrap();
    let path = file.path().to_str().unwrap();
    let flags = ["--nodes-password-file", path, "--fencing-password-file", path];
    let proxy = Proxy::start_unready(&urls, &fence.url(), &flags).await;
    proxy.ready().await;
    exercise_all_operations(&proxy).await;

    std::fs::write(file.path(), "hush \n").unwrap();
    let proxy = Proxy::start_unready(&urls, &fence.url(), &flags).await;
    let status = until("the nodes to refuse the password", || async {
        let status = proxy.client().await.acquire(request_for("a")).await.unwrap_err();
        (!status.message().contains("not connected yet")).then_some(status)
    })
    .await;
    assert_eq!(status.code(), tonic::Code::Unavailable);
    for node in &nodes {
        let line = status.message().lines().find(|line| line.contains(&node.address())).unwrap();
        assert_contains(line, &["auth", "whitespace"]);
        assert!(!line.contains("hush"), "{line}");
    }
}

/// Follows "Rotating a password" in `docs/operations.md`.
#[tokio::test]
async fn a_password_rotation_loses_no_lease() {
    let cluster = Cluster::start(3).with_counter_server();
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
    let proxy = Proxy::start_all_voting(&cluster, &[users, files].concat()).await;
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
    wait_for_voting(&proxy, 3).await;
    let renewed = renew(&mut client, &held.lock_id, seconds(200)).await;
    assert!(matches!(renewed, proto::renew_response::Outcome::Renewed(_)), "{renewed:?}");
}

#[tokio::test]
async fn unix_sockets_and_database_numbers_work() {
    let nodes: Vec<Redis> =
        (0..3).map(|_| Redis::start(&["--unixsocket", "s", "--unixsocketperm", "700"])).collect();
    let fence = Redis::start(&[]);
    let urls: Vec<String> = nodes
        .iter()
        .map(|node| format!("redis+unix://{}?db=3", node.directory().join("s").display()))
        .collect();
    let proxy = Proxy::start_unready(&urls, &format!("{}/2", fence.url()), &[]).await;
    proxy.ready().await;
    exercise_all_operations(&proxy).await;
    let held =
        nodes.iter().filter(|node| node.cli(&["-n", "3", "KEYS", "lock:*"]) == "lock:a").count();
    assert!(held >= 2, "the lock is in database 3 of {held} nodes");
    assert!(fence.cli(&["-n", "2", "KEYS", "*"]).contains("redlockd:fence:counter"));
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
    let fence = files.server("yes");
    let tls_url = |server: &Redis| format!("rediss://{}", server.address());
    let urls: Vec<String> = servers.iter().map(tls_url).collect();
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path.to_str().unwrap());
    let flags =
        ["--nodes-tls-ca-file", ca, "--nodes-tls-cert-file", cert, "--nodes-tls-key-file", key];
    let proxy = Proxy::start_unready(&urls, &tls_url(&fence), &flags).await;
    proxy.ready().await;
    exercise_all_operations(&proxy).await;
    assert_eq!(proxy.nodes().await.voting, 3);

    // Without the CA, every server is rejected, and each node's status gives the reason.
    let proxy = Proxy::start_unready(&urls, &tls_url(&fence), &[]).await;
    let detail = until("the nodes to be refused", || async {
        let nodes = proxy.nodes().await.nodes;
        let details: Vec<String> = nodes.into_iter().map(|node| node.detail).collect();
        details
            .iter()
            .all(|detail| detail.to_lowercase().contains("certificate"))
            .then_some(details)
    })
    .await;
    assert_eq!(detail.len(), 4);
}
