//! Tests that a batch reads a large lock once, and still sees its own changes.

use redlockd_redis::node::wire::resp::RespValue;

use super::shared_locks::{acquire_shared, release_shared, renew_shared, replace_shared};
use super::*;

const KEY: &str = "lock:a";

fn query(slots: u32, request: u128) -> Operation {
    Operation::Slots { key: KEY.into(), slots, request: format!("{request:032x}.").into() }
}

fn take_slot(slot: u32, request: u128) -> Operation {
    let key = if slot == 0 { KEY.to_owned() } else { format!("{KEY}#{slot}") };
    acquire(&key, &request_value(request, 1, 1), LONG)
}

fn acquire_shared_as(request: u128, attempt: u32) -> Operation {
    acquire_shared(KEY, &request_value(request, attempt, 1), LONG, 0)
}

/// Runs `batch` in one script call, and returns the replies to its slot queries.
async fn slot_states(node: &mut NodeUnderTest, batch: &[Operation]) -> Vec<String> {
    let replies = node.call(batch).await.replies;
    let states = replies.iter().filter_map(|reply| match reply {
        Reply::Slots { taken, .. } => Some(String::from_utf8_lossy(taken).into_owned()),
        _ => None,
    });
    states.collect()
}

fn command_count(node: &mut NodeUnderTest, command: &str) -> i64 {
    let script = format!(
        "local stats = redis.call('INFO', 'commandstats')
         return tonumber(string.match(stats, 'cmdstat_{command}:calls=(%d+)') or 0)"
    );
    match node.control.eval(&script, &[]) {
        Ok(RespValue::Integer(count)) => count,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_batch_of_retries_reads_each_member_once() {
    for server in real_servers::servers() {
        let node = &mut NodeUnderTest::real(&server).await;
        node.call(&Vec::from_iter((1..=500).map(|request| acquire_shared_as(request, 1)))).await;
        let lookups_before = command_count(node, "zscore");

        let batch = Vec::from_iter((451..=550).flat_map(|request| {
            let missing = value(request);
            let adopted = request_value(request + 1_000, 2, 1);
            [
                query(1, request),
                acquire_shared_as(request, 2),
                check(KEY, &missing),
                replace_shared(KEY, &missing, &adopted, Some(LONG)),
            ]
        }));
        node.call(&batch).await;

        assert_eq!(command_count(node, "zrange"), 1);
        assert!(command_count(node, "zscore") - lookups_before <= 3 * batch.len() as i64);
        let Reply::Other(lock) = node.one(inspect(KEY)).await else { panic!("the lock is free") };
        assert_eq!(lock.shared_holders, 550);
    }
}

#[tokio::test]
async fn a_batch_of_refusals_reads_each_slot_once() {
    for server in real_servers::servers() {
        let node = &mut NodeUnderTest::real(&server).await;
        node.call(&Vec::from_iter((0..500).map(|slot| take_slot(slot, 1)))).await;
        let before = ["mget", "pttl"].map(|command| command_count(node, command));

        let batch = Vec::from_iter((0..100).flat_map(|slot| [query(500, 2), take_slot(slot, 2)]));
        assert_eq!(slot_states(node, &batch).await, vec!["1".repeat(500); 100]);

        // The other calls of MGET read the membership record.
        assert!(command_count(node, "mget") - before[0] <= 4);
        assert!(command_count(node, "pttl") - before[1] <= 500 + batch.len() as i64);
    }
}

#[tokio::test]
async fn a_search_sees_the_members_that_its_batch_has_changed() {
    on_every_node(async |node| {
        node.call(&[acquire_shared_as(1, 1), acquire_shared_as(2, 1)]).await;
        let batch = [
            query(1, 1),
            query(1, 3),
            acquire_shared_as(3, 1),
            acquire_shared_as(3, 2),
            acquire_shared_as(3, 3),
            query(1, 3),
            release_shared(KEY, &request_value(3, 3, 1)),
            query(1, 3),
            acquire_shared_as(3, 1),
            query(1, 3),
        ];
        assert_eq!(slot_states(node, &batch).await, ["2", "0", "2", "0", "2"]);
    })
    .await;
}

#[tokio::test]
async fn a_search_has_the_same_result_before_and_after_its_set_is_indexed() {
    on_every_node(async |node| {
        node.call(&[acquire_shared_as(1, 1)]).await;

        // Each round makes four searches, and only the first searches of a call use no index.
        let rounds = 2..=20;
        let batch = Vec::from_iter(rounds.clone().flat_map(|request| {
            [
                query(1, request),
                acquire_shared_as(request, 1),
                acquire_shared_as(request, 2),
                query(1, request),
                release_shared(KEY, &request_value(request, 2, 1)),
                query(1, request),
            ]
        }));
        assert_eq!(slot_states(node, &batch).await, ["0", "2", "0"].repeat(rounds.count()));
    })
    .await;
}

#[tokio::test]
async fn a_query_sees_the_slots_that_its_batch_has_changed() {
    on_every_node(async |node| {
        let batch = [
            query(3, 1),
            take_slot(0, 1),
            take_slot(2, 2),
            take_slot(3, 1),
            query(3, 1),
            query(4, 1),
            release(KEY, &request_value(1, 1, 1)),
            query(3, 2),
        ];
        assert_eq!(slot_states(node, &batch).await, ["000", "201", "2012", "002"]);
    })
    .await;
}

#[tokio::test]
async fn renewals_in_one_batch_extend_each_member_and_the_set() {
    on_every_node(async |node| {
        let renew = |number, ms| renew_shared(KEY, &value(number), Some(ttl(ms)));
        let joins = [1, 2, 3].map(|number| acquire_shared(KEY, &value(number), ttl(SLACK_MS), 0));
        node.call(&joins).await;

        let batch = [
            renew(1, HALF_MS),
            renew(2, HALF_MS),
            renew(2, 100),
            renew(3, LONG_MS),
            renew(4, HALF_MS),
        ];
        assert_eq!(node.call(&batch).await.replies[4], Reply::Absent);

        let Reply::Held { left_ms } = node.one(check(KEY, &value(2))).await else { panic!("lost") };
        assert_ttl_about(Some(left_ms), Some(HALF_MS));
        let Reply::Other(lock) = node.one(inspect(KEY)).await else { panic!("the lock is free") };
        assert_ttl_about(lock.left_ms, Some(LONG_MS));
    })
    .await;
}

#[tokio::test]
async fn a_batch_of_renewals_continues_after_a_lost_lease() {
    on_every_node(async |node| {
        node.call(&["a", "b", "c"].map(|key| acquire(key, &value(1), ttl(HALF_MS)))).await;

        let batch = [
            renew("a", &value(1), LONG),
            renew("a", &value(1), ttl(100)),
            renew("b", &value(2), LONG),
            renew("missing", &value(1), LONG),
            renew("c", &value(1), LONG),
        ];
        let replies = node.call(&batch).await.replies;
        assert_other_lease(&replies[2], &value(1), Some(HALF_MS));
        assert_eq!(replies[3], Reply::Absent);

        for (key, ttl_ms) in [("a", LONG_MS), ("b", HALF_MS), ("c", LONG_MS)] {
            assert_held(&node.one(check(key, &value(1))).await, Some(ttl_ms));
        }
    })
    .await;
}

#[tokio::test]
async fn an_estimate_reads_few_ttls_and_finds_every_free_slot() {
    let estimate = |slots| Operation::EstimateSlots { key: KEY.into(), slots, request: "".into() };

    for server in real_servers::servers() {
        let node = &mut NodeUnderTest::real(&server).await;
        node.call(&Vec::from_iter((0..500).map(|slot| take_slot(slot, 1)))).await;
        let ttl_reads_before = command_count(node, "pttl");

        let states = slot_states(node, &[estimate(500), estimate(501)]).await;
        assert_eq!(states, ["1".repeat(500), "1".repeat(500) + "0"]);
        assert_eq!(command_count(node, "pttl") - ttl_reads_before, 64);
    }
}

#[tokio::test]
async fn matching_renewals_take_the_fast_path() {
    for server in real_servers::servers() {
        let node = &mut NodeUnderTest::real(&server).await;
        node.call(&["a", "b"].map(|key| acquire(key, &value(1), ttl(HALF_MS)))).await;
        let reads_before = command_count(node, "get");

        node.call(&["a", "b"].map(|key| renew(key, &value(1), LONG))).await;
        assert_eq!(command_count(node, "pexpire"), 2);
        assert_eq!(command_count(node, "get"), reads_before, "only renew.lua uses GET");
    }
}
