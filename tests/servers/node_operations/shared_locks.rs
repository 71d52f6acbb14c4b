//! Tests of the node operations for shared locks, which are sorted sets of holders
//! (`docs/lock-types.md`).

use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::recovery::resync_writes::ResyncOp;
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::calls::{self, recovery};
use redlockd_redis::node::reserved_keys::{COUNTERS_KEY, RECORD_KEY};

use super::*;

const KEY: &str = "lock:a";
const QUARTER_MS: u64 = HALF_MS / 2;

pub fn acquire_shared(key: &str, value: &LockValue, ttl: Ttl, waited_ms: u64) -> Operation {
    Operation::AcquireShared { key: key.into(), value: value.clone(), ttl, waited_ms, bucket: None }
}

pub fn release_shared(key: &str, value: &LockValue) -> Operation {
    Operation::ReleaseShared { key: key.into(), value: value.clone(), wake: None }
}

pub fn renew_shared(key: &str, value: &LockValue, ttl: Option<Ttl>) -> Operation {
    Operation::RenewShared { key: key.into(), value: value.clone(), ttl }
}

pub fn repair_shared(key: &str, value: &LockValue, ends_at: NodeTimestamp) -> Operation {
    Operation::RepairShared { key: key.into(), value: value.clone(), ends_at }
}

pub fn replace_shared(key: &str, old: &LockValue, new: &LockValue, ttl: Option<Ttl>) -> Operation {
    Operation::ReplaceShared { key: key.into(), old: old.clone(), new: new.clone(), ttl }
}

pub fn writer_intent(key: &str, waiter_id: &str, waited_ms: u64, ms: u64) -> Operation {
    calls::writer_intent::set(key.into(), waiter_id.into(), waited_ms, ms).into()
}

pub fn clear_writer_intent(key: &str, waiter_id: &str) -> Operation {
    calls::writer_intent::clear(key.into(), waiter_id.into()).into()
}

/// Asserts that the lock has `holders` shared holders and expires in about `left_ms`.
#[track_caller]
pub(super) fn assert_shared(reply: &Reply, holders: u32, left_ms: u64) {
    let Reply::Other(StoredLock { left_ms: left, shared_holders, .. }) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!(*shared_holders, holders);
    assert_ttl_about(*left, Some(left_ms));
}

#[tokio::test]
async fn a_shared_key_expires_with_its_last_holder() {
    on_every_node(async |node| {
        let [ann, bob, cat] = [1, 2, 3].map(value);
        for (holder, ms) in [(&ann, HALF_MS), (&bob, LONG_MS), (&cat, QUARTER_MS)] {
            assert_eq!(node.one(acquire_shared(KEY, holder, ttl(ms), 0)).await, Reply::Yes);
        }
        assert_shared(&node.one(acquire(KEY, &value(4), LONG)).await, 3, LONG_MS);
        assert_shared(&node.one(inspect(KEY)).await, 3, LONG_MS);

        assert_eq!(node.one(release_shared(KEY, &bob)).await, Reply::Yes, "the others stay");
        assert_eq!(node.one(release_shared(KEY, &bob)).await, Reply::Absent);
        assert_shared(&node.one(acquire(KEY, &value(4), LONG)).await, 2, HALF_MS);

        assert_held(&node.one(renew_shared(KEY, &ann, Some(ttl(10)))).await, Some(HALF_MS));
        assert_shared(&node.one(inspect(KEY)).await, 2, HALF_MS);
        assert_held(&node.one(renew_shared(KEY, &cat, Some(LONG))).await, Some(QUARTER_MS));
        assert_shared(&node.one(inspect(KEY)).await, 2, LONG_MS);

        assert_eq!(
            node.one(release(KEY, &ann)).await,
            Reply::Absent,
            "it is no lock that one caller has"
        );
        assert_eq!(
            node.one(renew_shared(KEY, &bob, Some(LONG))).await,
            Reply::Absent,
            "she has left"
        );

        for holder in [&ann, &cat] {
            assert_eq!(node.one(release_shared(KEY, holder)).await, Reply::Yes);
        }
        assert_eq!(node.control.keys(), []);
        assert_eq!(node.one(acquire(KEY, &value(4), LONG)).await, Reply::Yes);
    })
    .await;
}

#[tokio::test]
async fn a_shared_acquire_is_refused_by_exclusive_locks_and_foreign_keys() {
    on_every_node(async |node| {
        let exclusive = value(1);
        let ours = value(2);
        assert_eq!(node.one(acquire(KEY, &exclusive, LONG)).await, Reply::Yes);

        assert_other_lease(
            &node.one(acquire_shared(KEY, &ours, LONG, 0)).await,
            &exclusive,
            Some(LONG_MS),
        );
        assert_other_lease(
            &node.one(renew_shared(KEY, &ours, Some(LONG))).await,
            &exclusive,
            Some(LONG_MS),
        );
        assert_eq!(node.one(release_shared(KEY, &ours)).await, Reply::Absent);
        let ends_at = node.control.now().plus_millis(HALF_MS);
        assert_eq!(node.one(repair_shared(KEY, &ours, ends_at)).await, Reply::Absent);

        node.control.put_list(KEY);
        assert_other_value(&node.one(acquire_shared(KEY, &ours, LONG, 0)).await, None, None);

        // Another program's sorted set is not modified.
        node.control.delete(KEY);
        let scores = "redis.call('ZADD', ARGV[1], 7, 'ann') redis.call('ZADD', ARGV[1], 9, 'bob')";
        node.control.eval(scores, &[KEY.as_bytes()]).unwrap();
        for op in [acquire_shared(KEY, &ours, LONG, 0), acquire(KEY, &ours, LONG), inspect(KEY)] {
            assert_other_value(&node.one(op).await, None, None);
        }
        assert_eq!(node.one(release_shared(KEY, &ours)).await, Reply::Absent);
        let count = node.control.eval("return redis.call('ZCARD', ARGV[1])", &[KEY.as_bytes()]);
        assert_eq!(count, Ok(redlockd_redis::node::wire::resp::RespValue::Integer(2)));
    })
    .await;
}

#[tokio::test]
async fn an_expired_shared_holder_does_not_block_the_lock() {
    on_every_node(async |node| {
        let [short, long] = [1, 2].map(value);
        assert_eq!(node.one(acquire_shared(KEY, &short, ttl(10), 0)).await, Reply::Yes);
        assert_eq!(node.one(acquire_shared(KEY, &long, LONG, 0)).await, Reply::Yes);

        node.control.pause(20_000);
        assert_eq!(node.one(renew_shared(KEY, &short, Some(LONG))).await, Reply::Absent);
        assert_eq!(node.one(release_shared(KEY, &long)).await, Reply::Yes);
        assert_eq!(node.one(acquire(KEY, &value(3), LONG)).await, Reply::Yes);
    })
    .await;
}

/// A script that fails partway through can leave a sorted set without an expiry.
#[tokio::test]
async fn a_shared_key_without_an_expiry_gets_that_of_its_holders() {
    on_every_node(async |node| {
        let script = "redis.call('ZADD', ARGV[1], 5, ARGV[2])";
        node.control
            .eval(script, &[KEY.as_bytes(), request_value(1, 1, 1).as_str().as_bytes()])
            .unwrap();

        std::assert_matches!(node.one(acquire(KEY, &value(2), LONG)).await, Reply::Other(_));
        assert_eq!(node.one(acquire(KEY, &value(2), LONG)).await, Reply::Yes);
    })
    .await;
}

#[tokio::test]
async fn a_shared_lease_can_be_adopted_and_repaired() {
    on_every_node(async |node| {
        let [old, new, other] = [1, 2, 3].map(value);
        node.one(acquire_shared(KEY, &other, ttl(QUARTER_MS), 0)).await;
        assert_eq!(node.one(replace_shared(KEY, &old, &new, Some(LONG))).await, Reply::Absent);

        node.one(acquire_shared(KEY, &old, ttl(HALF_MS), 0)).await;
        assert_held(&node.one(replace_shared(KEY, &old, &new, None)).await, Some(HALF_MS));
        assert_held(&node.one(replace_shared(KEY, &old, &new, Some(LONG))).await, Some(HALF_MS));
        assert_held(&node.one(renew_shared(KEY, &new, None)).await, Some(LONG_MS));
        assert_eq!(node.one(renew_shared(KEY, &old, None)).await, Reply::Absent);

        // A second attempt replaces the first.
        let [first, second] = [1, 2].map(|attempt| request_value(10, attempt, 1));
        assert_held(&node.one(replace_shared(KEY, &new, &first, Some(LONG))).await, Some(LONG_MS));
        assert_held(&node.one(replace_shared(KEY, &new, &second, Some(LONG))).await, Some(LONG_MS));
        assert_eq!(node.one(replace_shared(KEY, &new, &first, Some(LONG))).await, Reply::Absent);
        assert_eq!(node.one(release_shared(KEY, &second)).await, Reply::Yes);

        let now = node.control.now();
        assert_eq!(
            node.one(repair_shared(KEY, &second, NodeTimestamp { micros: now.micros - 1_000_000 }))
                .await,
            Reply::Absent
        );
        assert_eq!(
            node.one(repair_shared(KEY, &second, now.plus_millis(HALF_MS))).await,
            Reply::Yes
        );
        assert_held(&node.one(renew_shared(KEY, &second, None)).await, Some(HALF_MS));
    })
    .await;
}

/// A downgrade is atomic and safe to repeat.
#[tokio::test]
async fn an_exclusive_lease_can_be_downgraded() {
    on_every_node(async |node| {
        let [exclusive, other, next] = [1, 2, 3].map(value);
        node.one(acquire(KEY, &exclusive, ttl(HALF_MS))).await;
        assert_eq!(
            node.one(renew_shared(KEY, &exclusive, None)).await,
            Reply::Absent,
            "nobody shares it yet"
        );
        assert_held(&node.one(renew(KEY, &exclusive, ttl(10))).await, Some(HALF_MS));

        assert_held(&node.one(renew_shared(KEY, &exclusive, Some(ttl(10)))).await, Some(HALF_MS));
        assert_held(&node.one(renew_shared(KEY, &exclusive, Some(ttl(10)))).await, Some(HALF_MS));
        assert_shared(&node.one(renew(KEY, &exclusive, LONG)).await, 1, HALF_MS);
        assert_eq!(node.one(acquire_shared(KEY, &other, ttl(10), 0)).await, Reply::Yes);
        node.one(release_shared(KEY, &other)).await;
        node.one(release_shared(KEY, &exclusive)).await;

        // On a node that missed the downgrade, shared adoption and release still work.
        node.one(acquire(KEY, &exclusive, ttl(HALF_MS))).await;
        assert_held(
            &node.one(replace_shared(KEY, &exclusive, &next, Some(LONG))).await,
            Some(HALF_MS),
        );
        assert_eq!(node.one(release_shared(KEY, &next)).await, Reply::Yes);

        node.one(acquire(KEY, &exclusive, ttl(HALF_MS))).await;
        assert_eq!(node.one(release_shared(KEY, &exclusive)).await, Reply::Yes);
        assert_eq!(node.control.keys(), []);
    })
    .await;
}

#[tokio::test]
async fn a_writer_intent_blocks_only_newer_requests() {
    on_every_node(async |node| {
        assert_eq!(node.one(writer_intent(KEY, "writer", 500_000, LONG_MS)).await, Reply::Yes);
        let refused = node.one(acquire_shared(KEY, &value(1), LONG, 0)).await;
        assert_other_value(&refused, Some(b""), Some(LONG_MS));
        assert_eq!(node.one(acquire_shared(KEY, &value(1), LONG, 9_000_000)).await, Reply::Yes);
        assert_held(&node.one(renew_shared(KEY, &value(1), Some(LONG))).await, Some(LONG_MS));

        assert_eq!(node.one(writer_intent(KEY, "younger", 1_000, LONG_MS)).await, Reply::Absent);
        assert_eq!(node.one(clear_writer_intent(KEY, "younger")).await, Reply::Absent);

        assert_eq!(node.one(writer_intent(KEY, "older", 5_000_000, LONG_MS)).await, Reply::Yes);
        assert_eq!(node.one(clear_writer_intent(KEY, "older")).await, Reply::Yes);
        assert_eq!(node.one(acquire_shared(KEY, &value(2), LONG, 0)).await, Reply::Yes);

        node.one(writer_intent(KEY, "gone", 0, 10)).await;
        node.control.pause(20_000);
        assert_eq!(node.one(acquire_shared(KEY, &value(3), LONG, 0)).await, Reply::Yes);
    })
    .await;
}

#[tokio::test]
async fn a_shared_acquire_increments_the_bucket() {
    on_every_node(async |node| {
        let counted = |value| Operation::AcquireShared {
            key: KEY.into(),
            value,
            ttl: LONG,
            waited_ms: 0,
            bucket: Some(7),
        };

        assert_error(&node.one(counted(value(1))).await, "NOCOUNTERS");
        assert_eq!(node.control.keys(), [], "before anything was written");

        node.control
            .eval("redis.call('HSET', ARGV[1], 'base', 100)", &[COUNTERS_KEY.as_bytes()])
            .unwrap();
        assert_eq!(node.one(counted(value(1))).await, Reply::Counted { number: 101 });
        assert_eq!(node.one(counted(value(2))).await, Reply::Counted { number: 102 });

        let raise =
            |value, token| Operation::RaiseBucket { key: KEY.into(), value, bucket: 7, token };
        assert_eq!(node.one(raise(value(3), 500)).await, Reply::Absent);
        assert_eq!(node.one(raise(value(1), 500)).await, Reply::Yes);
        assert_eq!(node.one(counted(value(4))).await, Reply::Counted { number: 501 });
    })
    .await;
}

#[tokio::test]
async fn a_resync_copies_every_shared_holder() {
    on_every_node(async |node| {
        let text = |value: &LockValue| value.as_str().into();
        let resync = |resync_op| recovery::resync(KEY.into(), "m1".into(), resync_op).into();
        let [ann, bob, exclusive] = [1, 2, 3].map(|request| request_value(request, 1, 1));

        assert_eq!(
            node.one(resync(ResyncOp::Share(text(&ann), HALF_MS))).await,
            Reply::Absent,
            "it is none"
        );

        let record =
            "redlockd/1 run_id=r max_ttl_ms=3600000 counter=quorum joining=m1 listed_ms=0 nodes=a";
        let change =
            MembershipRecordChange { expected: "".into(), new: record.into(), block_end: None };
        node.one(Operation::Record { key: RECORD_KEY.into(), change }).await;
        node.one(acquire(KEY, &exclusive, LONG)).await;

        assert_eq!(node.one(resync(ResyncOp::Share(text(&ann), HALF_MS))).await, Reply::Yes);
        assert_eq!(node.one(resync(ResyncOp::Share(text(&bob), QUARTER_MS))).await, Reply::Yes);
        assert_eq!(node.one(resync(ResyncOp::Share(text(&ann), 10))).await, Reply::Yes);
        assert_shared(&node.one(inspect(KEY)).await, 2, HALF_MS);

        assert_eq!(node.one(resync(ResyncOp::Unshare(text(&ann)))).await, Reply::Yes);
        assert_shared(&node.one(inspect(KEY)).await, 1, QUARTER_MS);

        let extend =
            recovery::extend_locks("lock:".into(), "m1".into(), QUARTER_MS, "0".into()).into();
        node.one(extend).await;
        assert_shared(&node.one(inspect(KEY)).await, 1, HALF_MS);
        assert_held(&node.one(renew_shared(KEY, &bob, None)).await, Some(HALF_MS));

        assert_eq!(node.one(resync(ResyncOp::Hold(text(&exclusive), HALF_MS))).await, Reply::Yes);
        assert_other_lease(&node.one(inspect(KEY)).await, &exclusive, Some(HALF_MS));
    })
    .await;
}
