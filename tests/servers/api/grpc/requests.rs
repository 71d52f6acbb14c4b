//! Tests waiting, deadlines, retries and request limits.

use std::assert_matches;
use std::time::{Duration, Instant};

use redlockd::proto::{self, AcquireRequest, ReleaseOutcome};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

use crate::support::*;

/// Sends an acquire request from a background task.
fn spawn_acquire(
    client: &redlockd::proto::lock_service_client::LockServiceClient<Channel>,
    request: AcquireRequest,
) -> tokio::task::JoinHandle<Result<proto::acquire_response::Outcome, Status>> {
    let mut client = client.clone();
    tokio::spawn(async move {
        client.acquire(request).await.map(|response| response.into_inner().outcome.unwrap())
    })
}

#[tokio::test]
async fn waiter_acquires_the_lock_when_it_is_released() {
    let deployment = Deployment::nodes(5).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let first = granted(&mut client, request).await;

    let waiting =
        spawn_acquire(&client, AcquireRequest { wait: seconds(200), ..request_for("orders/42") });
    proxy.wait_for_metric("redlock_waiters", 1).await;
    assert!(!waiting.is_finished());

    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);
    match waiting.await.unwrap().unwrap() {
        proto::acquire_response::Outcome::Granted(second) => {
            assert!(token(&second) > token(&first));
            assert!(is_held(&mut client, &second.lock_id).await);
        }
        proto::acquire_response::Outcome::Contended(contended) => panic!("{contended:?}"),
    }
    proxy.wait_for_metric("redlock_waiters", 0).await;
}

#[tokio::test]
async fn expired_wait_returns_the_current_holder() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;

    let request =
        AcquireRequest { ttl: seconds(240), owner: "ann".to_owned(), ..request_for("orders/42") };
    granted(&mut client, request).await;

    let started = Instant::now();
    let request = AcquireRequest { wait: millis(700), ..request_for("orders/42") };
    let refused = contended(&mut client, request).await;

    assert!(started.elapsed() >= Duration::from_millis(700), "{:?}", started.elapsed());
    assert_eq!(refused.owner, "ann");
    assert!(std_duration(refused.retry_after) > Duration::from_secs(60));
}

#[tokio::test]
async fn proxy_enforces_the_client_deadline_and_leaves_no_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let first = granted(&mut client, request).await;

    // On a busy machine, the client may cancel the call before the proxy's response arrives. Retry
    // in that case.
    let status = until("an answer to a deadline", || {
        let mut client = client.clone();
        async move {
            let mut request =
                Request::new(AcquireRequest { wait: seconds(200), ..request_for("orders/42") });
            request.set_timeout(Duration::from_millis(400));
            let status = client.acquire(request).await.unwrap_err();
            (status.code() != Code::Cancelled).then_some(status)
        }
    })
    .await;

    assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
    assert_contains(status.message(), &["deadline"]);
    let counted =
        proxy.metric("redlock_requests_total{rpc=\"Acquire\",outcome=\"deadline_exceeded\"}").await;
    assert!(counted >= 1.0);

    proxy.wait_for_metric("redlock_waiters", 0).await;
    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn a_deadline_in_the_middle_of_the_votes_leaves_no_key() {
    let flags = ["--nodes-timeout", "30s"];
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().flags(&flags).start().await;
    let client = proxy.client().await;

    // One node votes, two are silent for longer than the deadline.
    cluster.nodes[1].pause();
    cluster.nodes[2].pause();
    let mut request =
        Request::new(AcquireRequest { ttl: seconds(300), ..request_for("orders/42") });
    request.set_timeout(Duration::from_millis(600));
    let status = client.clone().acquire(request).await.unwrap_err();
    assert_matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled, "{status:?}");

    // The client cancels the call at the same deadline, and either timer can fire first.
    until("the answer to be counted", || async {
        let mut counted = 0.0;
        for outcome in ["deadline_exceeded", "cancelled"] {
            let labels = format!("rpc=\"Acquire\",outcome=\"{outcome}\"");
            counted += proxy.metric_sum("redlock_requests_total", &labels).await;
        }
        (counted == 1.0).then_some(())
    })
    .await;

    // The SET is still in the nodes' socket buffers. They run it, and then the release.
    cluster.nodes[1].resume();
    cluster.nodes[2].resume();
    proxy.idle().await;
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn a_retry_with_a_higher_attempt_replaces_the_lock_and_no_other_does() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let mut client = proxies[0].client().await;
    let mut elsewhere = proxies[1].client().await;
    let request = |attempt| AcquireRequest {
        request_id: b"0f8fad5b-d9cb-469f-a165-70867728950e".to_vec().into(),
        attempt,
        ttl: seconds(120),
        ..request_for("orders/42")
    };

    // 0 counts as 1.
    let first = granted(&mut client, request(0)).await;
    for attempt in [0, 1] {
        contended(&mut client, request(attempt)).await;
        contended(&mut elsewhere, request(attempt)).await;
    }
    assert!(is_held(&mut client, &first.lock_id).await, "an equal attempt has taken the lock");

    let third = granted(&mut elsewhere, request(3)).await;
    assert_ne!(third.lock_id, first.lock_id);
    assert!(token(&third) > token(&first));
    assert!(!is_held(&mut client, &first.lock_id).await);
    assert!(is_held(&mut client, &third.lock_id).await);
    for attempt in [1, 2, 3] {
        contended(&mut client, request(attempt)).await;
    }

    // A different request ID, or the same ID for another name, is a separate request.
    let other = AcquireRequest { request_id: vec![7; 16].into(), ..request(9) };
    contended(&mut client, other).await;
    let other_name = AcquireRequest { name: "orders/43".to_owned(), ..request(1) };
    let other_name = granted(&mut client, other_name).await;

    // The replaced lock ID cannot release the new lease.
    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::NotHeld);
    assert!(is_held(&mut client, &third.lock_id).await);

    // A repeat after a release is a new acquire, whatever its number.
    // A release through another proxy could overtake the grant on its way to a slow node.
    assert_eq!(release(&mut elsewhere, &third.lock_id).await, ReleaseOutcome::Released);
    assert_eq!(release(&mut client, &other_name.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
    let again = granted(&mut client, request(1)).await;
    assert!(token(&again) > token(&third));
}

#[tokio::test]
async fn a_retry_does_not_shorten_the_keys() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let request = |attempt, ttl| AcquireRequest {
        request_id: vec![1; 16].into(),
        attempt,
        ttl: seconds(ttl),
        ..request_for("orders/42")
    };

    granted(&mut client, request(1, 240)).await;
    until("the lock on every node", || async {
        (cluster.keys_on(&[0, 1, 2]).len() == 3).then_some(())
    })
    .await;

    let second = granted(&mut client, request(2, 20)).await;
    assert!(std_duration(second.validity) < Duration::from_secs(20));

    proxy.idle().await;
    for node in &cluster.nodes {
        assert!(node.pttl("orders/42").unwrap() > 60_000);
    }
}

fn assert_exhausted(status: &Status, fragments: &[&str]) {
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
    assert!(delay.is_some_and(|delay| delay > Duration::ZERO), "{status:?}");
    assert_contains(status.message(), fragments);
}

#[tokio::test]
async fn too_many_requests_are_refused_and_served_again_later() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let other = cluster.proxy().start().await;
    let flags = ["--limits-max-inflight", "1", "--nodes-timeout", "30s"];
    let proxy = cluster.proxy().flags(&flags).start().await;

    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let held = granted(&mut other.client().await, request).await;

    let mut client = proxy.client().await;
    // An acquire waits for a quorum for half of its TTL.
    cluster.nodes[..2].iter().for_each(Redis::pause);
    let slow =
        spawn_acquire(&client, AcquireRequest { ttl: seconds(280), ..request_for("orders/44") });
    proxy.wait_for_metric("redlock_inflight_requests", 1).await;

    let refused = acquire_error(&mut client, request_for("orders/43")).await;
    assert_exhausted(&refused, &["1", "max_inflight"]);

    let mut holder = client.clone();
    let released = tokio::spawn(async move { release(&mut holder, &held.lock_id).await });
    proxy.wait_for_metric("redlock_inflight_requests", 2).await;

    cluster.nodes[..2].iter().for_each(Redis::resume);
    let proto::acquire_response::Outcome::Granted(slow_lease) = slow.await.unwrap().unwrap() else {
        panic!("contended")
    };
    assert_eq!(released.await.unwrap(), ReleaseOutcome::Released);

    // The slot is free again as soon as its request is over.
    proxy.wait_for_metric("redlock_inflight_requests", 0).await;
    let next = granted(&mut client, request_for("orders/43")).await;
    for lease in [slow_lease, next] {
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
    }
    cluster.wait_for_no_keys().await;
}

/// Waiters must not count towards `max_inflight`, where they would block releases. They have their
/// own limits.
#[tokio::test]
async fn wait_queue_is_fifo_and_bounded() {
    let flags = [
        "--limits-max-inflight",
        "2",
        "--limits-max-waiters-per-name",
        "5",
        "--limits-max-waiters",
        "6",
    ];
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().flags(&flags).start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;

    // Fill the queue of one lock.
    let mut queue = Vec::new();
    for number in 1..=5 {
        queue.push(spawn_acquire(
            &client,
            AcquireRequest { wait: seconds(200), ttl: seconds(240), ..request_for("orders/42") },
        ));
        proxy.wait_for_metric("redlock_waiters", number).await;
    }

    let waiting = |name: &str| AcquireRequest { wait: seconds(200), ..request_for(name) };
    let status = acquire_error(&mut client, waiting("orders/42")).await;
    assert_exhausted(&status, &["5", "max_waiters_per_name"]);
    assert_eq!(get(&mut client, "orders/42").await.waiters, 5);

    // A waiter for another lock reaches the limit of the proxy.
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/43") };
    let elsewhere = granted(&mut client, request).await;
    let sixth = spawn_acquire(&client, waiting("orders/43"));
    proxy.wait_for_metric("redlock_waiters", 6).await;
    let status = acquire_error(&mut client, waiting("orders/44")).await;
    assert_exhausted(&status, &["6", "max_waiters)"]);

    let mut holder = held;
    for (position, next) in queue.into_iter().enumerate() {
        let refused = contended(&mut client, request_for("orders/42")).await;
        assert_eq!(refused.place_in_line as usize, 5 - position);

        assert_eq!(release(&mut client, &holder.lock_id).await, ReleaseOutcome::Released);
        let next = next.await.unwrap().unwrap();
        let proto::acquire_response::Outcome::Granted(next) = next else { panic!("{next:?}") };
        assert!(token(&next) > token(&holder), "{next:?} after {holder:?}");
        holder = next;
    }
    assert_eq!(release(&mut client, &holder.lock_id).await, ReleaseOutcome::Released);

    assert_eq!(release(&mut client, &elsewhere.lock_id).await, ReleaseOutcome::Released);
    let proto::acquire_response::Outcome::Granted(sixth) = sixth.await.unwrap().unwrap() else {
        panic!("contended")
    };
    assert_eq!(release(&mut client, &sixth.lock_id).await, ReleaseOutcome::Released);

    proxy.wait_for_metric("redlock_waiters", 0).await;
    cluster.wait_for_no_keys().await;
}
