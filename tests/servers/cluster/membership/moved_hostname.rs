//! Tests a node whose hostname is pointed at another address while its server keeps running.

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::support::fault_gate::FaultGate;
use crate::support::resolver::FakeResolver;

/// Restarts `proxy` with a fake resolver, which at first returns `127.0.0.1`.
async fn restart_with_resolver(proxy: &mut Proxy) -> FakeResolver {
    let resolver = FakeResolver::new();
    resolver.set_address("127.0.0.1");

    proxy.process.kill();
    proxy.environment = resolver.environment();
    proxy.restart().await;
    resolver
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn a_running_proxy_follows_a_hostname_to_a_new_server() {
    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let new = Redis::start(&[]);
    let port = cluster.nodes[0].port;
    let _gate = FaultGate::listening_at(("127.0.0.2", port), new.port).await;

    let mut urls = cluster.urls();
    urls[0] = format!("redis://localhost:{port}");
    let mut proxy = cluster.proxy().urls(&urls).spawn().await;
    let resolver = restart_with_resolver(&mut proxy).await;
    proxy.wait_for_voting(3).await;
    let lease = hold_on_first(3, &cluster, &proxy, "job").await;

    resolver.set_address("127.0.0.2");
    wait_for_rejoin(&new).await;
    proxy.wait_for_voting(3).await;

    assert_eq!(proxy.node(0).await.run_id, new.info("run_id"));
    assert!(new.pttl("job").is_some(), "the resync copies the lock");
    assert!(is_held(&mut proxy.client().await, &lease.lock_id).await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn a_restart_joins_a_new_cluster_while_the_old_server_still_runs() {
    let old = Deployment::nodes(1).patient().named_nodes().flags(&RESUME).without_bootstrap();
    let port = old.nodes[0].port;
    let url = format!("redis://localhost:{port}");
    let mut proxy = old.proxy().urls(&[url]).start().await;
    old.wait_for_id().await;

    let resolver = restart_with_resolver(&mut proxy).await;
    proxy.wait_for_voting(1).await;

    let new = Deployment::nodes(1).patient().named_nodes().flags(&RESUME).without_bootstrap();
    let _other = new.proxy().start().await;
    new.wait_for_id().await;
    let _gate = FaultGate::listening_at(("127.0.0.2", port), new.nodes[0].port).await;
    resolver.set_address("127.0.0.2");
    proxy.wait_for_log("restart this proxy").await;

    proxy.process.kill();
    proxy.restart().await;
    proxy.wait_for_voting(1).await;
    hold_on_first(1, &new, &proxy, "job").await;
}

/// Makes `server` reachable at `port` of the loopback address `ip`, and hides its `run_id`.
async fn forward_anonymously(ip: &str, port: u16, server: &Redis) -> AbortOnDropHandle<()> {
    let listener = TcpListener::bind((ip, port)).await.unwrap();
    let target = server.address();

    AbortOnDropHandle::new(tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            client.set_nodelay(true).unwrap();
            let (mut requests, mut to_client) = client.into_split();
            let (replies, mut to_server) = TcpStream::connect(&target).await.unwrap().into_split();

            tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_server).await });
            tokio::spawn(async move {
                let mut replies = BufReader::new(replies);
                let mut line = String::new();
                while replies.read_line(&mut line).await? > 0 {
                    to_client.write_all(line.replace("run_id:", "hidden:").as_bytes()).await?;
                    line.clear();
                }
                std::io::Result::Ok(())
            });
        }
    }))
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn a_proxy_leaves_an_anonymous_server_only_for_another_server() {
    let server = Redis::start(&[]);
    let other = Redis::start(&[]);
    let port = free_port();
    let _relays = [
        forward_anonymously("127.0.0.1", port, &server).await,
        forward_anonymously("127.0.0.2", port, &server).await,
        forward_anonymously("127.0.0.3", port, &other).await,
    ];

    let url = format!("redis://localhost:{port}");
    let mut proxy = Proxy::builder().urls(&[url]).patient().flags(&RESUME).spawn().await;
    let resolver = restart_with_resolver(&mut proxy).await;
    proxy.wait_for_voting(1).await;

    resolver.set_address("127.0.0.2");
    let test_keys = || server.cli(&["KEYS", "redlockd:trial:*"]);
    let first =
        until("a comparison", || async { Some(test_keys()).filter(|it| !it.is_empty()) }).await;
    let has_new_key = || test_keys().lines().any(|key| !first.contains(key));
    until("the next comparison", || async { has_new_key().then_some(()) }).await;
    assert!(!proxy.log().contains("resolves to another server"));

    resolver.set_address("127.0.0.3");
    until("the move", || async { record(&other) }).await;
}
