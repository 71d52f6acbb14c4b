//! Tests of the lock events that nodes publish for the `Watch` RPC.

use std::sync::Arc;

use redlockd_engine::lease::{LockValue, OwnerLabel};
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::wire::pubsub_messages::{LockEvent, LockEventKind};
use redlockd_redis::node::{PubSubChannel, PubSubConnection, channel_number};

use super::{LONG, LONG_MS, acquire, handover, on_every_node, release, value};
use crate::support::TEST_TIMEOUT;

const KEY: &str = "lock:a name with blanks";

async fn next(subscription: &mut dyn PubSubConnection) -> Arc<str> {
    tokio::time::timeout(TEST_TIMEOUT, subscription.next()).await.expect("a message").unwrap()
}

fn owned(nonce: u128) -> LockValue {
    LockValue::new(nonce, None, OwnerLabel::new("an owner").unwrap().as_ref())
}

fn parse_event(message: &str) -> (LockEventKind, String, u64, String, String) {
    let LockEvent { kind, lease, ms, owner, key } = LockEvent::read(message).unwrap();
    (kind, lease.to_owned(), ms, owner.to_owned(), key.to_owned())
}

#[tokio::test]
async fn watchers_receive_grants_handovers_and_releases() {
    on_every_node(async |node| {
        let channel = PubSubChannel::Watch(channel_number("lock:", "a name with blanks"));
        let mut subscription = node.listen().await;
        subscription.subscribe(&[channel]).await.unwrap();

        // Nothing is published until a client subscribes to the watchers channel.
        node.one(acquire(KEY, &value(9), LONG)).await;
        assert_eq!(node.one(release(KEY, &value(9))).await, Reply::Yes);

        subscription.subscribe(&[PubSubChannel::Watchers]).await.unwrap();
        let first = owned(1);
        let second = value(2);
        node.one(acquire(KEY, &first, LONG)).await;
        let (kind, lease, ms, owner, key) = parse_event(&next(&mut *subscription).await);
        assert_eq!(kind, LockEventKind::Granted);
        assert_eq!(ms, LONG_MS);
        assert_eq!(&*owner, "an owner");
        assert_eq!(&*key, KEY);
        assert!(!first.as_str().contains(&lease), "an id is no part of the secret");

        // Operations that change nothing publish no event.
        node.one(acquire(KEY, &second, LONG)).await;
        node.one(release(KEY, &second)).await;
        node.one(handover(KEY, &first, &second, LONG)).await;
        let (kind, next_lease, ms, owner, _) = parse_event(&next(&mut *subscription).await);
        assert_eq!(kind, LockEventKind::HandedOver);
        assert_eq!(ms, LONG_MS);
        assert_eq!(&*owner, "");
        assert_ne!(lease, next_lease);

        node.one(release(KEY, &second)).await;
        assert_eq!(
            parse_event(&next(&mut *subscription).await),
            (LockEventKind::Released, next_lease, 0, String::new(), KEY.to_owned())
        );
    })
    .await;
}

/// The script must publish on the channel to which the proxy subscribes.
#[tokio::test]
async fn the_channel_of_a_key_is_the_same_in_rust_and_in_lua() {
    on_every_node(async |node| {
        let names = ["a", "orders/42", "é", "日本語", "a name with blanks", &"x".repeat(512)];
        for name in names {
            let mut subscription = node.listen().await;
            subscription
                .subscribe(&[
                    PubSubChannel::Watch(channel_number("lock:", name)),
                    PubSubChannel::Watchers,
                ])
                .await
                .unwrap();

            let key = format!("lock:{name}");
            node.one(acquire(&key, &value(1), LONG)).await;
            assert_eq!(parse_event(&next(&mut *subscription).await).4, key);
        }
    })
    .await;
}
