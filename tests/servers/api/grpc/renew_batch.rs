//! Tests the `RenewBatch` RPC.

use prost::Message;
use redlockd::proto::batch_service_client::BatchServiceClient;
use redlockd::proto::renew_result::Outcome;
use redlockd::proto::{RenewBatchRequest, RenewBatchResponse, RenewRequest};
use tonic::{Code, Status};

use super::resource_limits::{body_or_status, call, connect};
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

async fn acquire_lock(proxy: &Proxy, name: &str) -> String {
    let request = redlockd::proto::AcquireRequest { ttl: seconds(100), ..request_for(name) };
    granted(&mut proxy.client().await, request).await.lock_id
}

#[tokio::test]
async fn each_renewal_has_its_own_result_in_request_order() {
    for nodes in [3, 5] {
        let Deployment { cluster, proxy } = Deployment::nodes(nodes).patient().start().await;
        let held = acquire_lock(&proxy, "held").await;
        let released = acquire_lock(&proxy, "released").await;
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

        let extended = cluster.nodes.iter().filter(|node| node.pttl("held") > Some(100_000));
        assert!(extended.count() > nodes / 2);
        assert_eq!(proxy.metric_sum("redlock_requests_total", "rpc=\"Renew\"").await, 4.0);
    }
}

#[tokio::test]
async fn renewals_without_a_quorum_fail_with_a_retry_delay() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let held = acquire_lock(&proxy, "held").await;

    cluster.nodes[..2].iter_mut().for_each(Redis::kill);
    let results = renew_batch(&proxy, &[&held]).await.unwrap();

    let [Outcome::Failed(failed)] = &results[..] else { panic!("{results:?}") };
    assert_eq!(failed.code, Code::Unavailable as u32);
    assert!(failed.retry_after.is_some());
    assert_eq!(failed.reason, "NO_QUORUM");
    assert!(!failed.message.contains(&held));
}

#[tokio::test]
async fn a_batch_has_at_most_256_renewals() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let held = acquire_lock(&proxy, "held").await;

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

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn one_client_cannot_use_the_capacity_that_is_reserved_for_others() {
    let flags = ["--limits-max-inflight", "3"];
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().flags(&flags).start().await;
    let held = acquire_lock(&proxy, "held").await;
    let other = connect(proxy.grpc, "127.0.0.2", 65_535).await;

    // An admitted renewal of this lock ID fails at once with INVALID_ARGUMENT.
    let invalid = RenewBatchRequest { renewals: vec![RenewRequest::default()] };
    let code_for_other = || async {
        let response = call(&other, "redlock.v1.BatchService/RenewBatch", &invalid).await;
        let framed = body_or_status(response).await.unwrap().data().await.unwrap().unwrap();
        failure_code(RenewBatchResponse::decode(&framed[5..]).unwrap().results[0].outcome.as_ref())
    };
    let is_full = || async {
        failure_code(renew_batch(&proxy, &[""]).await.unwrap().first()) == Code::ResourceExhausted
    };

    cluster.nodes.iter().for_each(Redis::pause);
    let noisy_client = async {
        loop {
            renew_batch(&proxy, &[&*held; 3]).await.unwrap();
        }
    };
    let checks = until("the first client to use all its capacity", || async {
        let was_full = is_full().await;
        let code = code_for_other().await;
        let is_still_full = is_full().await;
        (was_full && is_still_full).then_some(code)
    });

    tokio::select! {
        code = checks => assert_eq!(code, Code::InvalidArgument),
        () = noisy_client => {}
    }
}

fn failure_code(outcome: Option<&Outcome>) -> Code {
    let Some(Outcome::Failed(failed)) = outcome else { panic!("{outcome:?}") };
    (failed.code as i32).into()
}
