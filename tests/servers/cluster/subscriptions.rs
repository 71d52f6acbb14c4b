//! Tests that a subscription uses the server and the password of the command connection.

use redlockd::proto::{WatchEventKind as Kind, WatchRequest, WatchResponse};
use tokio::time::timeout;
use tonic::Streaming;

use crate::support::fault_gate::FaultGate;
use crate::support::resolver::FakeResolver;
use crate::support::*;

type Events = Streaming<WatchResponse>;

/// Starts a proxy for one empty server, which needs no bootstrap with [`RESUME`].
async fn start_proxy(url: String, flags: &[&str]) -> Proxy {
    let builder = Proxy::builder().urls(&[url]).patient().flags(&RESUME);
    builder.flags(&["--nodes-timeout", "10s"]).flags(flags).start().await
}

async fn watch(proxy: &Proxy) -> Events {
    proxy.client().await.watch(WatchRequest::default()).await.unwrap().into_inner()
}

async fn wait_for(events: &mut Events, kind: Kind) {
    let found = async { while events.message().await.unwrap().unwrap().kind() != kind {} };
    timeout(TEST_TIMEOUT, found).await.unwrap_or_else(|_| panic!("no {kind:?} event"));
}

/// Waits until the watch becomes complete, and then until it reports a new grant.
async fn assert_reports_a_grant(proxy: &Proxy, events: &mut Events) {
    wait_for(events, Kind::Complete).await;
    proxy.ready().await;

    let mut client = proxy.client().await;
    let lease = granted(&mut client, request_for("job")).await;
    wait_for(events, Kind::Granted).await;
    release(&mut client, &lease.lock_id).await;
}

#[tokio::test]
async fn a_watch_reports_a_gap_and_follows_a_failover_behind_a_load_balancer() {
    let old = Redis::start(&["--repl-diskless-sync-delay", "0"]);
    let new = Redis::start(&["--replicaof", "127.0.0.1", &old.port.to_string()]);
    let balancer = FaultGate::in_front_of(old.port).await;
    until("the replica", || async { (new.info("master_link_status") == "up").then_some(()) }).await;

    let proxy = start_proxy(balancer.url(), &[]).await;
    let mut events = watch(&proxy).await;
    wait_for(&mut events, Kind::Complete).await;

    assert_eq!(old.cli(&["FAILOVER"]), "OK");
    wait_for(&mut events, Kind::Gap).await;

    balancer.redirect_new_connections_to(new.port);
    assert_reports_a_grant(&proxy, &mut events).await;
}

#[tokio::test]
async fn a_killed_subscription_does_not_move_to_another_server() {
    let primary = Redis::start(&[]);
    let other = Redis::start(&[]);
    let balancer = FaultGate::in_front_of(primary.port).await;
    let proxy = start_proxy(balancer.url(), &[]).await;
    let mut events = watch(&proxy).await;
    wait_for(&mut events, Kind::Complete).await;

    balancer.redirect_new_connections_to(other.port);
    primary.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    wait_for(&mut events, Kind::Gap).await;
    proxy.wait_for_log("reached another Redis server").await;
    assert_eq!(other.command_count("subscribe"), 0);

    balancer.redirect_new_connections_to(primary.port);
    assert_reports_a_grant(&proxy, &mut events).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn a_subscription_does_not_resolve_the_hostname_again() {
    let redis = Redis::start(&[]);
    let resolver = FakeResolver::new();
    let mut proxy = start_proxy(format!("redis://localhost:{}", redis.port), &[]).await;

    proxy.process.kill();
    resolver.set_address("127.0.0.1");
    proxy.environment = resolver.environment();
    proxy.restart().await;
    proxy.ready().await;

    let _unresponsive = std::net::TcpListener::bind(("127.0.0.2", redis.port)).unwrap();
    resolver.set_address("127.0.0.2");
    assert_reports_a_grant(&proxy, &mut watch(&proxy).await).await;
}

#[tokio::test]
async fn a_subscription_survives_rotations_to_odd_passwords_without_hello() {
    let redis = Redis::start(&["--rename-command", "HELLO", ""]);
    redis.cli(&["ACL", "SETUSER", "proxy", "on", ">first", "~*", "&*", "+@all"]);
    let file = redis.directory().join("password");
    std::fs::write(&file, "first").unwrap();

    let flags = ["--nodes-username", "proxy", "--nodes-password-file", file.to_str().unwrap()];
    let proxy = start_proxy(format!("{}/3", redis.url()), &flags).await;
    let mut events = watch(&proxy).await;
    assert_reports_a_grant(&proxy, &mut events).await;

    // The last rotation fails, so the password before it stays in use.
    for password in [" two words ", "007", "'\"\\%\t\r\nü🔑", "refused"] {
        if password != "refused" {
            let rule = format!(">{password}");
            assert_eq!(redis.cli(&["ACL", "SETUSER", "proxy", "resetpass", &rule]), "OK");
        }
        std::fs::write(&file, password).unwrap();

        redis.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        wait_for(&mut events, Kind::Gap).await;
        assert_reports_a_grant(&proxy, &mut events).await;
    }
}

#[tokio::test]
async fn a_refused_subscription_logs_no_password_at_any_level() {
    let redis = Redis::start(&["--user", "proxy", "on", ">Tr0ub4dor", "~*", "&*", "+@all"]);
    let quoting = Redis::start(&["--rename-command", "AUTH", ""]);
    let balancer = FaultGate::in_front_of(redis.port).await;
    let url = format!("redis://proxy:Tr0ub4dor@{}", balancer.address);
    let proxy = start_proxy(url, &["--log-level", "trace,fred::router=trace"]).await;

    balancer.redirect_new_connections_to(quoting.port);
    let _events = watch(&proxy).await;
    proxy.wait_for_log("unknown command").await;

    let log = proxy.log();
    assert!(!log.contains("Tr0ub"), "{log}");
    assert!(!log.contains(" fred::"), "{log}");
}
