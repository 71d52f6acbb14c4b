//! Tests the Rust client with one proxy: acquiring, renewing, losing and releasing leases.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redlockd::client::{AcquireError, Client, LossReason, Released, WithLockError};
use redlockd::proto::AcquireRequest;
use tokio::time::Instant;

use super::{LONG, client_of};
use crate::support::*;

async fn start_one_proxy() -> (Cluster, Proxy, Client) {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let client = client_of(&[&proxy]).await;
    (cluster, proxy, client)
}

#[tokio::test]
async fn a_lock_is_taken_renewed_and_released() {
    let (cluster, proxy, client) = start_one_proxy().await;

    let lease = client.lock("orders/42").owner("ann").acquire().await.unwrap();
    let first_expiry = lease.valid_until();
    assert!(first_expiry > Instant::now());
    assert!(first_expiry < Instant::now() + Duration::from_secs(10));
    assert!(lease.is_valid());
    assert!(lease.valid_for() > Duration::ZERO);
    assert_eq!(lease.name(), "orders/42");

    let key_ttls = cluster.nodes.iter().filter_map(|node| node.pttl("orders/42"));
    let key_expiries = key_ttls.map(|ms| Instant::now() + Duration::from_millis(ms.unsigned_abs()));
    let outlasting = key_expiries.filter(|expiry| *expiry >= first_expiry).count();
    assert!(outlasting >= 2, "a quorum of the keys must outlast the validity");

    assert_eq!(format!("{:?}", lease.lock_id()), "LockId(..)");
    assert!(!format!("{lease:?}").contains(&lease.lock_id().as_str()[4..]), "{lease:?}");
    let mut raw = proxy.client().await;
    assert!(is_held(&mut raw, lease.lock_id().as_str()).await);

    let Err(AcquireError::Contended(holder)) = client.lock("orders/42").acquire().await else {
        panic!("not contended")
    };
    assert_eq!(holder.owner.as_deref(), Some("ann"));

    until("a renewal", || async {
        (lease.valid_until() > first_expiry + Duration::from_secs(2)).then_some(())
    })
    .await;
    assert!(lease.valid_until() <= Instant::now() + Duration::from_secs(10));

    let token = lease.token().unwrap();
    assert_eq!(lease.release().await, Ok(Released::Freed));
    let next = client.lock("orders/42").acquire().await.unwrap();
    assert!(next.token().unwrap() > token);
    assert_eq!(next.release().await, Ok(Released::Freed));
    cluster.wait_for_no_keys().await;
    client.shutdown().await;
}

/// The client decodes the text of the proxy's warning, so this fails if only one side changes it.
#[tokio::test]
async fn a_lease_ends_with_max_hold_after_the_proxy_has_warned_of_that_limit() {
    let (_cluster, _proxy, client) = start_one_proxy().await;

    // The proxy warns after 3 s. The client reports the loss after 5 s, before the proxy does.
    let request = client.lock("orders/42").ttl(LONG).max_hold(Duration::from_secs(6));
    let lease = request.notice(Duration::from_secs(1)).acquire().await.unwrap();

    assert_eq!(lease.lost().await.reason, LossReason::MaxHold);
    client.shutdown().await;
}

#[tokio::test]
async fn invalid_requests_and_addresses_return_errors() {
    let (_cluster, _proxy, client) = start_one_proxy().await;

    for request in [
        client.lock("redlockd:x"),
        client.lock("x").ttl(Duration::from_secs(3_000)),
        client.lock("x").owner("a;b"),
    ] {
        assert_matches!(request.acquire().await, Err(AcquireError::Invalid(_)));
    }
    for request in [client.lock("x").ttl(Duration::ZERO), client.lock("x").max_hold(Duration::ZERO)]
    {
        assert_matches!(request.acquire().await, Err(AcquireError::Invalid(_)));
    }

    let closed_url = format!("http://127.0.0.1:{}", free_port());
    let error = Client::connect([closed_url.clone()]).await.unwrap_err().to_string();
    assert_contains(&error, &[&closed_url, "refused"]);

    assert!(Client::connect(["http://"]).await.is_err());
    assert!(Client::connect(Vec::<String>::new()).await.is_err());
}

#[tokio::test]
async fn dropped_leases_are_released_before_shutdown_returns() {
    let (_cluster, proxy, client) = start_one_proxy().await;
    let mut leases = Vec::new();
    for index in 0..50 {
        leases.push(client.lock(format!("orders/{index}")).ttl(LONG).acquire().await.unwrap());
    }

    drop(leases);
    client.shutdown().await;

    // Shutdown has waited for a quorum to confirm each release.
    let mut raw = proxy.client().await;
    for index in 0..50 {
        granted(
            &mut raw,
            AcquireRequest { ttl: seconds(240), ..request_for(&format!("orders/{index}")) },
        )
        .await;
    }
    proxy.wait_for_metric("redlock_sessions", 0).await;
}

#[tokio::test]
async fn dropped_request_leaves_no_waiter_or_lock() {
    let (cluster, proxy, client) = start_one_proxy().await;
    let held = client.lock("orders/42").ttl(LONG).acquire().await.unwrap();
    let waiting = tokio::spawn(client.lock("orders/42").ttl(LONG).wait(Duration::MAX).acquire());
    proxy.wait_for_metric("redlock_waiters", 1).await;

    waiting.abort();
    proxy.wait_for_metric("redlock_waiters", 0).await;
    assert_eq!(held.release().await, Ok(Released::Freed));
    cluster.wait_for_no_keys().await;

    // Drop uncontended requests at random points.
    for index in 0..200 {
        let request = client.lock(format!("orders/{index}")).ttl(LONG);
        let cancel_after = Duration::from_micros(rand::random_range(0..3_000));
        drop(tokio::time::timeout(cancel_after, request.acquire()).await);
    }
    proxy.idle().await;
    cluster.wait_for_no_keys().await;
    client.shutdown().await;
}

#[tokio::test]
async fn lease_with_deleted_keys_is_reported_lost_before_expiry() {
    let (cluster, _proxy, client) = start_one_proxy().await;
    let lease = client.lock("orders/42").acquire().await.unwrap();
    let lost = lease.lost();

    cluster.nodes.iter().for_each(|node| drop(node.cli(&["DEL", "lock:orders/42"])));
    let reported_expiry = lease.valid_until();
    let lost = lost.await;

    assert_eq!(lost.reason, LossReason::NotHeld, "{lost}");
    assert!(!lease.is_valid());
    assert!(Instant::now() < reported_expiry);
    assert_eq!(lease.lost().await, lost, "for ever");
    assert_eq!(lease.release().await, Ok(Released::NotHeld));
}

/// Guard that sets a flag when it is dropped.
struct DropFlag(Arc<AtomicBool>);

impl Drop for DropFlag {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[tokio::test]
async fn work_under_a_lock_is_cancelled_when_the_lease_is_lost() {
    let (cluster, proxy, client) = start_one_proxy().await;
    let task = tokio::spawn({
        let client = client.clone();
        async move {
            let request = client.lock("orders/42").ttl(LONG);
            client
                .with_lock(request, async |lease| lease.token().map(redlockd::client::Token::get))
                .await
        }
    });
    assert!(task.await.unwrap().unwrap() > Some(0));
    cluster.wait_for_no_keys().await;

    let is_dropped = Arc::new(AtomicBool::new(false));
    let flag = DropFlag(is_dropped.clone());
    let request = client.lock("orders/42");
    let work = client.with_lock(request, async move |lease| {
        let _flag = flag;
        cluster.nodes.iter().for_each(|node| drop(node.cli(&["DEL", "lock:orders/42"])));
        let name = lease.name().to_owned();
        std::future::pending::<()>().await;
        name
    });

    let error = work.await.unwrap_err();
    assert_matches!(error, WithLockError::Lost(lost) if lost.reason == LossReason::NotHeld);
    assert!(is_dropped.load(Ordering::SeqCst));
    drop(proxy);
}

#[tokio::test]
async fn only_reentrant_requests_share_a_lease() {
    let (cluster, _proxy, client) = start_one_proxy().await;
    let first = client.lock("orders/42").ttl(LONG).acquire().await.unwrap();
    assert_matches!(client.lock("orders/42").acquire().await, Err(AcquireError::Contended(_)));

    let second = client.clone().lock("orders/42").reentrant().acquire().await.unwrap();
    assert_eq!(second.token(), first.token());
    assert_eq!(second.lock_id(), first.lock_id());

    assert_eq!(first.release().await, Ok(Released::Shared));
    assert!(second.is_valid());
    assert!(!cluster.keys_on(&[0, 1, 2]).is_empty());

    let third = client.lock("orders/42").reentrant().acquire().await.unwrap();
    drop(second);
    assert_eq!(third.release().await, Ok(Released::Freed));
    cluster.wait_for_no_keys().await;

    let fresh = client.lock("orders/42").reentrant().acquire().await.unwrap();
    assert!(fresh.is_valid());
}

#[tokio::test]
async fn an_attached_lease_is_reentered_unless_that_would_weaken_the_request() {
    let (_cluster, _proxy, client) = start_one_proxy().await;
    for (name, is_shared) in [("exclusive", false), ("shared", true)] {
        let request = client.lock(name).ttl(LONG);
        let lease = if is_shared { request.shared() } else { request }.acquire().await.unwrap();
        let lock_id = lease.detach().await.unwrap();
        let attached = client.attach(lock_id.as_str(), client.lock("").ttl(LONG)).await;
        let attached = attached.unwrap().unwrap();

        let inner = client.lock(name).reentrant().try_acquire().await.unwrap();
        assert_eq!(inner.map(|inner| inner.token()), (!is_shared).then(|| attached.token()));
    }
}

#[tokio::test]
async fn lease_without_a_token_requires_best_effort() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().counter_server().start().await;
    let client = Client::builder([proxy.url()]).connect().await.unwrap();
    cluster.counter_mut().kill();

    let impatient = Client::builder([proxy.url()]).patience(Duration::from_secs(2));
    let impatient = impatient.connect().await.unwrap();
    let error = impatient.lock("orders/42").acquire().await.unwrap_err();
    assert_matches!(&error, AcquireError::Unavailable { message, .. } if message.contains("token"),
        "{error}");

    let lease = client.lock("orders/42").best_effort_token().wait(LONG).acquire().await.unwrap();
    assert_eq!(lease.token(), None);
}

#[tokio::test]
async fn unrenewable_lease_is_reported_at_risk_and_then_lost() {
    let (mut cluster, _proxy, client) = start_one_proxy().await;
    let lease = client.lock("orders/42").ttl(Duration::from_secs(3)).acquire().await.unwrap();

    cluster.nodes.truncate(1);
    let risk = lease.at_risk().await;
    assert!(!risk.is_empty());

    let lost = lease.lost().await;
    assert_eq!(lost.reason, LossReason::NotRenewed, "{lost}");
    assert_contains(&lost.detail, &["nodes"]);
    assert_eq!(lease.at_risk().await, lost.detail);
}

#[tokio::test]
async fn shutdown_notifies_holders_without_releasing_their_leases() {
    let (cluster, proxy, client) = start_one_proxy().await;
    let lease = client.lock("orders/42").ttl(LONG).acquire().await.unwrap();
    until("the lock on every node", || async {
        (cluster.keys_on(&[0, 1, 2]).len() == 3).then_some(())
    })
    .await;
    let waiting = tokio::spawn(client.lock("orders/42").wait(Duration::MAX).acquire());
    proxy.wait_for_metric("redlock_waiters", 1).await;

    client.clone().shutdown().await;
    assert_eq!(lease.lost().await.reason, LossReason::Closed);
    assert_eq!(waiting.await.unwrap().unwrap_err(), AcquireError::Closed);
    assert_eq!(client.lock("x").acquire().await.unwrap_err(), AcquireError::Closed);

    proxy.wait_for_metric("redlock_sessions", 0).await;
    proxy.idle().await;
    assert_eq!(cluster.keys_on(&[0, 1, 2]).len(), 3);
    assert!(is_held(&mut proxy.client().await, lease.lock_id().as_str()).await);
}

/// Dropping the Tokio runtime must not look like an orderly end of the session, which would release
/// all leases.
#[tokio::test]
async fn dropping_the_runtime_releases_nothing() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;

    for _ in 0..10 {
        let url = proxy.url();
        let lease = tokio::task::spawn_blocking(|| {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let client = Client::connect([url]).await.unwrap();
                client.lock("orders/42").ttl(LONG).acquire().await.unwrap()
            })
        });
        let lease = lease.await.unwrap();

        proxy.wait_for_metric("redlock_sessions", 0).await;
        proxy.idle().await;

        let mut raw = proxy.client().await;
        assert!(lease.is_valid());
        assert!(is_held(&mut raw, lease.lock_id().as_str()).await);
        release(&mut raw, lease.lock_id().as_str()).await;
    }
}

#[tokio::test]
async fn requests_beyond_max_calls_are_queued() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let client = Client::builder([proxy.url()]).max_calls(2).max_leases(3).connect().await.unwrap();
    let held = client.lock("orders/42").ttl(LONG).acquire().await.unwrap();

    let mut waiting = Vec::new();
    for _ in 0..4 {
        waiting.push(tokio::spawn(client.lock("orders/42").ttl(LONG).wait(LONG).acquire()));
    }
    proxy.wait_for_metric("redlock_waiters", 2).await;

    assert_eq!(held.release().await, Ok(Released::Freed));
    for waiter in waiting {
        drop(waiter.await.unwrap().unwrap());
    }

    client.shutdown().await;
    cluster.wait_for_no_keys().await;
}
