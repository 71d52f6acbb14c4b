//! Loses a thousand leases through deleted keys, partitions and dead nodes, and checks that each
//! loss is reported before the lease expires.

use std::collections::BTreeMap;
use std::time::Duration;

use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{AcquireRequest, SessionLossReason};
use tokio::time::Instant;

use super::client::RawSession;
use crate::support::fault_gate::{self, FaultGate};
use crate::support::*;

/// Lease TTL in seconds. A loss notification has an eighth of it to reach the client.
const TTL: u64 = 40;

/// A lease's expiry, and when the client received its at-risk and loss notifications.
struct ObservedLease {
    expiry: Instant,
    at_risk: Option<Instant>,
    lost: Option<(Instant, SessionLossReason)>,
}

/// Acquires `count` leases in one session, injects a fault, and reads responses until all are
/// reported lost.
async fn hold_until_lost(
    proxy: &Proxy,
    count: usize,
    inject_fault: impl FnOnce(),
) -> Vec<ObservedLease> {
    let mut session = RawSession::open(proxy).await;
    let acquires: Vec<u64> = (0..count)
        .map(|n| {
            session.acquire(AcquireRequest { ttl: seconds(TTL), ..request_for(&format!("n{n}")) })
        })
        .collect();
    let mut held = BTreeMap::new();
    for seq in acquires {
        let (granted, expiry) = session.granted(seq).await;
        held.insert(granted.lease, ObservedLease { expiry: expiry.0, at_risk: None, lost: None });
    }
    proxy.idle().await;

    inject_fault();

    while held.values().any(|lease| lease.lost.is_none()) {
        let Ok(response) = tokio::time::timeout(Duration::from_secs(1), session.next()).await
        else {
            session.keep_alive();
            continue;
        };

        let response = response.unwrap().expect("the stream stays open");
        let now = Instant::now();
        match response.message.as_ref().unwrap() {
            // This renewal was in flight when the fault was injected.
            ProxyMessage::Renewed(renewed) => {
                held.get_mut(&renewed.lease).unwrap().expiry =
                    session.expiry(&response, renewed.validity).0;
            }
            ProxyMessage::AtRisk(risk) => held.get_mut(&risk.lease).unwrap().at_risk = Some(now),
            ProxyMessage::Lost(lost) => {
                held.get_mut(&lost.lease).unwrap().lost = Some((now, lost.reason()))
            }
            other => panic!("{other:?}"),
        }
    }
    held.into_values().collect()
}

/// Asserts that every lease was reported lost with `reason` before it expired. Returns the number
/// of leases.
fn assert_reported_before_expiry(
    leases: Vec<ObservedLease>,
    reason: SessionLossReason,
    at_risk_first: bool,
) -> usize {
    for lease in &leases {
        let (lost, reported_reason) = lease.lost.unwrap();
        assert_eq!(reported_reason, reason);
        assert!(
            lost < lease.expiry,
            "the loss was reported {:?} after the lease ended",
            lost - lease.expiry
        );
        if at_risk_first {
            assert!(lease.at_risk.expect("an at-risk notification") <= lost);
        }
    }

    let min_notice = leases.iter().map(|lease| lease.expiry - lease.lost.unwrap().0).min().unwrap();
    println!(
        "{} leases lost ({reason:?}): reported at least {min_notice:?} before they ended",
        leases.len()
    );
    leases.len()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_thousand_lost_leases_are_all_reported_before_expiry() {
    let deleted = async {
        let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
        let leases = hold_until_lost(&proxy, 334, || {
            for node in &cluster.nodes[..3] {
                let keys = node.keys();
                let command: Vec<&str> =
                    ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
                assert_eq!(node.cli(&command).trim(), "334");
            }
        });
        assert_reported_before_expiry(leases.await, SessionLossReason::NotHeld, false)
    };

    let partitioned = async {
        let cluster = Deployment::nodes(5).named_nodes().patient().bootstrap().await;
        let gates = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
        let urls: Vec<String> = gates.iter().map(FaultGate::url).collect();
        let proxy = cluster.proxy().urls(&urls).start().await;
        let leases =
            hold_until_lost(&proxy, 333, || gates[..3].iter().for_each(FaultGate::hold_requests));
        assert_reported_before_expiry(leases.await, SessionLossReason::NoQuorum, true)
    };

    let down = async {
        let Deployment { mut cluster, proxy } = Deployment::nodes(5).patient().start().await;
        let leases =
            hold_until_lost(&proxy, 333, || cluster.nodes[..3].iter_mut().for_each(Redis::kill));
        assert_reported_before_expiry(leases.await, SessionLossReason::NoQuorum, true)
    };

    let (deleted, partitioned, down) = tokio::join!(deleted, partitioned, down);
    assert_eq!(deleted + partitioned + down, 1_000);
}
