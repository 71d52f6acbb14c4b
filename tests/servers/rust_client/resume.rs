//! Tests that leases keep their lock IDs when the client reconnects to the same proxy.

use std::time::Duration;

use futures::future::try_join_all;
use redlockd::client::{Client, Lease, LockId, Released};

use super::{LONG, client_of};
use crate::support::fault_gate::FaultGate;
use crate::support::*;

/// Fills the only node, and requests a lock until the client has opened three more connections.
///
/// Each refusal makes the client look for a better proxy.
async fn cause_reconnects(cluster: &Cluster, client: &Client, gate: &FaultGate) {
    let target = gate.accepted() + 3;
    cluster.nodes[0].cli(&["CONFIG", "SET", "maxmemory", "1"]);

    let refusals = async {
        loop {
            // A full server grants a lock whose batch has already made another write.
            drop(client.lock("refused").acquire().await);
        }
    };
    tokio::select! {
        () = refusals => {}
        () = until("reconnects", || async { (gate.accepted() >= target).then_some(()) }) => {}
    }

    cluster.nodes[0].cli(&["CONFIG", "SET", "maxmemory", "0"]);
}

fn url_of(gate: &FaultGate) -> String {
    format!("http://{}", gate.address)
}

/// Returns a client that does not give up an attempt to open a session on a slow machine.
async fn patient_client(urls: &[String]) -> Client {
    Client::builder(urls).open_timeout(LONG).connect().await.unwrap()
}

#[tokio::test]
async fn a_refused_acquire_changes_no_lock_id() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let gate = FaultGate::in_front_of(proxy.grpc.port()).await;
    let client = patient_client(&[url_of(&gate)]).await;

    // The proxy needs two messages to list this many leases.
    let requests = (0..1_001).map(|index| client.lock(format!("orders/{index}")).ttl(LONG));
    let leases = try_join_all(requests.map(|request| request.wait(LONG).acquire())).await.unwrap();
    let ids: Vec<LockId> = leases.iter().map(Lease::lock_id).collect();
    let granted_until = leases[0].valid_until();

    cause_reconnects(&cluster, &client, &gate).await;
    until("a renewal", || async { (leases[0].valid_until() > granted_until).then_some(()) }).await;

    for (lease, id) in leases.iter().zip(&ids) {
        assert!(lease.is_valid(), "{}", lease.name());
        assert_eq!(lease.lock_id(), *id, "{}", lease.name());
    }
    let mut raw = proxy.client().await;
    assert!(is_held(&mut raw, ids[0].as_str()).await);
    assert!(is_held(&mut raw, ids[1_000].as_str()).await);
}

#[tokio::test]
async fn the_current_proxy_is_tried_while_the_other_is_down() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let own = FaultGate::in_front_of(proxy.grpc.port()).await;
    let other = FaultGate::in_front_of(proxy.grpc.port()).await;
    other.refuse();

    let client = patient_client(&[url_of(&own), url_of(&other)]).await;
    let lease = client.lock("orders/42").ttl(LONG).acquire().await.unwrap();
    let id = lease.lock_id();

    cause_reconnects(&cluster, &client, &own).await;

    assert!(other.accepted() >= 3, "each round starts with the other address");
    assert!(is_held(&mut proxy.client().await, id.as_str()).await);
    assert_eq!(lease.release().await, Ok(Released::Freed));
}

#[tokio::test]
async fn new_connections_that_time_out_do_not_take_over_the_session() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let gate = FaultGate::in_front_of(proxy.grpc.port()).await;
    let builder = Client::builder([url_of(&gate)]).open_timeout(Duration::from_millis(500));
    let client = builder.wait_for_proxy(LONG).connect().await.unwrap();
    let lease = client.lock("orders/42").ttl(LONG).acquire().await.unwrap();

    let one_way = FaultGate::in_front_of(proxy.grpc.port()).await;
    one_way.hold_replies();
    gate.redirect_new_connections_to(one_way.address.port());
    cause_reconnects(&cluster, &client, &gate).await;

    assert_eq!(lease.release().await, Ok(Released::Freed));
}

#[tokio::test]
async fn a_detached_lease_is_not_resumed() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let client = client_of(&[&proxy]).await;
    let kept = client.lock("kept").ttl(LONG).acquire().await.unwrap();
    let detached = client.lock("detached").ttl(Duration::from_secs(3)).acquire().await.unwrap();

    detached.detach().await.unwrap();

    until("the expiry", || async { cluster.nodes[0].pttl("detached").is_none().then_some(()) })
        .await;
    assert_eq!(kept.release().await, Ok(Released::Freed));
}
