//! The marks that scripts write when they delete or shorten a long hold
//! (`docs/design/protocol/lock-types.md`, "Evicted holds").

use std::sync::Arc;

use redlockd_engine::lease::identity::LeaseForm;
use redlockd_engine::recovery::resync_writes::ResyncOp;
use redlockd_redis::node::calls::{FIRST_PAGE, holds, recovery};
use redlockd_redis::node::operation::CopyPrecondition;
use redlockd_redis::node::reserved_keys::RECORD_KEY;

use super::holds::copy_hold;
use super::resync::RECOVERING;
use super::shared_locks::release_shared;
use super::*;

const KEY: &str = "lock:a";
const INDEX_KEY: &str = "redlockd:holds";
const STATISTICS_KEY: &str = "redlockd:evictions:statistics";
const FLAG_KEY: &str = "redlockd:holds:marked";
const GUARD: &str = "blocked:0123456789abcdef0123456789abcdef";

fn hold() -> LockValue {
    request_value(1, 1, 1)
}

fn delete_hold(value: &LockValue) -> Operation {
    holds::delete(KEY.into(), value.as_str().into()).into()
}

/// Returns the operations that create a hold of `LONG_MS`.
fn create(key: &str) -> [Operation; 2] {
    [acquire(key, &hold(), ttl(SLACK_MS)), holds::extend(key.into(), &hold(), LONG_MS).into()]
}

fn resync(resync_op: ResyncOp) -> Operation {
    recovery::resync(KEY.into(), "m".into(), resync_op).into()
}

fn enable_eviction(node: &mut NodeUnderTest) {
    node.control.put(STATISTICS_KEY, b"r 1 -", None);
}

/// Replaces all holds with one on [`KEY`].
async fn reset(node: &mut NodeUnderTest) {
    node.control.delete(KEY);
    node.control.delete(INDEX_KEY);
    assert_eq!(node.call(&create(KEY)).await.replies, [Reply::Yes, Reply::Yes]);
}

/// Returns the sorted members of the hold index, each with its TTL in milliseconds.
async fn members(node: &NodeUnderTest) -> Vec<(Arc<str>, u64)> {
    let mut page = node.send(holds::read_index(FIRST_PAGE.into())).await.members;
    page.sort();
    page
}

/// Returns the first letter of each member of the hold index.
async fn letters(node: &NodeUnderTest) -> String {
    members(node).await.iter().map(|(member, _)| &member[..1]).collect()
}

#[tokio::test]
async fn every_operation_that_ends_or_shortens_a_hold_marks_it_on_a_server_that_can_evict() {
    let (hold, other) = (hold(), request_value(2, 1, 1));
    let released = hold.in_form(LeaseForm::MinimumHold);
    let text = |value: &LockValue| Arc::<str>::from(value.as_str());
    let recovering = CopyPrecondition::Recovering("m".into());
    let wake = Some(ReleaseNotification { sender: "me".into() });

    let cases = [
        ("hx", release(KEY, &hold)),
        ("hx", Operation::Release { key: KEY.into(), value: hold.clone(), wake }),
        ("hx", release_shared(KEY, &hold)),
        ("hx", handover(KEY, &hold, &other, LONG)),
        ("hx", acquire(KEY, &request_value(1, 2, 1), LONG)),
        ("hx", end_lease(KEY, &hold, &released, 0)),
        ("hx", delete_hold(&hold)),
        ("hx", resync(ResyncOp::Drop(text(&hold)))),
        ("hx", resync(ResyncOp::Hold(text(&other), HALF_MS))),
        ("hx", resync(ResyncOp::Share(text(&other), HALF_MS))),
        ("hhx", copy_hold(&recovering, &hold, &other, LONG_MS, None)),
        ("hxy", end_lease(KEY, &hold, &released, HALF_MS)),
        ("hxy", copy_hold(&CopyPrecondition::Always, &hold, &released, HALF_MS, Some(HALF_MS))),
        ("hxy", resync(ResyncOp::Hold(text(&released), HALF_MS))),
        ("h", release(KEY, &other)),
        ("h", end_lease(KEY, &hold, &released, LONG_MS)),
        ("h", resync(ResyncOp::Hold(GUARD.into(), HALF_MS))),
    ];

    on_every_node(async |node| {
        node.control.put(RECORD_KEY, RECOVERING, None);
        for (expected, op) in &cases {
            node.control.delete(STATISTICS_KEY);
            reset(node).await;
            node.one(op.clone()).await;
            assert_eq!(letters(node).await, expected.trim_end_matches(['x', 'y']), "{op:?}");

            enable_eviction(node);
            reset(node).await;
            node.one(op.clone()).await;
            assert_eq!(letters(node).await, *expected, "{op:?}");

            let members = members(node).await;
            for (member, ms) in &members {
                assert!(members.iter().any(|(entry, _)| entry[1..].starts_with(&member[1..])));
                let expected_ms = if member.starts_with('y') { HALF_MS } else { LONG_MS };
                assert_ttl_about(Some(*ms), Some(expected_ms));
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_batch_of_releases_marks_only_its_holds_in_an_index_of_any_size() {
    on_every_node(async |node| {
        enable_eviction(node);
        for other_holds in [0, 50] {
            reset(node).await;
            let others = (0..other_holds).flat_map(|number| create(&format!("lock:{number}")));
            let batch = Vec::from_iter(others.chain([acquire("lock:b", &hold(), LONG)]));
            node.call(&batch).await;

            let releases = [release("lock:b", &hold()), release(KEY, &hold())];
            assert_eq!(node.call(&releases).await.replies, [Reply::Yes, Reply::Yes]);
            assert_eq!(letters(node).await, "h".repeat(other_holds + 1) + "x");
        }
    })
    .await;
}

#[tokio::test]
async fn a_hold_is_marked_in_the_call_that_creates_it_and_on_a_full_server() {
    on_every_node(async |node| {
        enable_eviction(node);
        let [acquire, extend] = create(KEY);
        node.call(&[acquire, extend, release(KEY, &hold())]).await;
        assert_eq!(letters(node).await, "hx");

        reset(node).await;
        node.control.set_full(true);
        assert_eq!(node.one(release(KEY, &hold())).await, Reply::Yes);
        assert_eq!(letters(node).await, "hx");
    })
    .await;
}

#[tokio::test]
async fn the_marks_of_a_hold_end_with_its_entry_or_when_its_time_is_restored() {
    let released = hold().in_form(LeaseForm::MinimumHold);
    let lengthen = copy_hold(&CopyPrecondition::Always, &released, &released, LONG_MS, None);

    on_every_node(async |node| {
        enable_eviction(node);
        let record = b"redlockd/2 run_id=r joining=m because=missing routes=7;a>eu nodes=a";
        node.control.put(RECORD_KEY, record, None);
        reset(node).await;
        let (entry, _) = members(node).await.remove(0);

        for (expected, op) in [
            ("h", lengthen.clone()),
            ("h", resync(ResyncOp::Hold(released.as_str().into(), LONG_MS))),
            ("hx", delete_hold(&released)),
            ("", holds::update_index(&[(entry.clone(), 0)]).into()),
            ("", holds::delete_moved(KEY.into(), entry.clone(), 7).into()),
        ] {
            reset(node).await;
            node.one(end_lease(KEY, &hold(), &released, HALF_MS)).await;
            assert_eq!(letters(node).await, "hxy");

            assert_eq!(node.one(op.clone()).await, Reply::Yes);
            assert_eq!(letters(node).await, expected, "{op:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn marks_are_reliable_after_a_read_of_the_index_on_a_voter_that_can_evict() {
    on_every_node(async |node| {
        reset(node).await;
        let voting = format!("redlockd/2 run_id={} nodes=a", node.run_id);
        let recovering = voting.replace(" nodes=", " joining=m because=restarted nodes=");
        let restarted = "redlockd/2 run_id=earlier nodes=a";

        for (can_evict, record, expected) in [
            (false, &*voting, "h"),
            (true, restarted, "h"),
            (true, &recovering, "h"),
            (true, &voting, "hm"),
            (true, &recovering, "hm"),
        ] {
            if can_evict {
                enable_eviction(node);
            }
            node.control.put(RECORD_KEY, record.as_bytes(), None);

            members(node).await;
            assert_eq!(letters(node).await, expected, "{record}");
            let has_flag = node.one(inspect(FLAG_KEY)).await != Reply::Absent;
            assert_eq!(has_flag, expected == "hm", "{record}");
        }
    })
    .await;
}
