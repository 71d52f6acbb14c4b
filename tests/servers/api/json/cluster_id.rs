//! Tests the headers with which a request names the cluster that it is meant for.

use redlockd::proto::batch_service_client::BatchServiceClient;
use redlockd::proto::call_batch_service_client::CallBatchServiceClient;
use redlockd::proto::watch_request::Scope;
use redlockd::proto::{CallBatchRequest, RenewBatchRequest, SessionRequest, WatchRequest};
use tonic::{Code, Request};

use super::*;
use crate::support::batches::acquire_call;

const OTHER_ID: &str = "0123456789abcdef";

fn for_cluster<T>(ids: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("redlock-if-cluster", ids.parse().unwrap());
    request
}

#[tokio::test]
async fn a_json_request_runs_only_if_it_names_the_proxys_cluster() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let (id, url) = (cluster.wait_for_id().await, proxy.url());
    let own_header = format!("redlock-cluster: {id}\r");

    for version in ["--http1.1", "--http2-prior-knowledge"] {
        for ids in [OTHER_ID, "not an ID"] {
            let condition = format!("redlock-if-cluster: {ids}");
            let refused =
                call(&[version, "-H", &condition, &url], "LockService/Acquire", r#"{"name": "a"}"#);
            refused.assert_error(503, "unavailable", &["redlock-if-cluster"]);
            assert_contains(&refused.head, &["redlock-other-cluster: 1", &own_header]);
        }

        // The lock is still free, and one matching ID suffices.
        let condition = format!("redlock-if-cluster: {OTHER_ID},{id}");
        let granted = acquire_lock(&[version, "-H", &condition, &url], "a");

        let released = call_with_lock_id(&[version, &url], "LockService/Release", &granted);
        let invalid = call(&[version, &url], "LockService/Acquire", "{}");
        for response in [released, invalid] {
            assert_contains(&response.head, &[&own_header]);
            assert!(!response.head.contains("redlock-other-cluster"), "{response:?}");
        }
    }
}

#[tokio::test]
async fn calls_batches_and_streams_run_only_if_they_name_the_proxys_cluster() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let id = cluster.wait_for_id().await;
    let mut locks = proxy.client().await;
    let mut batches = CallBatchServiceClient::new(proxy.channel().await);
    let mut renewals = BatchServiceClient::new(proxy.channel().await);
    let batch = CallBatchRequest { calls: vec![acquire_call(request_for("b"))] };
    let watch = WatchRequest { scope: Some(Scope::Name("a".to_owned())) };
    let messages = futures::stream::pending::<SessionRequest>();

    for refusal in [
        locks.acquire(for_cluster(OTHER_ID, request_for("a"))).await.unwrap_err(),
        batches.call_batch(for_cluster(OTHER_ID, batch.clone())).await.unwrap_err(),
        renewals
            .renew_batch(for_cluster(OTHER_ID, RenewBatchRequest::default()))
            .await
            .unwrap_err(),
        locks.watch(for_cluster(OTHER_ID, watch.clone())).await.unwrap_err(),
        locks.session(for_cluster(OTHER_ID, messages)).await.unwrap_err(),
    ] {
        assert_eq!(refusal.code(), Code::Unavailable);
        assert_eq!(refusal.metadata().get("redlock-other-cluster").unwrap(), "1");
        assert_eq!(refusal.metadata().get("redlock-cluster").unwrap(), &id);
    }
    assert_eq!(["a", "b"].map(|name| cluster.nodes[0].pttl(name)), [None, None]);

    for headers in [
        locks.acquire(for_cluster(&id, request_for("a"))).await.unwrap().into_parts().0,
        batches.call_batch(for_cluster(&id, batch)).await.unwrap().into_parts().0,
        locks.watch(for_cluster(&id, watch)).await.unwrap().into_parts().0,
    ] {
        assert_eq!(headers.get("redlock-cluster").unwrap(), &id);
    }
}
