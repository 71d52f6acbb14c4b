//! Tests of whole calls to a node: batching, ordering, errors and script loading.

use futures::future::join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use redlockd_redis::node::wire::script_args::MAX_BATCH;

use super::operations::{BLOCK, assign_block};
use super::*;
use crate::support::TEST_TIMEOUT;

/// Returns one of six kinds of operation for the given number, with its expected reply.
fn one_of_each(number: usize) -> (Operation, Reply) {
    let key = format!("{:03}", number);
    match number % 6 {
        0 => (acquire(&key, &value(1), LONG), Reply::Yes),
        1 => (release(&key, &value(1)), Reply::Absent),
        2 => (renew(&key, &value(1), LONG), Reply::Absent),
        3 => (check(&key, &value(1)), Reply::Absent),
        4 => (inspect(&key), Reply::Absent),
        _ => (tokens("counter", 1), Reply::Absent),
    }
}

#[tokio::test]
async fn every_operation_gets_a_reply_in_any_batch_size_and_order() {
    on_every_node(async |node| {
        for size in [0, 1, 2, 100, MAX_BATCH - 1, MAX_BATCH] {
            let mut work: Vec<(Operation, Reply)> = (0..size).map(one_of_each).collect();
            for order in 0..3 {
                node.control.put("counter", &node.counter_state(0, 1_000), None);
                match order {
                    // Alternate the operation types.
                    0 => {}
                    // Group the operations by type.
                    1 => work.sort_by_key(|(op, _)| format!("{op:?}").chars().next()),
                    _ => work.shuffle(&mut StdRng::seed_from_u64(1)),
                }

                let batch: Vec<Operation> = work.iter().map(|(op, _)| op.clone()).collect();
                let replies = node.call(&batch).await.replies;
                assert_eq!(replies.len(), size);

                let mut last = 0;
                for ((op, expected), reply) in work.iter().zip(replies) {
                    match &reply {
                        // Tokens are consecutive in any order of operations.
                        Reply::Tokens { last: token, block_end: 1_000, run_id }
                            if *run_id == node.run_id =>
                        {
                            last += 1;
                            assert_eq!(*token, last);
                        }
                        reply => assert_eq!(reply, expected, "{op:?}"),
                    }
                }

                let cleanup: Vec<Operation> =
                    batch.iter().map(|op| release(op.key(), &value(1))).collect();
                let freed = node
                    .call(&cleanup)
                    .await
                    .replies
                    .iter()
                    .filter(|reply| **reply == Reply::Yes)
                    .count();
                assert_eq!(freed, size.div_ceil(6));
            }
        }
    })
    .await;
}

#[tokio::test]
async fn the_operations_of_a_batch_run_in_their_order() {
    on_every_node(async |node| {
        let first = value(1);
        let second = value(2);
        let batch = [
            acquire("a", &first, LONG),
            check("a", &first),
            release("a", &first),
            check("a", &first),
            acquire("a", &second, LONG),
            release("a", &first),
            release("a", &second),
        ];

        let replies = node.call(&batch).await.replies;
        assert_held(&replies[1], Some(LONG_MS));
        let others = [&replies[0], &replies[2], &replies[3], &replies[4], &replies[5], &replies[6]];
        assert_eq!(
            others,
            [&Reply::Yes, &Reply::Yes, &Reply::Absent, &Reply::Yes, &Reply::Absent, &Reply::Yes]
        );
    })
    .await;
}

#[tokio::test]
async fn calls_on_one_connection_take_effect_in_the_order_in_which_they_were_made() {
    on_every_node(async |node| {
        node.call(&[]).await;
        let batches: Vec<[Operation; 1]> = (1..=200)
            .flat_map(|n| [[acquire("a", &value(n), LONG)], [release("a", &value(n))]])
            .collect();
        let batches: Vec<[&Operation; 1]> = batches.iter().map(|[op]| [op]).collect();

        let calls = batches
            .iter()
            .map(|batch| node.connection.execute(batch, BatchRoundTripLimit::RoundTrips));
        for (number, result) in join_all(calls).await.into_iter().enumerate() {
            assert_eq!(result.unwrap().replies, [Reply::Yes], "call {number}");
        }
    })
    .await;
}

/// Every second call needs two round trips, and the largest requests exceed the socket's buffer.
#[tokio::test]
async fn overlapping_calls_receive_their_own_replies() {
    on_every_node(async |node| {
        node.control.put("taken", b"other", None);
        node.call(&[]).await;

        let batch = |call: usize| -> Vec<Operation> {
            let own = (0..call * 32)
                .map(|number| acquire(&format!("{call}/{number:0>900}"), &value(1), LONG));
            own.chain(call.is_multiple_of(2).then(|| acquire("taken", &value(1), LONG))).collect()
        };
        let batches: Vec<Vec<Operation>> = (0..16).map(batch).collect();
        let batches: Vec<Vec<&Operation>> = batches.iter().map(Vec::from_iter).collect();

        let calls = batches.iter().map(|batch| {
            node.connection.execute_overlapping(batch, BatchRoundTripLimit::RoundTrips)
        });
        for (call, result) in join_all(calls).await.into_iter().enumerate() {
            let replies = result.unwrap().replies;
            let (own, taken) = replies.split_at(call * 32);
            assert!(own.iter().all(|reply| *reply == Reply::Yes), "call {call}");
            taken.iter().for_each(|reply| assert_other_value(reply, Some(b"other"), None));
        }
    })
    .await;
}

#[tokio::test]
async fn replies_carry_the_time_of_the_node() {
    on_every_node(async |node| {
        let mut last = node.call(&[]).await.time;
        let offset = last.micros.abs_diff(node.control.now().micros);
        assert!(u128::from(offset) < TEST_TIMEOUT.as_micros(), "{offset} us off");

        for _ in 0..5 {
            node.control.pause(1_000);
            let time = node.call(&[acquire("a", &value(1), LONG)]).await.time;
            assert!(time > last, "{time:?} after {last:?}");
            last = time;
        }
    })
    .await;
}

#[tokio::test]
async fn a_failed_operation_does_not_affect_the_rest_of_its_batch() {
    on_every_node(async |node| {
        node.control.put_list("list");
        node.control.put("counter", &node.counter_state(3, 9), None);
        let batch = [
            acquire("a", &value(1), LONG),
            release("list", &value(1)),
            acquire("b", &value(1), LONG),
            tokens("counter", 1 << 60),
            release("a", &value(1)),
            tokens("counter", 1),
        ];

        let replies = node.call(&batch).await.replies;
        assert_eq!(replies[1], Reply::Absent, "a list is no lock of ours");
        assert_eq!(replies[3], Reply::NoBlock { run_id: node.run_id.clone() });
        assert_eq!([&replies[0], &replies[2], &replies[4]], [&Reply::Yes; 3]);
        std::assert_matches!(replies[5], Reply::Tokens { .. });
    })
    .await;
}

/// A server at `maxmemory` still executes all operations that allocate no memory.
#[tokio::test]
async fn a_server_out_of_memory_rejects_acquires_but_releases_and_renews() {
    on_every_node(async |node| {
        let ours = request_value(10, 1, 1);
        let retry = request_value(10, 2, 1);
        node.control.put("counter", &node.counter_state(41, 50), None);
        node.one(acquire("a", &ours, ttl(HALF_MS))).await;
        node.one(acquire("b", &value(2), ttl(HALF_MS))).await;
        node.control.set_full(true);

        let late = node.control.now().plus_millis(HALF_MS);
        let batch = [
            acquire("c", &value(3), LONG),
            acquire("a", &retry, LONG),
            acquire("b", &value(3), LONG),
            repair("d", &value(3), late),
            tokens("counter", 1),
            assign_block(1, BLOCK),
        ];
        for reply in node.call(&batch).await.replies {
            assert_error(&reply, "OOM");
        }

        assert_held(&node.one(check("a", &ours)).await, Some(HALF_MS));
        assert_held(&node.one(renew("a", &ours, LONG)).await, Some(HALF_MS));
        assert_eq!(node.one(release("a", &ours)).await, Reply::Yes);

        // Releases also work when the script must be sent again, as after a restart.
        node.control.flush_scripts();
        assert_eq!(node.one(release("b", &value(2))).await, Reply::Yes);
        assert_eq!(
            node.control.keys(),
            [("counter".to_owned(), Some(node.counter_state(41, 50)), None)]
        );

        node.control.set_full(false);
        assert_eq!(node.one(acquire("c", &value(3), LONG)).await, Reply::Yes);
    })
    .await;
}

/// Redis does not stop a script at `maxmemory` once it has written, so releases are sent first.
#[tokio::test]
async fn maxmemory_does_not_stop_a_batch_after_a_release() {
    on_every_node(async |node| {
        node.one(acquire("a", &value(1), LONG)).await;
        node.control.set_full(true);

        let batch =
            [acquire("b", &value(2), LONG), release("a", &value(1)), acquire("c", &value(3), LONG)];
        let replies = node.call(&batch).await.replies;
        assert_error(&replies[0], "OOM");
        assert_eq!(replies[1..], [Reply::Yes, Reply::Yes]);
        assert_eq!(node.control.keys().len(), 1);
    })
    .await;
}

/// Covers each kind of first call after a script flush: releases, a `SET`, a refused `SET` and a
/// mix.
#[tokio::test]
async fn scripts_are_resent_after_a_script_flush() {
    on_every_node(async |node| {
        let ours = value(1);
        let theirs = value(2);
        node.one(acquire("held", &theirs, LONG)).await;
        let batches: [&[Operation]; 4] = [
            &[release("a", &ours), release("b", &theirs)],
            &[acquire("a", &ours, LONG), acquire("b", &theirs, LONG)],
            &[acquire("held", &ours, LONG)],
            &[
                release("a", &ours),
                release("b", &ours),
                acquire("a", &ours, LONG),
                acquire("held", &ours, LONG),
                check("a", &ours),
            ],
        ];

        for batch in batches {
            for (key, value) in [("a", &ours), ("b", &theirs)] {
                node.one(release(key, value)).await;
                node.one(acquire(key, value, LONG)).await;
            }
            let before_flush = node.call(batch).await.replies;

            for (key, value) in [("a", &ours), ("b", &theirs)] {
                node.one(release(key, value)).await;
                node.one(acquire(key, value, LONG)).await;
            }
            node.control.flush_scripts();
            let after_flush = node.call(batch).await.replies;

            let shape =
                |replies: &[Reply]| replies.iter().map(std::mem::discriminant).collect::<Vec<_>>();
            assert_eq!(shape(&before_flush), shape(&after_flush), "{batch:?}: {after_flush:?}");
        }

        node.restart().await;
        assert_eq!(node.one(release("a", &ours)).await, Reply::Absent);
    })
    .await;
}

/// The script handles what a plain `SET` cannot, and the rest of the batch still executes.
#[tokio::test]
async fn a_refused_acquire_returns_the_holder_and_a_retry_replaces_its_earlier_attempt() {
    on_every_node(async |node| {
        let first = request_value(7, 1, 1);
        let second = request_value(7, 2, 2);
        let other = value(3);
        let batch = [
            acquire("a", &second, LONG),
            acquire("b", &second, LONG),
            acquire("c", &second, LONG),
            acquire("a", &first, LONG),
        ];

        for round_trip_limit in [BatchRoundTripLimit::RoundTrips, BatchRoundTripLimit::OneRoundTrip]
        {
            node.round_trip_limit = round_trip_limit;
            let replies = node
                .call(&[acquire("a", &first, LONG), acquire("b", &other, ttl(HALF_MS))])
                .await
                .replies;
            assert_eq!(replies, [Reply::Yes, Reply::Yes]);

            // After the first refusal, acquires go through the script.
            for _ in 0..2 {
                let replies = node.call(&batch).await.replies;
                assert_eq!([&replies[0], &replies[2]], [&Reply::Yes, &Reply::Yes]);
                assert_other_lease(&replies[1], &other, Some(HALF_MS));
                assert_other_lease(&replies[3], &second, Some(LONG_MS));
                node.call(&[
                    release("a", &second),
                    release("c", &second),
                    acquire("a", &first, LONG),
                ])
                .await;
            }

            let replies = node.call(&[release("a", &first), release("b", &other)]).await.replies;
            assert_eq!(replies, [Reply::Yes, Reply::Yes]);
        }
    })
    .await;
}

/// Every kind of call must return the membership record, so that the proxy can discard the vote of
/// a node that was just emptied.
#[tokio::test]
async fn every_call_returns_the_membership_record_from_before_its_changes() {
    on_every_node(async |node| {
        let set_record = |expected: &str, new: &str| Operation::Record {
            key: RECORD_KEY.into(),
            change: MembershipRecordChange {
                expected: expected.into(),
                new: new.into(),
                block_end: None,
            },
        };
        let calls: [(&[Operation], &str); 8] = [
            (&[acquire("a", &value(1), LONG)], ""),
            (&[set_record("", "one"), acquire("b", &value(1), LONG)], ""),
            (&[release("a", &value(1))], "one"),
            (&[acquire("a", &value(1), LONG)], "one"),
            (&[acquire("a", &value(2), LONG)], "one"),
            (
                &[release("a", &value(1)), acquire("a", &value(1), LONG), set_record("one", "two")],
                "one",
            ),
            (
                &[release("a", &value(1)), acquire("a", &value(1), LONG), check("a", &value(1))],
                "two",
            ),
            (&[], "two"),
        ];

        for (batch, expected) in calls {
            assert_eq!(&*node.call(batch).await.record, expected, "{batch:?}");
        }

        node.control.put_list(RECORD_KEY);
        for batch in [&[acquire("c", &value(1), LONG)][..], &[check("c", &value(1))]] {
            assert_eq!(&*node.call(batch).await.record, "", "a list is no marker");
        }
    })
    .await;
}

#[tokio::test]
async fn the_servers_have_the_expected_versions() {
    for server in real_servers::servers() {
        let node = NodeUnderTest::real(&server).await;
        let version = node.connection.probe().await.unwrap().version;
        assert!(version.starts_with(server.name), "{version} in place of {}", server.name);
        println!("tested with {version}");
    }
}
