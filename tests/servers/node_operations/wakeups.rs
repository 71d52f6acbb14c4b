//! Tests of the wake-up messages that a release publishes.

use redlockd_engine::lease::identity::LeaseForm;
use redlockd_engine::lease::{LockValue, Ttl};
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::wire::pubsub_messages::WaiterWakeupMessage;
use redlockd_redis::node::{
    ConnectionError, Operation, PubSubChannel, PubSubConnection, ReleaseNotification,
    channel_number,
};

use super::node_under_test::NodeUnderTest;
use super::shared_locks::acquire_shared;
use super::{HALF_MS, LONG, LONG_MS, acquire, on_every_node, release, value};
use crate::support::TEST_TIMEOUT;

/// Returns a key that contains spaces and whose wake-ups are published on `channel`.
fn key_on(channel: u8) -> String {
    let keys = (0..).map(|number| format!("lock:a name with blanks {number}"));
    keys.into_iter().find(|key| channel_number("", key) == channel).unwrap()
}

fn release_with_wake(value: &LockValue, channel: u8) -> Operation {
    let wake = Some(ReleaseNotification { sender: "me".into() });
    Operation::Release { key: key_on(channel).into(), value: value.clone(), wake }
}

async fn acquire_and_release(node: &NodeUnderTest, channel: u8) -> Reply {
    node.one(acquire(&key_on(channel), &value(1), LONG)).await;
    node.one(release_with_wake(&value(1), channel)).await
}

/// Parses a wake-up message into its sender, without the lease ID, and its key.
fn parse_wake(message: &str) -> (&str, &str) {
    let WaiterWakeupMessage { sender, key } = WaiterWakeupMessage::read(message).unwrap();
    let (proxy, lease) = sender.split_once('.').unwrap();
    assert_eq!(lease.len(), 16, "{message}");
    (proxy, key)
}

fn released_to(subscribers: u32) -> Reply {
    Reply::Released { subscribers: Some(subscribers) }
}

async fn next(subscription: &mut dyn PubSubConnection) -> std::sync::Arc<str> {
    tokio::time::timeout(TEST_TIMEOUT, subscription.next()).await.expect("a message").unwrap()
}

#[tokio::test]
async fn a_release_wakes_the_subscribers_of_its_channel() {
    on_every_node(async |node| {
        assert_eq!(acquire_and_release(node, 7).await, released_to(0), "nobody listens");

        let mut one = node.listen().await;
        let mut other = node.listen().await;
        one.subscribe(&[
            PubSubChannel::Wake(7),
            PubSubChannel::Wake(9),
            PubSubChannel::Wake(255),
            PubSubChannel::Waiters,
        ])
        .await
        .unwrap();
        other.subscribe(&[PubSubChannel::Wake(8), PubSubChannel::Waiters]).await.unwrap();

        assert_eq!(acquire_and_release(node, 7).await, released_to(1));
        let message = next(&mut *one).await;
        assert_eq!(parse_wake(&message), ("me", &*key_on(7)));
        assert_eq!(acquire_and_release(node, 10).await, released_to(0));

        other.subscribe(&[PubSubChannel::Wake(7)]).await.unwrap();
        // Subscribing twice changes nothing.
        one.subscribe(&[PubSubChannel::Wake(7)]).await.unwrap();
        assert_eq!(acquire_and_release(node, 7).await, released_to(2));
        next(&mut *one).await;
        next(&mut *other).await;

        one.unsubscribe(&[PubSubChannel::Wake(7)]).await.unwrap();
        assert_eq!(acquire_and_release(node, 7).await, released_to(1));
        assert_eq!(acquire_and_release(node, 255).await, released_to(1));
        // The next message is the latest one, so nothing was published in between.
        next(&mut *one).await;
        assert_eq!(acquire_and_release(node, 9).await, released_to(1));
        assert_eq!(parse_wake(&next(&mut *one).await), ("me", &*key_on(9)));
    })
    .await;
}

/// Runs `operation`, and returns whether it published a wake-up on channel 7.
async fn wakes_waiters(node: &NodeUnderTest, operation: Operation) -> bool {
    let mut subscription = node.listen().await;
    let channels = [PubSubChannel::Wake(7), PubSubChannel::Wake(8), PubSubChannel::Waiters];
    subscription.subscribe(&channels).await.unwrap();

    node.one(operation).await;
    acquire_and_release(node, 8).await;
    let message = next(&mut *subscription).await;
    let (sender, key) = parse_wake(&message);
    // The releasing proxy would skip a message with its own ID.
    key == key_on(7) && sender != "me"
}

#[tokio::test]
async fn a_minimum_hold_wakes_waiters_if_it_shortens_the_key() {
    on_every_node(async |node| {
        let key = key_on(7);
        let kept = value(1).in_form(LeaseForm::MinimumHold);
        for (ms, is_shorter) in [(HALF_MS, true), (2 * LONG_MS, false)] {
            node.one(acquire(&key, &value(1), LONG)).await;
            let keep = Operation::EndLease {
                key: key.as_str().into(),
                value: value(1),
                keeper: kept.clone(),
                ms,
            };
            assert_eq!(wakes_waiters(node, keep).await, is_shorter);
            assert_eq!(node.one(release(&key, &kept)).await, Reply::Yes);
        }
    })
    .await;
}

#[tokio::test]
async fn a_shared_holder_wakes_waiters_if_the_others_expire_before_it() {
    on_every_node(async |node| {
        let key = key_on(7);
        let short = Ttl::from_millis(HALF_MS, LONG).unwrap();
        for (holder, ttl) in [(1, short), (2, short), (3, LONG)] {
            node.one(acquire_shared(&key, &value(holder), ttl, 0)).await;
        }

        for (holder, expires_last) in [(2, false), (3, true)] {
            let wake = Some(ReleaseNotification { sender: "me".into() });
            let leave =
                Operation::ReleaseShared { key: key.as_str().into(), value: value(holder), wake };
            assert_eq!(wakes_waiters(node, leave).await, expires_last);
        }
    })
    .await;
}

#[tokio::test]
async fn nothing_is_published_without_a_subscriber_to_the_waiters_channel() {
    on_every_node(async |node| {
        let mut subscription = node.listen().await;
        subscription.subscribe(&[PubSubChannel::Wake(7)]).await.unwrap();
        assert_eq!(acquire_and_release(node, 7).await, released_to(0));

        subscription.subscribe(&[PubSubChannel::Waiters]).await.unwrap();
        assert_eq!(acquire_and_release(node, 7).await, released_to(1));
        next(&mut *subscription).await;

        subscription.unsubscribe(&[PubSubChannel::Waiters]).await.unwrap();
        assert_eq!(acquire_and_release(node, 7).await, released_to(0));
    })
    .await;
}

#[tokio::test]
async fn a_failed_release_publishes_nothing() {
    on_every_node(async |node| {
        let mut subscription = node.listen().await;
        subscription.subscribe(&[PubSubChannel::Wake(7), PubSubChannel::Waiters]).await.unwrap();

        assert_eq!(
            node.one(release_with_wake(&value(1), 7)).await,
            Reply::Absent,
            "nothing is there"
        );

        node.one(acquire(&key_on(7), &value(2), LONG)).await;
        assert_eq!(
            node.one(release_with_wake(&value(1), 7)).await,
            Reply::Absent,
            "somebody else's is there"
        );
        assert_eq!(
            node.one(release(&key_on(7), &value(2))).await,
            Reply::Yes,
            "nobody is to know of it"
        );

        assert_eq!(acquire_and_release(node, 7).await, released_to(1));
        assert_eq!(parse_wake(&next(&mut *subscription).await), ("me", &*key_on(7)));
        let more =
            tokio::time::timeout(std::time::Duration::from_millis(50), subscription.next()).await;
        assert!(more.is_err(), "{more:?}");
    })
    .await;
}

#[tokio::test]
async fn a_server_restart_closes_its_subscriptions() {
    on_every_node(async |node| {
        let mut subscription = node.listen().await;
        subscription.subscribe(&[PubSubChannel::Wake(7), PubSubChannel::Waiters]).await.unwrap();

        node.restart().await;
        let end = tokio::time::timeout(TEST_TIMEOUT, subscription.next()).await.expect("an end");
        std::assert_matches!(end, Err(ConnectionError::Closed(_)));
        assert_eq!(acquire_and_release(node, 7).await, released_to(0));
    })
    .await;
}

#[tokio::test]
async fn the_cleanup_of_a_failed_attempt_publishes_nothing() {
    on_every_node(async |node| {
        let mut subscription = node.listen().await;
        subscription
            .subscribe(&[PubSubChannel::Wake(7), PubSubChannel::Wake(8), PubSubChannel::Waiters])
            .await
            .unwrap();

        // In the first round, the connection does not yet know that there are waiters.
        for _ in 0..3 {
            for channel in [6, 7, 8, 9] {
                node.one(acquire(&key_on(channel), &value(1), LONG)).await;
            }

            let releases = [
                release_with_wake(&value(1), 9),
                release(&key_on(8), &value(1)),
                release_with_wake(&value(1), 7),
                release(&key_on(6), &value(1)),
            ];
            let replies = node.call(&releases).await.replies;
            assert_eq!(replies, [released_to(0), Reply::Yes, released_to(1), Reply::Yes]);
            // The next message is the latest one, so nothing was published in between.
            assert_eq!(parse_wake(&next(&mut *subscription).await), ("me", &*key_on(7)));
        }
    })
    .await;
}

#[tokio::test]
async fn each_release_in_a_batch_has_its_own_reply_and_wake_up() {
    on_every_node(async |node| {
        for (channel, owner) in [(1, 1), (2, 9), (4, 1)] {
            node.one(acquire(&key_on(channel), &value(owner), LONG)).await;
        }

        // The second key has another holder, the third is missing, and the last repeats the first.
        let releases = [1, 2, 3, 4, 1].map(|channel| release_with_wake(&value(1), channel));
        let mut subscription = node.listen().await;
        subscription
            .subscribe(&[
                PubSubChannel::Wake(1),
                PubSubChannel::Wake(2),
                PubSubChannel::Wake(4),
                PubSubChannel::Waiters,
            ])
            .await
            .unwrap();

        let replies = node.call(&releases).await.replies;
        assert_eq!(
            replies,
            [released_to(1), Reply::Absent, Reply::Absent, released_to(1), Reply::Absent]
        );
        assert_eq!(parse_wake(&next(&mut *subscription).await), ("me", &*key_on(1)));
        assert_eq!(parse_wake(&next(&mut *subscription).await), ("me", &*key_on(4)));

        subscription.unsubscribe(&[PubSubChannel::Waiters]).await.unwrap();
        node.one(acquire(&key_on(1), &value(1), LONG)).await;
        assert_eq!(
            node.call(&releases).await.replies,
            [released_to(0), Reply::Absent, Reply::Absent, Reply::Absent, Reply::Absent]
        );
        assert_eq!(
            node.one(release(&key_on(2), &value(9))).await,
            Reply::Yes,
            "it was not touched"
        );
    })
    .await;
}
