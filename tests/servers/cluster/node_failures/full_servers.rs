//! Tests that held leases outlast servers that are out of memory under `noeviction`.

use std::assert_matches;

use super::*;

fn requests_of_every_type() -> [proto::AcquireRequest; 7] {
    let with_mode = |name, mode: proto::LockMode| proto::AcquireRequest {
        mode: mode.into(),
        ..long_lease_request(name)
    };
    [
        long_lease_request("exclusive"),
        long_lease_request("//path/a"),
        with_mode("shared", proto::LockMode::Shared),
        proto::AcquireRequest { slots: 3, ..long_lease_request("semaphore") },
        proto::AcquireRequest { subtree: true, ..with_mode("//tree/a", proto::LockMode::All) },
        proto::AcquireRequest {
            more_names: vec!["second".to_owned()],
            ..with_mode("first", proto::LockMode::All)
        },
        proto::AcquireRequest {
            hold_for: seconds(3_600),
            ..with_mode("hold", proto::LockMode::Hold)
        },
    ]
}

/// Adopts a lease in a new session, drops the session, and returns the new lock ID.
async fn adopt(client: &mut LockServiceClient<Channel>, lock_id: String) -> String {
    use futures::stream::{self, StreamExt as _};

    let adopt = proto::SessionAdopt { lock_id, ttl: seconds(300), attempt: 1, max_hold: None };
    let message = Some(proto::session_request::Message::Adopt(adopt));
    let requests = stream::iter([proto::SessionRequest { seq: 1, message }]);

    let mut responses = client.session(requests.chain(stream::pending())).await.unwrap();
    match responses.get_mut().message().await.unwrap().unwrap().message {
        Some(proto::session_response::Message::Granted(lease)) => lease.lock_id,
        other => panic!("the adoption failed: {other:?}"),
    }
}

#[tokio::test]
async fn every_type_of_lease_is_renewed_adopted_and_released() {
    for nodes in [1, 3, 5] {
        let Deployment { cluster, proxy } = Deployment::nodes(nodes).patient().start().await;
        let mut client = proxy.client().await;
        let mut leases = Vec::new();
        for request in requests_of_every_type() {
            leases.push(granted(&mut client, request).await.lock_id);
        }

        let writer = granted(&mut client, long_lease_request("downgraded")).await.lock_id;

        proxy.idle().await;
        for node in &cluster.nodes {
            node.cli(&["CONFIG", "SET", "maxmemory", "1"]);
            assert_contains(&node.cli(&["SET", "cache", "x"]), &["OOM"]);
        }

        let downgrade = proto::RenewRequest { lock_id: writer, downgrade: true, ttl: seconds(280) };
        client.renew(downgrade).await.unwrap();
        let is_shared = |node: &&Redis| node.cli(&["TYPE", "lock:downgraded"]) == "zset";
        assert!(cluster.nodes.iter().filter(is_shared).count() > nodes / 2);

        for lock_id in leases {
            let renewed = renew(&mut client, &lock_id, seconds(290)).await;
            assert_matches!(renewed, proto::renew_response::Outcome::Renewed(_));

            let lock_id = adopt(&mut client, lock_id).await;
            assert_eq!(release(&mut client, &lock_id).await, ReleaseOutcome::Released);
        }
    }
}

async fn wait_for_probe(proxy: &Proxy, path: &str, expected: u16) {
    until(path, async || {
        // A refused acquire makes the proxy test its writes sooner.
        let request = proto::AcquireRequest { ttl: millis(200), ..request_for("probe") };
        let _ = proxy.client().await.acquire(request).await;
        (proxy.http_get(path).await.0 == expected).then_some(())
    })
    .await;
}

#[tokio::test]
async fn exclude_full_excuses_only_a_full_server_that_has_its_vote() {
    const EXCLUDE_FULL: &str = "/readyz?exclude=full";

    let Deployment { cluster, proxy } =
        Deployment::nodes(1).counter_server().patient().start().await;
    let node = &cluster.nodes[0];

    for server in [cluster.counter(), node] {
        server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
        wait_for_probe(&proxy, "/readyz", 503).await;
        wait_for_probe(&proxy, EXCLUDE_FULL, 200).await;
        assert_contains(&proxy.http_get("/readyz?verbose&exclude=full").await.1, &["OOM"]);
        proxy.wait_for_log("server rejects writes").await;

        server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
        proxy.ready().await;
        proxy.wait_for_log("server accepts writes again").await;
    }

    node.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    node.cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    wait_for_probe(&proxy, EXCLUDE_FULL, 503).await;
    node.cli(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    wait_for_probe(&proxy, EXCLUDE_FULL, 200).await;

    node.cli(&["FLUSHALL"]);
    wait_for_probe(&proxy, EXCLUDE_FULL, 503).await;
}
