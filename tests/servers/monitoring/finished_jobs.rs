//! Tests that the holds of finished jobs do not hide the locks that have a holder.

use redlockd::proto;
use redlockd_engine::inspection::lock_summary::MAX_FIRST_LOCKS;

use crate::support::*;

fn job(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest {
        mode: proto::LockMode::Hold.into(),
        hold_for: seconds(7_200),
        ttl: seconds(280),
        ..request_for(name)
    }
}

#[tokio::test]
async fn running_jobs_are_listed_apart_from_older_finished_ones() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    for number in 0..MAX_FIRST_LOCKS {
        let finished = granted(&mut client, job(&format!("done/{number}"))).await;
        let request = proto::ReleaseRequest { lock_id: finished.lock_id, keep_for: seconds(7_200) };
        client.release(request).await.unwrap();
    }
    granted(&mut client, job("stuck/job")).await;
    let lease = proto::AcquireRequest { ttl: seconds(280), ..request_for("stuck/lease") };
    granted(&mut client, lease).await;

    until("separate tables for running and finished jobs", async || {
        let page = proxy.http_get("/").await.1;
        let (leases, holds) = page.split_once("Finished jobs and other holds")?;
        let shows_both = leases.contains("stuck/job") && leases.contains("stuck/lease");
        (shows_both && !leases.contains("done/") && holds.contains("done/")).then_some(())
    })
    .await;
}
