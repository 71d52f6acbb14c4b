//! Tests that a release at one proxy wakes waiters at another, through pub/sub or, failing that,
//! polling.

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::{AcquireRequest, Granted, ReleaseOutcome};
use tokio::task::JoinHandle;

use crate::support::*;

/// Lease TTL that exceeds any wait in these tests, so that no grant results from an expiry.
const LONG_TTL_SECONDS: u64 = 280;

/// A cluster with one proxy for the lock's holder and another for its waiter.
struct ProxyPair {
    cluster: Cluster,
    holder_proxy: Proxy,
    waiter_proxy: Proxy,
}

impl ProxyPair {
    async fn start() -> Self {
        Self::on(Cluster::start(5)).await
    }

    async fn on(cluster: Cluster) -> Self {
        let (holds, waits) = (
            Proxy::start_all_voting(&cluster, &[]).await,
            Proxy::start_all_voting(&cluster, &[]).await,
        );
        Self { cluster, holder_proxy: holds, waiter_proxy: waits }
    }

    async fn take(&self) -> Granted {
        granted(
            &mut self.holder_proxy.client().await,
            AcquireRequest { ttl: seconds(LONG_TTL_SECONDS), ..request_for("orders/42") },
        )
        .await
    }

    /// Starts a waiter at the waiter's proxy and returns once it is queued.
    async fn wait(&self) -> JoinHandle<Granted> {
        let mut client = self.waiter_proxy.client().await;
        let request = AcquireRequest {
            ttl: seconds(LONG_TTL_SECONDS),
            wait: seconds(250),
            ..request_for("orders/42")
        };
        let waiter = tokio::spawn(async move { granted(&mut client, request).await });
        until("a queued waiter", || async {
            (self.waiter_proxy.metric("redlock_waiters").await == 1.0).then_some(())
        })
        .await;
        waiter
    }

    async fn release(&self, held: &Granted) {
        assert_eq!(
            release(&mut self.holder_proxy.client().await, &held.lock_id).await,
            ReleaseOutcome::Released
        );
    }

    async fn listening(&self) -> f64 {
        self.waiter_proxy.metric_sum("redlock_node_listening", "").await
    }

    async fn until_listening(&self, nodes: f64) {
        until("the proxy to listen, or not", || async {
            (self.listening().await == nodes).then_some(())
        })
        .await;
    }

    /// Returns how often the first waiter was woken for `cause`.
    async fn wakeups(&self, cause: &str) -> f64 {
        self.waiter_proxy.metric(&format!("redlock_wakeups_total{{cause=\"{cause}\"}}")).await
    }

    async fn until_woken_by_notification(&self) {
        until("a grant after a release notification", || async {
            let held = self.take().await;
            let waiter = self.wait().await;
            self.until_listening(5.0).await;
            let notified = self.wakeups("told").await;
            self.release(&held).await;
            let next = waiter.await.unwrap();
            assert!(token(&next) > token(&held));
            release(&mut self.waiter_proxy.client().await, &next.lock_id).await;
            // A poll at the same moment can beat the notification. Retry in that case.
            (self.wakeups("told").await > notified).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn release_wakes_a_waiter_at_another_proxy() {
    let pair = ProxyPair::start().await;
    assert_eq!(pair.listening().await, 0.0, "nobody is to be woken");
    pair.until_woken_by_notification().await;
    // The subscriptions stay open only while there are waiters.
    pair.until_listening(0.0).await;
    for node in &pair.cluster.nodes {
        until("nobody to listen", || async {
            (node.cli(&["PUBSUB", "CHANNELS"]).is_empty()).then_some(())
        })
        .await;
    }
}

/// A proxy that may not run `PUBSUB` cannot check for subscribers, so it must publish every
/// release.
#[tokio::test]
async fn release_is_published_without_the_pubsub_permission() {
    let pair = ProxyPair::start().await;
    let forbid = |node: &Redis| node.cli(&["ACL", "SETUSER", "default", "-pubsub"]);
    pair.cluster.nodes.iter().for_each(|node| assert_eq!(forbid(node), "OK"));
    pair.until_woken_by_notification().await;
}

/// With `PUBLISH` denied, the waiter finds the lock free at its next poll.
#[tokio::test]
async fn unpublished_release_is_found_by_polling() {
    let pair = ProxyPair::start().await;
    pair.cluster
        .nodes
        .iter()
        .for_each(|node| assert_eq!(node.cli(&["ACL", "SETUSER", "default", "-publish"]), "OK"));
    let held = pair.take().await;
    let waiter = pair.wait().await;
    pair.until_listening(5.0).await;
    pair.release(&held).await;
    waiter.await.unwrap();
    assert!(pair.wakeups("timer").await >= 1.0);
    let unpublished =
        pair.holder_proxy.metric_sum("redlock_node_errors_total", "kind=\"not_published\"").await;
    assert!(unpublished >= 3.0, "an operator can see why: {unpublished}");
}

/// Kills the pub/sub connections and checks that the proxy reopens them.
#[tokio::test]
async fn broken_subscriptions_are_reopened() {
    let pair = ProxyPair::start().await;
    let held = pair.take().await;
    let waiter = pair.wait().await;
    pair.until_listening(5.0).await;
    let cut = |node: &Redis| node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    let killed: u32 = pair.cluster.nodes.iter().map(|node| cut(node).parse::<u32>().unwrap()).sum();
    assert_eq!(killed, 5);
    pair.until_listening(5.0).await;
    pair.release(&held).await;
    waiter.await.unwrap();
}

/// A waiter must still acquire the lock if the nodes deny `SUBSCRIBE`.
#[tokio::test]
async fn waiter_polls_when_subscribe_is_denied() {
    let pair = ProxyPair::start().await;
    pair.cluster
        .nodes
        .iter()
        .for_each(|node| assert_eq!(node.cli(&["ACL", "SETUSER", "default", "-subscribe"]), "OK"));
    let held = pair.take().await;
    let waiter = pair.wait().await;
    until("a few looks", || async { (pair.wakeups("timer").await >= 3.0).then_some(()) }).await;
    assert_eq!(pair.listening().await, 0.0);
    pair.release(&held).await;
    waiter.await.unwrap();
}

/// The holder never releases. When its lease expires, the first waiter gets the lock, even at
/// another proxy.
#[tokio::test]
async fn expired_lock_goes_to_the_first_waiter() {
    let pair = ProxyPair::start().await;
    for _ in 0..3 {
        let short = AcquireRequest { ttl: seconds(2), ..request_for("orders/42") };
        let gone = granted(&mut pair.holder_proxy.client().await, short).await;
        let next = pair.wait().await.await.unwrap();
        assert!(token(&next) > token(&gone));
        release(&mut pair.waiter_proxy.client().await, &next.lock_id).await;
    }
}

/// Without the counter, every attempt fails and is released. The waiters at two proxies must not
/// keep waking each other in a tight loop.
#[tokio::test]
async fn waiters_back_off_while_the_counter_is_down() {
    let mut pair = ProxyPair::on(Cluster::start(5).with_counter_server()).await;
    pair.cluster.counter_mut().kill();
    let mut waiters = Vec::new();
    for proxy in [&pair.holder_proxy, &pair.waiter_proxy] {
        let mut client = proxy.client().await;
        let request = AcquireRequest {
            ttl: seconds(LONG_TTL_SECONDS),
            wait: seconds(4),
            ..request_for("orders/42")
        };
        waiters.push(tokio::spawn(async move { client.acquire(request).await }));
    }
    for waiter in waiters {
        let outcome = waiter.await.unwrap().map(|answer| answer.into_inner().outcome);
        assert!(
            !matches!(outcome, Ok(Some(Outcome::Granted(_)))),
            "there are no tokens: {outcome:?}"
        );
    }
    let mut tries = 0.0;
    for proxy in [&pair.holder_proxy, &pair.waiter_proxy] {
        tries += proxy.metric_sum("redlock_attempts_total", "").await;
    }
    // Expect about ten attempts at first, then four to eight per second and proxy. A retry storm
    // would make thousands.
    assert!((4.0..400.0).contains(&tries), "{tries}");
}

/// One of thousands of waiters would otherwise sleep for up to a minute.
#[tokio::test]
async fn a_lost_subscription_wakes_its_waiter() {
    let pair = ProxyPair::on(Cluster::start(1)).await;
    let held = pair.take().await;
    let waiter = pair.wait().await;
    pair.until_listening(1.0).await;
    let polls = pair.wakeups("timer").await;
    until("a poll", || async { (pair.wakeups("timer").await > polls).then_some(()) }).await;
    let before = pair.wakeups("listening").await;

    let node = &pair.cluster.nodes[0];
    node.cli(&["ACL", "SETUSER", "default", "-subscribe"]);
    node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    until("a wake-up", || async { (pair.wakeups("listening").await > before).then_some(()) }).await;

    pair.release(&held).await;
    assert!(token(&waiter.await.unwrap()) > token(&held));
}
