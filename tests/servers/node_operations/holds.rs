//! The writes of long holds on a recovering node, and the expiry of the hold index.

use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::operations::long_hold::HoldWrite;
use redlockd_redis::node::calls::{FIRST_PAGE, WriteOutcome, holds};
use redlockd_redis::node::operation::CopyPrecondition;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use redlockd_redis::node::wire::resp::RespValue;

use super::resync::RECOVERING;
use super::*;

const KEY: &str = "lock:a";
const HOLD_INDEX_KEY: &str = "redlockd:holds";

/// Returns the operation that replaces `old` with `hold`, on a node that meets `precondition`.
pub fn copy_hold(
    precondition: &CopyPrecondition,
    old: &LockValue,
    hold: &LockValue,
    min_ms: u64,
    max_ms: Option<u64>,
) -> Operation {
    let replaces = Some(old.as_str().into());
    let write = HoldWrite { value: hold.clone(), replaces, min_ms, max_ms, may_be_released: false };
    holds::copy(KEY.into(), &write, precondition).into()
}

fn extend_hold(hold: &LockValue) -> Operation {
    holds::extend(KEY.into(), hold, LONG_MS).into()
}

fn run(node: &mut NodeUnderTest, command: &str) -> i64 {
    let reply = node.control.eval(&format!("return redis.call({command})"), &[]);
    let Ok(RespValue::Integer(number)) = reply else { panic!("{command}: {reply:?}") };
    number
}

#[tokio::test]
async fn a_hold_replaces_other_leases_only_on_a_recovering_node() {
    on_every_node(async |node| {
        node.control.put(RECORD_KEY, RECOVERING, None);
        let [hold, read, refused] = [1, 2, 3].map(|request| request_value(request, 1, 1));
        let (always, recovering) =
            (CopyPrecondition::Always, CopyPrecondition::Recovering("m".into()));
        let copy =
            |precondition, old: &LockValue| copy_hold(precondition, old, &hold, LONG_MS, None);
        let put = |node: &mut NodeUnderTest, value: &LockValue| {
            node.control.put(KEY, value.as_str().as_bytes(), Some(HALF_MS));
        };

        put(node, &refused);
        assert_other_lease(&node.one(copy(&always, &read)).await, &refused, Some(HALF_MS));
        assert_other_lease(&node.one(copy(&recovering, &hold)).await, &refused, Some(HALF_MS));
        assert_eq!(node.one(copy(&recovering, &read)).await, Reply::Yes);
        assert_held(&node.one(check(KEY, &hold)).await, Some(LONG_MS));

        node.one(release(KEY, &hold)).await;
        assert_eq!(node.one(copy(&recovering, &read)).await, Reply::Yes);

        let adopted = hold.adopted(AcquireAttemptId { request: 9, attempt: 1, try_number: 1 });
        put(node, &adopted);
        assert_other_lease(&node.one(copy(&recovering, &read)).await, &adopted, Some(HALF_MS));

        node.control.put(KEY, b"five failed logins", None);
        let reply = node.one(copy(&recovering, &read)).await;
        assert_other_value(&reply, Some(b"five failed logins"), None);
    })
    .await;
}

#[tokio::test]
async fn the_hold_index_keeps_the_eviction_marker_until_the_node_votes_again() {
    on_every_node(async |node| {
        let hold = request_value(1, 1, 1);
        node.one(acquire(KEY, &hold, LONG)).await;
        node.one(extend_hold(&hold)).await;
        run(node, &format!("'ZADD', '{HOLD_INDEX_KEY}', '9000000000000', 'evicted'"));

        // A Sentinel failover also invalidates the record with `evicted`, but must add no marker.
        let records = [
            ("redlockd/1 run_id=r joining=m because=restarted", 2),
            ("redlockd/1 run_id=s joining=n because=restarted", 2),
            ("redlockd/1 run_id=s nodes=a", 1),
            ("redlockd/1 run_id=evicted nodes=a", 1),
            ("redlockd/1 run_id=t joining=o because=restarted", 1),
        ];
        let mut expected = "redlockd/1 run_id=evicted nodes=a";
        node.control.put(RECORD_KEY, expected.as_bytes(), None);
        for (new, members) in records {
            let change = MembershipRecordChange {
                expected: expected.into(),
                new: new.into(),
                block_end: None,
            };
            assert_eq!(
                node.one(Operation::Record { key: RECORD_KEY.into(), change }).await,
                Reply::Yes
            );
            assert_eq!(run(node, &format!("'ZCARD', '{HOLD_INDEX_KEY}'")), members, "{new}");
            expected = new;
        }
    })
    .await;
}

#[tokio::test]
async fn the_hold_index_has_no_ttl_and_loses_its_expired_members() {
    on_every_node(async |node| {
        let ttl_of_index = format!("'PTTL', '{HOLD_INDEX_KEY}'");
        let read_index = || holds::read_index(FIRST_PAGE.into()).into();
        let hold = request_value(1, 1, 1);
        node.one(acquire(KEY, &hold, LONG)).await;
        assert_eq!(node.one(extend_hold(&hold)).await, Reply::Yes);
        assert_eq!(run(node, &ttl_of_index), -1);

        // Version 0.1.9 sets a TTL.
        run(node, &format!("'PEXPIRE', '{HOLD_INDEX_KEY}', {LONG_MS}"));
        node.one(read_index()).await;
        assert_eq!(run(node, &ttl_of_index), -1);

        run(node, &format!("'DEL', '{HOLD_INDEX_KEY}'"));
        run(node, &format!("'ZADD', '{HOLD_INDEX_KEY}', 0, 'canary'"));
        run(node, &format!("'ZADD', '{HOLD_INDEX_KEY}', 1, 'expired'"));
        node.one(read_index()).await;
        assert_eq!(run(node, &format!("'ZCARD', '{HOLD_INDEX_KEY}'")), 0);
    })
    .await;
}

#[tokio::test]
async fn the_deletion_of_a_moved_hold_includes_its_guard_but_no_other_lease() {
    on_every_node(async |node| {
        let guard = b"blocked:0123456789abcdef0123456789abcdef";
        let drop_moved = |table| holds::delete_moved(KEY.into(), "h0".into(), table).into();
        node.control.put(RECORD_KEY, b"redlockd/2 run_id=r routes=7;a>eu nodes=a", None);

        node.control.put(KEY, guard, Some(LONG_MS));
        assert_eq!(node.one(drop_moved(6)).await, Reply::Absent);
        assert_other_value(&node.one(inspect(KEY)).await, Some(guard), Some(LONG_MS));
        assert_eq!(node.one(drop_moved(7)).await, Reply::Yes);
        assert_eq!(node.one(inspect(KEY)).await, Reply::Absent);

        let lease = request_value(1, 1, 1);
        node.one(acquire(KEY, &lease, LONG)).await;
        assert_eq!(node.one(drop_moved(7)).await, Reply::Yes);
        assert_held(&node.one(check(KEY, &lease)).await, Some(LONG_MS));
    })
    .await;
}

#[tokio::test]
async fn only_a_guard_that_outlasts_the_limit_is_deleted() {
    on_every_node(async |node| {
        let guard = b"blocked:0123456789abcdef0123456789abcdef";
        let delete_guard = |ms| holds::delete_guard(KEY.into(), ms);

        node.control.put(KEY, guard, Some(HALF_MS));
        assert_eq!(node.send(delete_guard(LONG_MS)).await, WriteOutcome::Skipped);
        assert_eq!(node.send(delete_guard(1)).await, WriteOutcome::Applied);
        assert_eq!(node.one(inspect(KEY)).await, Reply::Absent);

        node.one(acquire(KEY, &request_value(1, 1, 1), LONG)).await;
        assert_eq!(node.send(delete_guard(1)).await, WriteOutcome::Skipped);
    })
    .await;
}

#[tokio::test]
async fn the_overflow_marker_is_cleared_only_if_no_pruning_has_removed_the_canary() {
    on_every_node(async |node| {
        let prune = || holds::update_index(&[("overflow".into(), LONG_MS)]);
        let read_index = || holds::read_index(FIRST_PAGE.into());

        node.send(prune()).await;
        node.send(holds::watch_overflow_marker("canary:1".into())).await;
        node.send(prune()).await;
        node.send(holds::clear_overflow_marker("canary:1".into())).await;
        assert_eq!(&*node.send(read_index()).await.members[0].0, "overflow");

        node.send(holds::watch_overflow_marker("canary:2".into())).await;
        node.send(holds::clear_overflow_marker("canary:2".into())).await;
        let page = node.send(read_index()).await;
        assert_eq!((page.members, page.next), (Vec::new(), None));
    })
    .await;
}
