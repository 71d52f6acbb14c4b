//! Tests that a release at one proxy wakes waiters at another, through pub/sub or, failing that,
//! polling.

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::{AcquireRequest, Granted, ReleaseOutcome};
use tokio::task::JoinHandle;

use crate::support::*;

/// Lease TTL that exceeds any wait in these tests, so that no grant results from an expiry.
const LONG_TTL_SECONDS: u64 = 280;

fn waiting_request() -> AcquireRequest {
    AcquireRequest {
        ttl: seconds(LONG_TTL_SECONDS),
        wait: seconds(250),
        ..request_for("orders/42")
    }
}

/// A cluster with one proxy for the lock's holder and another for its waiter.
struct ProxyPair {
    cluster: Cluster,
    holder_proxy: Proxy,
    waiter_proxy: Proxy,
}

impl ProxyPair {
    async fn start() -> Self {
        Self::on(Deployment::nodes(5)).await
    }

    async fn on(builder: DeploymentBuilder) -> Self {
        let Deployment { cluster, proxy: holder_proxy } = builder.patient().start().await;
        let waiter_proxy = cluster.proxy().start().await;
        Self { cluster, holder_proxy, waiter_proxy }
    }

    /// Removes the permission to run `command` on every node.
    fn deny(&self, command: &str) {
        for node in &self.cluster.nodes {
            assert_eq!(node.cli(&["ACL", "SETUSER", "default", &format!("-{command}")]), "OK");
        }
    }

    async fn acquire(&self) -> Granted {
        granted(
            &mut self.holder_proxy.client().await,
            AcquireRequest { ttl: seconds(LONG_TTL_SECONDS), ..request_for("orders/42") },
        )
        .await
    }

    /// Starts a waiter at the waiter's proxy and returns once it is queued.
    async fn start_waiter(&self) -> JoinHandle<Granted> {
        let mut client = self.waiter_proxy.client().await;
        let waiter = tokio::spawn(async move { granted(&mut client, waiting_request()).await });
        self.waiter_proxy.wait_for_metric("redlock_waiters", 1).await;
        waiter
    }

    async fn release(&self, held: &Granted) {
        assert_eq!(
            release(&mut self.holder_proxy.client().await, &held.lock_id).await,
            ReleaseOutcome::Released
        );
    }

    async fn subscriptions(&self) -> f64 {
        self.waiter_proxy.metric_sum("redlock_node_listening", "").await
    }

    async fn wait_for_subscriptions(&self, nodes: f64) {
        until("the expected number of subscriptions", || async {
            (self.subscriptions().await == nodes).then_some(())
        })
        .await;
    }

    /// Returns how often the first waiter was woken for `cause`.
    async fn wakeups(&self, cause: &str) -> f64 {
        self.waiter_proxy.metric(&format!("redlock_wakeups_total{{cause=\"{cause}\"}}")).await
    }

    async fn until_woken_by_notification(&self) {
        until("a grant after a release notification", || async {
            let held = self.acquire().await;
            let waiter = self.start_waiter().await;
            self.wait_for_subscriptions(5.0).await;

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
    assert_eq!(pair.subscriptions().await, 0.0, "nobody is to be woken");

    pair.until_woken_by_notification().await;

    // The subscriptions stay open only while there are waiters.
    pair.wait_for_subscriptions(0.0).await;
    for node in &pair.cluster.nodes {
        until("the subscriptions to end", || async {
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
    pair.deny("pubsub");

    pair.until_woken_by_notification().await;
}

/// With `PUBLISH` denied, the waiter finds the lock free at its next poll.
#[tokio::test]
async fn unpublished_release_is_found_by_polling() {
    let pair = ProxyPair::start().await;
    pair.deny("publish");

    let held = pair.acquire().await;
    let waiter = pair.start_waiter().await;
    pair.wait_for_subscriptions(5.0).await;

    pair.release(&held).await;
    waiter.await.unwrap();

    assert!(pair.wakeups("timer").await >= 1.0);
    let unpublished =
        pair.holder_proxy.metric_sum("redlock_node_errors_total", "kind=\"not_published\"").await;
    assert!(unpublished >= 3.0, "an operator can see why: {unpublished}");
}

#[tokio::test]
async fn a_refused_subscription_is_logged_once() {
    let pair = ProxyPair::on(Deployment::nodes(1)).await;
    pair.deny("subscribe");

    let held = pair.acquire().await;
    let waiter = pair.start_waiter().await;
    until("four refused subscriptions", || async {
        let log = pair.cluster.nodes[0].cli(&["ACL", "LOG"]);
        let count = log.split_whitespace().skip_while(|word| *word != "count").nth(1)?;
        (count.parse::<u32>().unwrap() >= 4).then_some(())
    })
    .await;
    pair.release(&held).await;
    waiter.await.unwrap();

    let warning = "cannot subscribe to lock events";
    pair.waiter_proxy.wait_for_log(warning).await;
    assert_eq!(pair.waiter_proxy.log().matches(warning).count(), 1);
}

/// Kills the pub/sub connections and checks that the proxy reopens them.
#[tokio::test]
async fn broken_subscriptions_are_reopened() {
    let pair = ProxyPair::start().await;
    let held = pair.acquire().await;
    let waiter = pair.start_waiter().await;
    pair.wait_for_subscriptions(5.0).await;

    let kill_subscribers = |node: &Redis| node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    let killed: u32 =
        pair.cluster.nodes.iter().map(|node| kill_subscribers(node).parse::<u32>().unwrap()).sum();
    assert_eq!(killed, 5);
    pair.wait_for_subscriptions(5.0).await;

    pair.release(&held).await;
    waiter.await.unwrap();
}

/// A waiter must still acquire the lock if the nodes deny `SUBSCRIBE`.
#[tokio::test]
async fn waiter_polls_when_subscribe_is_denied() {
    let pair = ProxyPair::start().await;
    pair.deny("subscribe");

    let held = pair.acquire().await;
    let waiter = pair.start_waiter().await;
    until("three polls", || async { (pair.wakeups("timer").await >= 3.0).then_some(()) }).await;
    assert_eq!(pair.subscriptions().await, 0.0);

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
        let expired = granted(&mut pair.holder_proxy.client().await, short).await;
        // The lease can expire before a scrape shows the waiter, so `start_waiter` could miss it.
        let next = granted(&mut pair.waiter_proxy.client().await, waiting_request()).await;
        assert!(token(&next) > token(&expired));
        release(&mut pair.waiter_proxy.client().await, &next.lock_id).await;
    }
}

/// Without the counter, every attempt fails and is released. The waiters at two proxies must not
/// keep waking each other in a tight loop.
#[tokio::test]
async fn waiters_back_off_while_the_counter_is_down() {
    let mut pair = ProxyPair::on(Deployment::nodes(5).counter_server()).await;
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
        let outcome = waiter.await.unwrap().map(|response| response.into_inner().outcome);
        assert!(
            !matches!(outcome, Ok(Some(Outcome::Granted(_)))),
            "there are no tokens: {outcome:?}"
        );
    }

    let mut attempts = 0.0;
    for proxy in [&pair.holder_proxy, &pair.waiter_proxy] {
        attempts += proxy.metric_sum("redlock_attempts_total", "").await;
    }
    // Expect about ten attempts at first, then four to eight per second and proxy. A retry storm
    // would make thousands.
    assert!((4.0..400.0).contains(&attempts), "{attempts}");
}

/// One of thousands of waiters would otherwise sleep for up to a minute.
#[tokio::test]
async fn a_lost_subscription_wakes_its_waiter() {
    let pair = ProxyPair::on(Deployment::nodes(1)).await;
    let held = pair.acquire().await;
    let waiter = pair.start_waiter().await;
    pair.wait_for_subscriptions(1.0).await;

    let polls = pair.wakeups("timer").await;
    until("a poll", || async { (pair.wakeups("timer").await > polls).then_some(()) }).await;
    let before = pair.wakeups("listening").await;

    pair.deny("subscribe");
    pair.cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    until("a wake-up", || async { (pair.wakeups("listening").await > before).then_some(()) }).await;

    pair.release(&held).await;
    assert!(token(&waiter.await.unwrap()) > token(&held));
}
