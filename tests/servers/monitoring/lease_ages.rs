//! Tests the gauges with the age of the oldest lease that a proxy is renewing.

use std::time::Duration;

use redlockd::proto::{AcquireRequest, LockMode};
use redlockd_cluster::coordinator::lock_id::LockId;

use crate::api::session::client::RawSession;
use crate::support::*;

const ALL: &str = "redlock_oldest_lease_age_seconds";
const JOBS: &str = "redlock_prefix_oldest_lease_age_seconds{prefix=\"jobs/\"}";

async fn start() -> Deployment {
    Deployment::nodes(1).patient().flags(&["--metrics-prefixes", "jobs/"]).start().await
}

/// Waits until `series` is that many whole hours, and not 0.
async fn wait_for_hours(proxy: &Proxy, series: &str, hours: u32) {
    until(&format!("{series} to be {hours}h"), async || {
        let age = proxy.metric(series).await;
        (age > 0.0 && age as u32 / 3_600 == hours).then_some(())
    })
    .await;
}

/// Acquires and renews a lease whose lock ID is `hours` old, and returns that ID.
async fn renew_old_lease(proxy: &Proxy, request: AcquireRequest, hours: u64) -> String {
    let mut client = proxy.client().await;
    let mut id = LockId::decode(&granted(&mut client, request).await.lock_id).unwrap();
    id.granted_at -= Duration::from_secs(hours * 3_600);

    renew(&mut client, &id.encode(), seconds(200)).await;
    id.encode()
}

#[tokio::test]
async fn a_renewed_lease_counts_until_its_release_revocation_or_expiry() {
    let deployment = start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    let both = AcquireRequest {
        more_names: vec!["jobs/second".to_owned()],
        mode: LockMode::All.into(),
        ..request_for("first")
    };
    let leader = renew_old_lease(proxy, request_for("leader"), 9).await;
    let both = renew_old_lease(proxy, both, 3).await;
    renew_old_lease(proxy, request_for("jobs/revoked"), 2).await;
    let slot = AcquireRequest { slots: 2, ..request_for("jobs/pool") };
    let slot = renew_old_lease(proxy, slot, 1).await;
    wait_for_hours(proxy, ALL, 9).await;
    wait_for_hours(proxy, JOBS, 3).await;

    release(&mut client, &leader).await;
    wait_for_hours(proxy, ALL, 3).await;
    release(&mut client, &both).await;
    wait_for_hours(proxy, JOBS, 2).await;
    assert_eq!(run(proxy, &["revoke", "jobs/revoked", "--reason", "hangs"]).code, 0);
    wait_for_hours(proxy, JOBS, 1).await;

    renew(&mut client, &slot, seconds(1)).await;
    proxy.wait_for_metric(JOBS, 0).await;
    proxy.wait_for_metric(ALL, 0).await;
}

#[tokio::test]
async fn a_lease_counts_while_a_session_renews_it() {
    let deployment = start().await;
    let proxy = &deployment.proxy;
    let mut session = RawSession::open(proxy).await;

    let (report, _) = session.take("jobs/report", 3_000).await;
    let mut renewals = 0;
    while proxy.metric(JOBS).await == 0.0 {
        assert!(renewals < 10, "the lease does not count");
        session.renewed(report.lease).await;
        renewals += 1;
    }

    let adopted = session.adopt(&renew_old_lease(proxy, request_for("jobs/old"), 5).await, 1);
    session.granted(adopted).await;
    wait_for_hours(proxy, JOBS, 5).await;

    session.close();
    proxy.wait_for_metric(JOBS, 0).await;
}
