//! Tests that the `Watch` RPC at one proxy reports lock events caused through another.

use std::assert_matches;
use std::time::Duration;

use nix::sys::signal::Signal;
use redlockd::proto::watch_request::Scope;
use redlockd::proto::{
    AcquireRequest, LockMode, WatchEventKind as Kind, WatchRequest, WatchResponse,
};
use tonic::{Code, Streaming};

use crate::support::*;

const LONG_TTL_SECONDS: u64 = 280;

struct WatchFixture {
    cluster: Cluster,
    /// The proxy that acquires and releases locks.
    acting_proxy: Proxy,
    /// The proxy that serves the watches.
    watching_proxy: Proxy,
}

impl WatchFixture {
    async fn start() -> Self {
        let Deployment { cluster, proxy: acting_proxy } =
            Deployment::nodes(5).patient().start().await;
        let watching_proxy = cluster.proxy().start().await;
        Self { cluster, acting_proxy, watching_proxy }
    }

    /// Starts a watch and waits for its `Complete` event, after which no events are missed.
    async fn watch(&self, scope: Option<Scope>) -> WatchStream {
        let mut client = self.watching_proxy.client().await;
        let stream = client.watch(WatchRequest { scope }).await.unwrap().into_inner();
        let mut events = WatchStream(stream);

        // On a busy machine, a gap can come first if not all subscriptions start within a second.
        while events.next().await.kind() != Kind::Complete {}
        events
    }

    async fn acquire(&self, name: &str, ttl: u64) -> String {
        let request =
            AcquireRequest { ttl: seconds(ttl), owner: "somebody".to_owned(), ..request_for(name) };
        granted(&mut self.acting_proxy.client().await, request).await.lock_id
    }

    async fn release(&self, lock_id: &str) {
        release(&mut self.acting_proxy.client().await, lock_id).await;
    }
}

struct WatchStream(Streaming<WatchResponse>);

impl WatchStream {
    async fn next(&mut self) -> WatchResponse {
        tokio::time::timeout(TEST_TIMEOUT, self.0.message())
            .await
            .expect("an event")
            .unwrap()
            .expect("no end")
    }

    async fn expect_event(&mut self, kind: Kind, name: &str) -> WatchResponse {
        let event = self.next().await;
        assert_eq!((event.kind(), &*event.name), (kind, name), "{event:?}");
        event
    }
}

fn name(name: &str) -> Option<Scope> {
    Some(Scope::Name(name.to_owned()))
}

#[tokio::test]
async fn a_revoked_lease_has_no_event_until_it_ends() {
    let fixture = WatchFixture::start().await;
    let mut events = fixture.watch(name("orders/42")).await;
    let mut client = fixture.acting_proxy.client().await;
    let revoke = |flags: &[&str]| {
        let words = [&["revoke", "orders/42", "--reason", "stuck"], flags].concat();
        let output = run(&fixture.acting_proxy, &words);
        assert_eq!(output.code, 0, "{}", output.stderr);
    };

    for mode in [LockMode::Exclusive, LockMode::Shared] {
        for is_ended_by_holder in [true, false] {
            let request = AcquireRequest {
                ttl: seconds(LONG_TTL_SECONDS),
                wait: seconds(60),
                mode: mode.into(),
                ..request_for("orders/42")
            };
            let lock_id = granted(&mut client, request).await.lock_id;
            events.expect_event(Kind::Granted, "orders/42").await;

            revoke(&[]);
            if is_ended_by_holder {
                fixture.release(&lock_id).await;
            } else {
                revoke(&["--now"]);
            }
            events.expect_event(Kind::Released, "orders/42").await;
            fixture.cluster.wait_for_no_keys().await;
        }
    }
}

#[tokio::test]
async fn watch_reports_grants_handovers_releases_and_expiries() {
    let fixture = WatchFixture::start().await;
    let mut events = fixture.watch(name("orders/42")).await;

    fixture.acquire("another", LONG_TTL_SECONDS).await;
    let mut held = fixture.acquire("orders/42", LONG_TTL_SECONDS).await;
    let event = events.expect_event(Kind::Granted, "orders/42").await;
    assert_eq!(event.owner, "somebody");
    assert_eq!(std_duration(event.ttl), Duration::from_secs(LONG_TTL_SECONDS));

    let request = AcquireRequest {
        ttl: seconds(LONG_TTL_SECONDS),
        wait: seconds(60),
        owner: "successor".to_owned(),
        ..request_for("orders/42")
    };
    let mut attempts = 0;
    let successor = loop {
        let mut client = fixture.acting_proxy.client().await;
        let request = request.clone();
        let successor = tokio::spawn(async move { granted(&mut client, request).await });
        fixture.acting_proxy.wait_for_metric("redlock_waiters", 1).await;

        fixture.release(&held).await;
        let successor = successor.await.unwrap();
        let event = events.next().await;
        if event.kind() == Kind::HandedOver {
            assert_eq!(event.owner, "successor");
            break successor;
        }

        // The waiter polled at that moment and found the lock free, so there was no handover.
        // Retry.
        assert_eq!(event.kind(), Kind::Released, "{event:?}");
        assert!(attempts < 50, "no release was a handover");
        events.expect_event(Kind::Granted, "orders/42").await;
        held = successor.lock_id;
        attempts += 1;
    };
    assert_eq!(fixture.acting_proxy.metric("redlock_handovers_total").await, 1.0);

    fixture.release(&successor.lock_id).await;
    events.expect_event(Kind::Released, "orders/42").await;

    fixture.acquire("orders/42", 1).await;
    events.expect_event(Kind::Granted, "orders/42").await;
    events.expect_event(Kind::Expired, "orders/42").await;

    // Also when somebody else waits for it.
    fixture.acquire("orders/42", 1).await;
    events.expect_event(Kind::Granted, "orders/42").await;
    let request = AcquireRequest {
        ttl: seconds(LONG_TTL_SECONDS),
        wait: seconds(60),
        ..request_for("orders/42")
    };
    granted(&mut fixture.acting_proxy.client().await, request).await;
    events.expect_event(Kind::Expired, "orders/42").await;
    events.expect_event(Kind::Granted, "orders/42").await;

    assert_eq!(fixture.watching_proxy.metric("redlock_watchers").await, 1.0);
    drop(events);
    fixture.watching_proxy.wait_for_metric("redlock_watchers", 0).await;
    until("the subscriptions to end", || async {
        (fixture.watching_proxy.metric_sum("redlock_node_listening", "").await == 0.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn prefix_watch_reports_only_matching_locks() {
    let fixture = WatchFixture::start().await;
    let mut orders = fixture.watch(Some(Scope::Prefix("orders/".to_owned()))).await;
    let mut all = fixture.watch(None).await;

    for lock in ["orders/1", "invoices/1", "orders/2"] {
        fixture.acquire(lock, LONG_TTL_SECONDS).await;
    }

    for lock in ["orders/1", "orders/2"] {
        orders.expect_event(Kind::Granted, lock).await;
    }
    for lock in ["orders/1", "invoices/1", "orders/2"] {
        all.expect_event(Kind::Granted, lock).await;
    }
}

/// The failed attempt briefly sets its key on a minority of the nodes.
#[tokio::test]
async fn failed_attempt_is_not_reported() {
    let fixture = WatchFixture::start().await;
    let mut events = fixture.watch(None).await;

    fixture.cluster.nodes[..3]
        .iter()
        .for_each(|node| assert_eq!(node.cli(&["SET", "lock:lost", "somebody's"]), "OK"));
    contended(&mut fixture.acting_proxy.client().await, request_for("lost")).await;
    fixture.acting_proxy.idle().await;

    fixture.acquire("won", LONG_TTL_SECONDS).await;
    events.expect_event(Kind::Granted, "won").await;
}

#[tokio::test]
async fn earlier_lease_is_reported_as_expired_unless_renewed() {
    let fixture = WatchFixture::start().await;
    let renewed = fixture.acquire("renewed", 3).await;
    fixture.acquire("ends", 3).await;
    let mut events = fixture.watch(None).await;

    let outcome =
        renew(&mut fixture.acting_proxy.client().await, &renewed, seconds(LONG_TTL_SECONDS)).await;
    assert_matches!(outcome, redlockd::proto::renew_response::Outcome::Renewed(_));
    events.expect_event(Kind::Expired, "ends").await;

    fixture.release(&renewed).await;
    events.expect_event(Kind::Released, "renewed").await;
}

#[tokio::test]
async fn watch_omits_the_locks_of_other_databases() {
    for (own, others) in [(0, [1, 10]), (1, [0, 2])] {
        let cluster = Deployment::nodes(1).patient().without_bootstrap();
        let url = cluster.nodes[0].url();
        let builder = cluster.proxy();
        let in_database = |number: u8| builder.clone().urls(&[format!("{url}/{number}")]);
        in_database(own).bootstrap().await;
        let acting_proxy = in_database(own).start().await;
        let watching_proxy = in_database(own).start().await;
        let fixture = WatchFixture { cluster, acting_proxy, watching_proxy };
        let mut events = fixture.watch(None).await;

        for other in others {
            in_database(other).bootstrap().await;
            let proxy = in_database(other).start().await;
            let lease = granted(&mut proxy.client().await, request_for("foreign")).await;
            release(&mut proxy.client().await, &lease.lock_id).await;
        }

        let held = fixture.acquire("own", LONG_TTL_SECONDS).await;
        let event = events.expect_event(Kind::Granted, "own").await;
        assert_eq!(std_duration(event.ttl), Duration::from_secs(LONG_TTL_SECONDS));
        fixture.release(&held).await;
        events.expect_event(Kind::Released, "own").await;
    }
}

#[tokio::test]
async fn lost_subscription_is_reported_as_a_gap() {
    let fixture = WatchFixture::start().await;
    let mut events = fixture.watch(name("orders/42")).await;

    assert_eq!(fixture.cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]), "1");
    let gap = events.next().await;
    assert_eq!(gap.kind(), Kind::Gap);
    assert!(gap.detail.contains(&fixture.cluster.nodes[0].address()), "{gap:?}");
    assert_eq!(events.next().await.kind(), Kind::Complete);

    fixture.acquire("orders/42", LONG_TTL_SECONDS).await;
    events.expect_event(Kind::Granted, "orders/42").await;
}

#[tokio::test]
async fn invalid_scope_and_shutdown_return_errors() {
    let fixture = WatchFixture::start().await;
    let mut client = fixture.watching_proxy.client().await;

    let status = client.watch(WatchRequest { scope: name("") }).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);

    let mut events = fixture.watch(None).await;
    fixture.watching_proxy.process.signal(Signal::SIGTERM);
    let end =
        tokio::time::timeout(TEST_TIMEOUT, events.0.message()).await.expect("an end").unwrap_err();
    assert_eq!(end.code(), Code::Unavailable, "{end:?}");
}
