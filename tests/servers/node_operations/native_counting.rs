//! Tests of acquires that increment the quorum counter in a transaction instead of the script.

use redlockd_redis::node::reserved_keys::COUNTERS_KEY;

use super::*;

const BASE: u64 = 1_700_000_000_000_000;

fn counted(key: &str, number: u128) -> Operation {
    counted_in(7, key, number)
}

fn counted_in(bucket: u16, key: &str, number: u128) -> Operation {
    Operation::Acquire { key: key.into(), value: value(number), ttl: LONG, bucket: Some(bucket) }
}

async fn raise_base(node: &NodeUnderTest, base: u64) {
    let raise = Operation::RaiseCounters {
        key: COUNTERS_KEY.into(),
        recovery_id: "".into(),
        base,
        numbers: "".into(),
    };
    assert_eq!(node.one(raise).await, Reply::Yes);
}

/// Uses the bucket once, after which its acquires are sent in a transaction.
async fn initialize(node: &NodeUnderTest) {
    raise_base(node, BASE).await;
    assert_eq!(node.one(counted("first", 1)).await, Reply::Counted { number: BASE + 1 });
}

#[tokio::test]
async fn a_transaction_grants_counts_and_refuses_like_the_script() {
    on_every_node(async |node| {
        initialize(node).await;

        let batch =
            [counted("a", 2), acquire("plain", &value(3), LONG), counted("b", 4), counted("a", 5)];
        let replies = node.call(&batch).await.replies;
        assert_eq!(
            replies[..3],
            [Reply::Counted { number: BASE + 2 }, Reply::Yes, Reply::Counted { number: BASE + 3 }]
        );
        assert_other_lease(&replies[3], &value(2), Some(LONG_MS));
        assert_held(&node.one(check("b", &value(4))).await, Some(LONG_MS));

        // Only a transaction increments the bucket for a refused acquire.
        assert_eq!(node.one(counted("c", 6)).await, Reply::Counted { number: BASE + 5 });
    })
    .await;
}

#[tokio::test]
async fn a_retry_replaces_its_earlier_attempt_after_the_transaction_has_refused_it() {
    on_every_node(async |node| {
        initialize(node).await;
        let attempt = |number| Operation::Acquire {
            key: "a".into(),
            value: request_value(9, number, 1),
            ttl: LONG,
            bucket: Some(7),
        };

        assert_eq!(node.one(attempt(1)).await, Reply::Counted { number: BASE + 2 });
        assert_eq!(node.one(attempt(2)).await, Reply::Counted { number: BASE + 4 });
        assert_held(&node.one(check("a", &request_value(9, 2, 1))).await, Some(LONG_MS));
    })
    .await;
}

#[tokio::test]
async fn a_bucket_below_a_raised_base_is_raised_before_the_vote_is_returned() {
    on_every_node(async |node| {
        initialize(node).await;
        raise_base(node, BASE + 100).await;

        let replies = node.call(&[counted("a", 2)]).await;
        assert_eq!(replies.replies, vec![Reply::Counted { number: BASE + 101 }]);
        assert_eq!(replies.earlier.len(), 1);

        assert_eq!(node.one(release("a", &value(2))).await, Reply::Yes);
        assert_eq!(node.one(counted("a", 3)).await, Reply::Counted { number: BASE + 102 });
    })
    .await;
}

#[tokio::test]
async fn a_node_that_has_lost_its_counters_does_not_vote() {
    on_every_node(async |node| {
        initialize(node).await;

        node.control.delete(COUNTERS_KEY);
        assert_error(&node.one(counted("a", 2)).await, "NOCOUNTERS");
        assert_error(&node.one(counted("b", 3)).await, "NOCOUNTERS");

        node.control.put(COUNTERS_KEY, b"text", None);
        assert_error(&node.one(counted("c", 4)).await, "WRONGTYPE");
    })
    .await;
}

#[tokio::test]
async fn an_aborted_transaction_reports_the_cause_and_is_used_again_later() {
    on_every_node(async |node| {
        initialize(node).await;

        node.control.set_full(true);
        for _ in 0..2 {
            assert_error(&node.one(counted("a", 2)).await, "OOM");
        }

        node.control.set_full(false);
        assert_eq!(node.one(counted("a", 2)).await, Reply::Counted { number: BASE + 2 });
        assert_eq!(
            node.call(&[counted("a", 3)]).await.earlier.len(),
            1,
            "only a refused SET needs a second round trip"
        );
    })
    .await;
}

#[tokio::test]
async fn a_transaction_starts_a_new_bucket_at_the_base_and_keeps_a_used_one() {
    on_every_node(async |node| {
        initialize(node).await;

        let replies = node.call(&[counted("a", 2), counted_in(8, "b", 3)]).await;
        let expected = [BASE + 2, BASE + 1].map(|number| Reply::Counted { number });
        assert_eq!(replies.replies, expected);
        assert!(replies.earlier.is_empty(), "a script would also read the clock");
    })
    .await;
}

#[tokio::test]
async fn buckets_from_before_a_raised_base_cost_only_two_extra_round_trips() {
    on_every_node(async |node| {
        initialize(node).await;
        for bucket in 10..20 {
            node.one(counted_in(bucket, &format!("old/{bucket}"), 2)).await;
        }
        raise_base(node, BASE + 100).await;

        let mut extra_round_trips = 0;
        for bucket in 10..20 {
            let replies = node.call(&[counted_in(bucket, &format!("new/{bucket}"), 3)]).await;
            assert_eq!(replies.replies, [Reply::Counted { number: BASE + 101 }]);
            extra_round_trips += replies.earlier.len();
        }
        assert_eq!(extra_round_trips, 2);
    })
    .await;
}
