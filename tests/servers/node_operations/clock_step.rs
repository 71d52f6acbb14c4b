//! Tests the extension of a node's locks after its clock stepped forward.

use std::sync::Arc;

use redlockd_engine::recovery::resync_writes::ResyncOp;
use redlockd_redis::node::calls::{FIRST_PAGE, holds, recovery};

use super::shared_locks::assert_shared;
use super::*;

const STEP_MS: u64 = LONG_MS / 4;

/// Marks the node as recovering under the ID `m`, in a cluster whose `max_ttl` is `LONG`.
fn mark_recovering(node: &mut NodeUnderTest) {
    let record = format!("redlockd/1 run_id=r joining=m because=clock max_ttl_ms={LONG_MS}");
    node.control.put("redlockd:member", record.as_bytes(), None);
}

fn extension(recovery_id: &str, from: Arc<str>) -> Operation {
    recovery::extend_locks("lock:".into(), recovery_id.into(), STEP_MS, from).into()
}

async fn extend_all_locks(node: &mut NodeUnderTest) {
    let mut from = Arc::from(FIRST_PAGE);
    loop {
        match node.one(extension("m", from)).await {
            Reply::Scanned { next, .. } if &*next == "0" => return,
            Reply::Scanned { next, .. } => from = next,
            reply => panic!("unexpected reply: {reply:?}"),
        }
    }
}

/// Asserts that `key` stores `value(1)` for about `ms`.
async fn assert_lasts(node: &mut NodeUnderTest, key: &str, ms: u64) {
    let reply = node.one(inspect(key)).await;
    assert_other_value(&reply, Some(value(1).as_str().as_bytes()), Some(ms));
}

#[tokio::test]
async fn locks_are_extended_by_the_size_of_a_clock_step() {
    on_every_node(async |node| {
        mark_recovering(node);
        node.control.put("lock:foreign", b"one", None);
        node.one(acquire("lock:a", &value(1), ttl(HALF_MS))).await;
        node.one(acquire("other", &value(1), ttl(HALF_MS))).await;

        let other_recovery = node.one(extension("n", "0".into())).await;
        extend_all_locks(node).await;

        assert_eq!(other_recovery, Reply::Absent);
        assert_lasts(node, "lock:a", HALF_MS + STEP_MS).await;
        assert_lasts(node, "other", HALF_MS).await;
        assert_other_value(&node.one(inspect("lock:foreign")).await, Some(b"one"), None);
    })
    .await;
}

#[tokio::test]
async fn extensions_by_many_proxies_stop_at_the_maximum_ttl() {
    on_every_node(async |node| {
        mark_recovering(node);
        node.one(acquire("lock:exclusive", &value(1), ttl(HALF_MS))).await;
        let resync_op = ResyncOp::Share(value(1).as_str().into(), HALF_MS);
        node.one(recovery::resync("lock:shared".into(), "m".into(), resync_op).into()).await;

        for _ in 0..5 {
            extend_all_locks(node).await;
        }

        assert_lasts(node, "lock:exclusive", LONG_MS).await;
        assert_shared(&node.one(inspect("lock:shared")).await, 1, LONG_MS);
    })
    .await;
}

#[tokio::test]
async fn a_long_hold_is_extended_beyond_the_maximum_ttl() {
    on_every_node(async |node| {
        mark_recovering(node);
        node.one(acquire("lock:a", &value(1), LONG)).await;
        let hold = holds::extend("lock:a".into(), &value(1), LONG_MS).into();
        assert_eq!(node.one(hold).await, Reply::Yes);

        extend_all_locks(node).await;

        assert_lasts(node, "lock:a", LONG_MS + STEP_MS).await;
    })
    .await;
}

#[tokio::test]
async fn a_lease_that_already_exceeds_the_maximum_ttl_is_extended() {
    on_every_node(async |node| {
        let record = format!("redlockd/1 run_id=r joining=m because=clock max_ttl_ms={HALF_MS}");
        node.control.put("redlockd:member", record.as_bytes(), None);
        let lease = request_value(1, 1, 1);
        node.one(acquire("lock:a", &lease, LONG)).await;

        extend_all_locks(node).await;

        let reply = node.one(inspect("lock:a")).await;
        assert_other_value(&reply, Some(lease.as_str().as_bytes()), Some(LONG_MS + STEP_MS));
    })
    .await;
}

#[tokio::test]
async fn a_guard_is_extended_beyond_the_maximum_ttl() {
    const GUARD: &str = "blocked:0123456789abcdef0123456789abcdef";

    on_every_node(async |node| {
        mark_recovering(node);
        let resync_op = ResyncOp::Hold(GUARD.into(), LONG_MS);
        node.one(recovery::resync("lock:a".into(), "m".into(), resync_op).into()).await;

        extend_all_locks(node).await;

        let reply = node.one(inspect("lock:a")).await;
        assert_other_value(&reply, Some(GUARD.as_bytes()), Some(LONG_MS + STEP_MS));
    })
    .await;
}
