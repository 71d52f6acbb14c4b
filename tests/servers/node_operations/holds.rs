//! The writes of long holds on a recovering node, and the expiry of the hold index.

use redlockd_engine::membership::MembershipRecordChange;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use redlockd_redis::node::wire::resp::RespValue;

use super::resync::RECOVERING;
use super::*;

const KEY: &str = "lock:a";
const HOLD_INDEX_KEY: &str = "redlockd:holds";

fn write_hold(action: &str, hold: &LockValue) -> Operation {
    let value = hold.as_str().into();
    Operation::WriteHold { key: KEY.into(), action: action.into(), value, ms: LONG_MS }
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
        let copy = |condition, old: &LockValue| {
            write_hold(&format!("{condition} 0 {}", old.as_str()), &hold)
        };
        let put = |node: &mut NodeUnderTest, value: &LockValue| {
            node.control.put(KEY, value.as_str().as_bytes(), Some(HALF_MS));
        };

        put(node, &refused);
        assert_other_lease(&node.one(copy("restore", &read)).await, &refused, Some(HALF_MS));
        assert_other_lease(&node.one(copy("joining=m", &hold)).await, &refused, Some(HALF_MS));
        assert_eq!(node.one(copy("joining=m", &read)).await, Reply::Yes);
        assert_held(&node.one(check(KEY, &hold)).await, Some(LONG_MS));

        node.one(release(KEY, &hold)).await;
        assert_eq!(node.one(copy("joining=m", &read)).await, Reply::Yes);

        let adopted = hold.adopted(AcquireAttemptId { request: 9, attempt: 1, try_number: 1 });
        put(node, &adopted);
        assert_other_lease(&node.one(copy("joining=m", &read)).await, &adopted, Some(HALF_MS));

        node.control.put(KEY, b"five failed logins", None);
        let reply = node.one(copy("joining=m", &read)).await;
        assert_other_value(&reply, Some(b"five failed logins"), None);
    })
    .await;
}

#[tokio::test]
async fn the_hold_index_keeps_the_eviction_marker_until_the_node_votes_again() {
    on_every_node(async |node| {
        let hold = request_value(1, 1, 1);
        node.one(acquire(KEY, &hold, LONG)).await;
        node.one(write_hold("extend", &hold)).await;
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
        let read_index =
            || Operation::ReadHoldIndex { key: HOLD_INDEX_KEY.into(), cursor: "0".into() };
        let hold = request_value(1, 1, 1);
        node.one(acquire(KEY, &hold, LONG)).await;
        assert_eq!(node.one(write_hold("extend", &hold)).await, Reply::Yes);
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
        let drop_moved = |table| Operation::drop_moved_hold(KEY.into(), "h0".into(), table);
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
