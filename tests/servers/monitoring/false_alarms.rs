//! Tests that ordinary contention and ordinary races increase no counter that an alert watches.

use std::assert_matches;

use redlockd::proto::renew_response::Outcome;
use redlockd::proto::{AcquireRequest, ReleaseOutcome};

use crate::support::*;

const LOST_LEASES: &str = "redlock_leases_lost_total";
const LOST_RENEWALS: &str = r#"redlock_renewals_total{outcome="lost"}"#;
const LOST_REQUESTS: &str = r#"redlock_requests_total{rpc="Renew",outcome="lost"}"#;

fn long_request(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: seconds(200), ..request_for(name) }
}

async fn assert_renewal_fails(proxy: &Proxy, lock_id: &str) {
    let outcome = renew(&mut proxy.client().await, lock_id, seconds(200)).await;
    assert_matches!(outcome, Outcome::Lost(_));
}

async fn loss_counts(proxy: &Proxy) -> [f64; 3] {
    let leases = proxy.metric_sum(LOST_LEASES, "").await;
    [leases, proxy.metric(LOST_RENEWALS).await, proxy.metric(LOST_REQUESTS).await]
}

#[tokio::test]
async fn a_refused_multi_key_request_abandons_no_attempt() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    granted(&mut client, long_request("//jobs/eu/1")).await;

    contended(&mut client, long_request("//jobs/eu/1")).await;

    proxy.idle().await;
    assert_eq!(proxy.metric(r#"redlock_attempts_total{outcome="abandoned"}"#).await, 0.0);
}

#[tokio::test]
async fn a_renewal_after_its_release_is_no_loss_but_one_after_a_deletion_is() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let directory = tempfile::tempdir().unwrap();
    let audit_file = directory.path().join("audit.log");
    let flags = ["--audit-file", audit_file.to_str().unwrap(), "--audit-leases", "true"];
    let proxy = cluster.proxy().flags(&flags).start().await;
    let mut client = proxy.client().await;

    for name in ["plain", "//a/path"] {
        let lock_id = granted(&mut client, long_request(name)).await.lock_id;
        assert_eq!(release(&mut client, &lock_id).await, ReleaseOutcome::Released);
        assert_renewal_fails(&proxy, &lock_id).await;
    }
    assert_eq!(loss_counts(&proxy).await, [0.0; 3]);
    let overtaken = r#"redlock_requests_total{rpc="Renew",outcome="released"}"#;
    assert_eq!(proxy.metric(overtaken).await, 2.0);

    let lock_id = granted(&mut client, long_request("deleted")).await.lock_id;
    cluster.nodes[0].cli(&["DEL", "lock:deleted"]);
    assert_renewal_fails(&proxy, &lock_id).await;
    assert_eq!(loss_counts(&proxy).await, [1.0; 3]);

    let first_loss = until("a loss in the audit log", || async {
        let text = std::fs::read_to_string(&audit_file).unwrap();
        text.lines().find(|line| line.contains(r#""event":"lost""#)).map(str::to_owned)
    })
    .await;
    assert_contains(&first_loss, &[r#""name":"deleted""#]);
}
