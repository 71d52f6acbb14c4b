//! Tests the `CallBatch` RPC.

use std::assert_matches;
use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use redlockd::proto::call_result::Outcome;
use redlockd::proto::{
    AcquireRequest, AcquireResponse, Call, CallBatchRequest, LockMode, ReleaseOutcome,
    acquire_response,
};
use tonic::{Code, Request};

use super::resource_limits::{body_or_status, call as raw_call, connect};
use crate::support::batches::*;
use crate::support::*;

fn long_lease(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: seconds(280), ..request_for(name) }
}

fn waiting(name: &str) -> AcquireRequest {
    AcquireRequest { wait: seconds(250), ..long_lease(name) }
}

#[tokio::test]
async fn each_call_has_its_own_result_in_request_order() {
    for nodes in [3, 5] {
        let deployment = Deployment::nodes(nodes).patient().start().await;
        let proxy = &deployment.proxy;
        let mut client = proxy.client().await;
        granted(&mut client, long_lease("held")).await;
        let finished = granted(&mut client, long_lease("finished")).await.lock_id;

        let calls = vec![
            acquire_call(long_lease("free")),
            acquire_call(long_lease("held")),
            acquire_call(AcquireRequest { ttl: millis(1), ..request_for("short") }),
            release_call(&finished),
            Call::default(),
        ];
        let results = call_batch(proxy, calls).await.unwrap();

        let [
            free,
            Outcome::Acquire(AcquireResponse {
                outcome: Some(acquire_response::Outcome::Contended(held)),
            }),
            Outcome::Failed(short),
            Outcome::Release(released),
            Outcome::Failed(empty),
        ] = &results[..]
        else {
            panic!("{results:?}")
        };
        assert_eq!(held.owner, "test");
        assert_eq!(short.code, Code::InvalidArgument as u32);
        assert_eq!(short.field, "ttl");
        assert_eq!(released.outcome(), ReleaseOutcome::Released);
        assert_eq!(empty.code, Code::InvalidArgument as u32);
        assert_eq!(empty.field, "calls");

        proxy.idle().await;
        assert!(is_held(&mut client, &grant_of(free).unwrap().lock_id).await);
        assert!(!is_held(&mut client, &finished).await);
        assert_eq!(proxy.metric_sum("redlock_requests_total", "rpc=\"Acquire\"").await, 5.0);
        assert_eq!(proxy.metric_sum("redlock_requests_total", "rpc=\"Release\"").await, 1.0);
    }
}

#[tokio::test]
async fn simultaneous_batches_grant_each_lock_at_most_once() {
    for nodes in [3, 5] {
        let cluster = Deployment::nodes(nodes).patient().bootstrap().await;
        let first = cluster.proxy().start().await;
        let second = cluster.proxy().start().await;

        let name = |index: usize| format!("job/{}", index % 32);
        let calls: Vec<_> = (0..64).map(|index| acquire_call(long_lease(&name(index)))).collect();
        let batches = [&first, &second].map(|proxy| call_batch(proxy, calls.clone()));

        let mut holders = HashMap::new();
        for results in join_all(batches).await {
            for (index, result) in results.unwrap().iter().enumerate() {
                if let Some(grant) = grant_of(result) {
                    assert_eq!(holders.insert(name(index), grant.lock_id.clone()), None);
                }
            }
        }
        assert_eq!(holders.len(), 32, "every job has a holder");

        call_batch(&second, holders.values().map(|id| release_call(id)).collect()).await.unwrap();
        cluster.wait_for_no_keys().await;
    }
}

#[tokio::test]
async fn an_acquire_with_a_wait_is_granted_at_once_or_must_queue() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let holder = granted(&mut client, long_lease("held")).await.lock_id;

    let multi_key = AcquireRequest {
        more_names: vec!["b".to_owned()],
        mode: LockMode::All.into(),
        ..waiting("a")
    };
    let takeover = AcquireRequest { take_over: true, ..waiting("held") };
    let requests = [waiting("free"), waiting("held"), multi_key, waiting("//a/b"), takeover];
    let results = call_batch(proxy, requests.map(acquire_call).into()).await.unwrap();

    assert!(grant_of(&results[0]).is_some(), "{results:?}");
    assert!(
        results[1..].iter().all(|result| matches!(result, Outcome::MustQueue(_))),
        "{results:?}"
    );
    assert_eq!(proxy.metric("redlock_waiters").await, 0.0);
    assert!(is_held(&mut client, &holder).await);
}

#[tokio::test]
async fn an_acquire_with_a_wait_does_not_pass_a_waiter() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let with_slots = |slots, request| AcquireRequest { slots, ..request };
    let mut client = proxy.client().await;
    granted(&mut client, long_lease("job")).await;

    // The waiter accepts only slot 0, so slot 1 stays free while the queue is not empty.
    let waiter = tokio::spawn(async move { granted(&mut client, waiting("job")).await });
    proxy.wait_for_metric("redlock_waiters", 1).await;

    let results = call_batch(proxy, vec![acquire_call(with_slots(2, waiting("job")))]).await;
    assert_matches!(results.unwrap()[..], [Outcome::MustQueue(_)]);

    let results = call_batch(proxy, vec![acquire_call(with_slots(2, long_lease("job")))]).await;
    assert!(grant_of(&results.unwrap()[0]).is_some(), "a request without a wait gets the slot");
    waiter.abort();
}

#[tokio::test]
async fn without_a_quorum_only_an_acquire_with_a_wait_must_queue() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    cluster.nodes[..2].iter_mut().for_each(Redis::kill);

    let requests = [long_lease("a"), waiting("b")];
    let results = call_batch(&proxy, requests.map(acquire_call).into()).await.unwrap();

    let [Outcome::Failed(failed), Outcome::MustQueue(_)] = &results[..] else {
        panic!("{results:?}")
    };
    assert_eq!(failed.code, Code::Unavailable as u32);
    assert!(failed.retry_after.is_some());
    assert_eq!(failed.reason, "NO_QUORUM");
}

#[tokio::test]
async fn a_call_that_misses_the_deadline_fails_alone() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    cluster.nodes.iter().for_each(Redis::pause);

    // On a busy machine, the client's own timeout can fire before the response arrives.
    let results = until("a response within the deadline", || async {
        let calls = vec![acquire_call(long_lease("slow")), release_call("nonsense")];
        let mut request = Request::new(CallBatchRequest { calls });
        request.set_timeout(Duration::from_millis(300));
        send_batch(&proxy, request).await.ok()
    })
    .await;

    let [Outcome::Failed(slow), Outcome::Failed(invalid)] = &results[..] else {
        panic!("{results:?}")
    };
    assert!([Code::DeadlineExceeded, Code::Unavailable].contains(&(slow.code as i32).into()));
    assert_eq!(invalid.field, "lock_id");

    cluster.nodes.iter().for_each(Redis::resume);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn the_grants_of_an_undelivered_response_are_released() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let calls = ["a", "b", "c"].map(long_lease).map(acquire_call).into();

    // Without a flow-control window, the proxy can send the headers but not the results.
    let requests = connect(proxy.grpc, "127.0.0.1", 0).await;
    let method = "redlock.v1.CallBatchService/CallBatch";
    let response = raw_call(&requests, method, &CallBatchRequest { calls }).await;
    let unread = body_or_status(response).await.unwrap();

    let granted = proxy.metric_sum("redlock_requests_total", "outcome=\"granted\"").await;
    assert_eq!(granted, 3.0);

    drop(unread);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn a_batch_has_at_most_256_calls() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let acquires = |count: usize, width: usize| {
        (0..count).map(|index| acquire_call(long_lease(&format!("{index:0width$}")))).collect()
    };

    assert_eq!(call_batch(proxy, Vec::new()).await.unwrap(), []);

    for (too_large, cause) in [(acquires(257, 1), "256"), (acquires(200, 500), "65536")] {
        let status = call_batch(proxy, too_large).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        assert_contains(status.message(), &[cause]);
    }
    assert_eq!(proxy.metric_sum("redlock_requests_total", "rpc=\"Acquire\"").await, 0.0);

    let results = call_batch(proxy, acquires(256, 1)).await.unwrap();
    assert_eq!(results.iter().filter_map(grant_of).count(), 256);
    assert_eq!(proxy.metric_sum("redlock_requests_total", "rpc=\"Acquire\"").await, 256.0);
}
