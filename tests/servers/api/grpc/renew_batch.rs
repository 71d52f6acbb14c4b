//! Tests the `RenewBatch` RPC.

use redlockd::proto::batch_service_client::BatchServiceClient;
use redlockd::proto::renew_result::Outcome;
use redlockd::proto::{RenewBatchRequest, RenewRequest};
use tonic::{Code, Status};

use crate::support::*;

async fn renew_batch(proxy: &Proxy, lock_ids: &[&str]) -> Result<Vec<Outcome>, Status> {
    let renewal = |lock_id: &&str| RenewRequest {
        lock_id: (*lock_id).to_owned(),
        ttl: seconds(250),
        ..Default::default()
    };
    let request = RenewBatchRequest { renewals: lock_ids.iter().map(renewal).collect() };
    let response = BatchServiceClient::new(proxy.channel().await).renew_batch(request).await?;
    Ok(response.into_inner().results.into_iter().map(|result| result.outcome.unwrap()).collect())
}

async fn lock(proxy: &Proxy, name: &str) -> String {
    let request = redlockd::proto::AcquireRequest { ttl: seconds(100), ..request_for(name) };
    granted(&mut proxy.client().await, request).await.lock_id
}

#[tokio::test]
async fn each_renewal_has_its_own_result_in_request_order() {
    for nodes in [3, 5] {
        let cluster = Cluster::start(nodes);
        let proxy = Proxy::start_all_voting(&cluster, &[]).await;
        let (held, released) = (lock(&proxy, "held").await, lock(&proxy, "released").await);
        release(&mut proxy.client().await, &released).await;
        let results = renew_batch(&proxy, &[&released, "nonsense", &held, &held]).await.unwrap();
        let [
            Outcome::Lost(_),
            Outcome::Failed(invalid),
            Outcome::Renewed(renewed),
            Outcome::Renewed(_),
        ] = &results[..]
        else {
            panic!("{results:?}")
        };
        assert_eq!(invalid.code, Code::InvalidArgument as u32);
        assert_contains(&invalid.message, &["lock_id"]);
        assert!(std_duration(renewed.validity).as_secs() > 100, "{renewed:?}");
        assert!(
            cluster.nodes.iter().filter(|node| node.pttl("held") > Some(100_000)).count()
                > nodes / 2
        );
        assert_eq!(proxy.metric_sum("redlock_requests_total", "rpc=\"Renew\"").await, 4.0);
    }
}

#[tokio::test]
async fn renewals_without_a_quorum_fail_with_a_retry_delay() {
    let mut cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let held = lock(&proxy, "held").await;
    cluster.nodes[..2].iter_mut().for_each(Redis::kill);
    let results = renew_batch(&proxy, &[&held]).await.unwrap();
    let [Outcome::Failed(failed)] = &results[..] else { panic!("{results:?}") };
    assert_eq!((failed.code, failed.retry_after.is_some()), (Code::Unavailable as u32, true));
    assert!(!failed.message.contains(&held));
}

#[tokio::test]
async fn a_batch_has_at_most_256_renewals() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let held = lock(&proxy, "held").await;
    assert_eq!(renew_batch(&proxy, &[]).await.unwrap(), []);
    for (too_large, cause) in
        [(vec![&*held; 257], "256"), (vec![&*"x".repeat(1_000); 100], "65536")]
    {
        let status = renew_batch(&proxy, &too_large).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        assert_contains(status.message(), &[cause]);
    }
    assert!(
        cluster.nodes.iter().all(|node| node.pttl("held") <= Some(100_000)),
        "a rejected batch renews nothing"
    );
    let results = renew_batch(&proxy, &[&*held; 256]).await.unwrap();
    assert_eq!(results.iter().filter(|result| matches!(result, Outcome::Renewed(_))).count(), 256);
}
