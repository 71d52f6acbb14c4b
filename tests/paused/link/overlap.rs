//! Tests of batches that overlap on the connection to a distant server.

use redlockd_engine::membership::MembershipRecordChange;
use redlockd_redis::node::calls::{notes, writer_intent};
use redlockd_redis::node::reserved_keys::RECORD_KEY;

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(16);

/// Returns a link that has measured `round_trip` for more than a second.
async fn link_at(round_trip: Duration, allows_overlap: bool) -> LinkFixture {
    let mut fixture = LinkFixture::new();
    fixture.server.0.allows_overlap.store(allows_overlap, Ordering::Relaxed);
    fixture.run();
    settle().await;
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(1_500) {
        fixture.post(release(0));
        let call = fixture.call().await;
        sleep(round_trip).await;
        call.all_yes();
        settle().await;
    }
    fixture
}

async fn distant() -> LinkFixture {
    link_at(ROUND_TRIP, true).await
}

impl LinkFixture {
    /// Posts an operation, and asserts that it is sent at once in a call of its own.
    async fn send_now(&mut self, op: Operation) -> (Arc<ReplyRecorder>, PendingCall) {
        let caller = self.post(op.clone());
        settle().await;
        let call = self.calls.try_recv().expect("a call at once");
        assert_eq!(call.ops, [op]);
        (caller, call)
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_does_not_wait_for_earlier_replies_from_a_distant_server() {
    let mut fixture = distant().await;
    let (first, first_call) = fixture.send_now(set(1)).await;
    let (second, second_call) = fixture.send_now(set(2)).await;
    assert_eq!(fixture.link.status().in_flight, 2);
    // The first call needs another round trip.
    second_call.all_yes();
    settle().await;
    assert_eq!((first.replies(), second.replies()), (vec![], vec![Reply::Yes]));
    first_call.answer(vec![Reply::Absent]);
    settle().await;
    assert_eq!((first.replies(), fixture.link.status().in_flight), (vec![Reply::Absent], 0));
}

#[tokio::test(start_paused = true)]
async fn batches_do_not_overlap_for_a_nearby_server_or_an_unsuitable_connection() {
    for (round_trip, allows_overlap) in [(Duration::from_millis(1), true), (ROUND_TRIP, false)] {
        let mut fixture = link_at(round_trip, allows_overlap).await;
        let _first = fixture.send_now(set(1)).await;
        fixture.post(set(2));
        sleep(ROUND_TRIP).await;
        fixture.no_call().await;
    }
}

/// The first call can resend its `SET`, which would then outlive the release.
#[tokio::test(start_paused = true)]
async fn a_batch_waits_for_the_call_that_uses_one_of_its_keys() {
    let mut fixture = distant().await;
    let (_, first) = fixture.send_now(set(1)).await;
    let (_, _second) = fixture.send_now(set(2)).await;
    fixture.post(set(3));
    fixture.post(release(1));
    sleep(ROUND_TRIP).await;
    fixture.no_call().await;
    first.all_yes();
    settle().await;
    assert_eq!(
        fixture.calls.try_recv().expect("a call beside the second one").ops,
        [release(1), set(3)]
    );
}

#[tokio::test(start_paused = true)]
async fn a_tombstone_overlaps_with_acquires_but_not_with_a_repair() {
    let mut fixture = distant().await;
    let tombstone = Operation::AddTombstones {
        key: "redlockd:ended".into(),
        members: "r1".into(),
        ms: 1_000,
        packed_keys: "6:lock:1".into(),
    };
    let (_, acquire) = fixture.send_now(set(1)).await;
    let (_, tombstone) = fixture.send_now(tombstone).await;

    acquire.all_yes();
    fixture.post(Operation::Repair {
        key: "lock:1".into(),
        value: value(1),
        ends_at: NodeTimestamp { micros: 1 },
    });
    fixture.no_call().await;

    tombstone.all_yes();
    std::assert_matches!(fixture.call().await.ops[..], [Operation::Repair { .. }]);
}

#[tokio::test(start_paused = true)]
async fn a_renewals_metadata_overlaps_with_other_locks_unless_it_reads_another_key() {
    let mut fixture = distant().await;
    let metadata = |key: &str, before: &str| {
        notes::renew(key.into(), "line".into(), 1_000, before.into()).into()
    };
    let (_, _renewal) = fixture.send_now(metadata("about:1", "about:1")).await;
    let (_, acquire) = fixture.send_now(set(1)).await;

    fixture.post(metadata("about:3", "about:2"));
    acquire.all_yes();

    fixture.no_call().await;
}

#[tokio::test(start_paused = true)]
async fn reads_of_notes_and_of_semaphore_slots_delay_no_acquire() {
    let key = || "lock:1".into();
    for read in [
        notes::read(&[key()]).into(),
        Operation::Slots { key: key(), slots: 2, request: "".into() },
        Operation::EstimateSlots { key: key(), slots: 2, request: "".into() },
    ] {
        let mut fixture = distant().await;
        let _read = fixture.send_now(read).await;
        fixture.send_now(set(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn markers_notes_and_searches_for_an_earlier_attempt_wait_only_for_their_own_key() {
    let key = || "lock:1".into();
    for op in [
        writer_intent::set(key(), "w".into(), 0, 1).into(),
        notes::write_listed(key(), "".into(), 1, "index".into()).into(),
        Operation::Slots { key: key(), slots: 1, request: "r".into() },
    ] {
        let mut fixture = distant().await;
        let _first = fixture.send_now(op.clone()).await;
        let _other_lock = fixture.send_now(set(2)).await;
        fixture.post(op);
        fixture.no_call().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_membership_change_overlaps_with_nothing() {
    let mut fixture = distant().await;
    let (_, first) = fixture.send_now(set(1)).await;
    let change =
        MembershipRecordChange { expected: "old".into(), new: "new".into(), block_end: None };
    fixture.post(Operation::Record { key: RECORD_KEY.into(), change });
    fixture.no_call().await;
    first.all_yes();
    let change = fixture.call().await;
    fixture.post(set(2));
    fixture.no_call().await;
    change.all_yes();
    assert_eq!(fixture.call().await.ops, [set(2)]);
}

/// The first call may have detected a failover.
#[tokio::test(start_paused = true)]
async fn no_reply_counts_after_a_call_has_closed_the_connection() {
    let mut fixture = distant().await;
    let mut sent = Vec::new();
    for op in [release(1), set(2), release(3)] {
        sent.push(fixture.send_now(op).await);
    }
    let (callers, calls): (Vec<_>, Vec<_>) = sent.into_iter().unzip();
    let mut calls = calls.into_iter();

    calls.next().unwrap().end(Err(ConnectionError::Closed("failover".into())));
    calls.for_each(PendingCall::all_yes);
    settle().await;

    for caller in &callers {
        let lost = NodeError {
            kind: NodeErrorKind::ConnectionLost("failover".into()),
            may_have_landed: true,
        };
        assert_eq!(caller.replies()[0], Reply::Unknown(lost));
        assert!(!caller.replies().contains(&Reply::Yes));
    }

    let resent = fixture.call().await;
    assert_eq!((resent.connection, resent.ops), (2, vec![release(1), release(3)]));
}

#[tokio::test(start_paused = true)]
async fn the_releases_of_a_rejected_call_are_retried_before_anything_new_is_sent() {
    let mut fixture = distant().await;
    let (_, first) = fixture.send_now(release(1)).await;
    let (second, second_call) = fixture.send_now(set(2)).await;
    first.end(Err(ConnectionError::Server("ERR killed".into())));
    settle().await;
    fixture.post(set(1));
    fixture.no_call().await;
    second_call.all_yes();
    for expected in [vec![], vec![release(1)], vec![set(1)]] {
        let call = fixture.call().await;
        assert_eq!(call.ops, expected);
        call.all_yes();
    }
    assert_eq!(second.replies(), [Reply::Yes]);
}

#[tokio::test(start_paused = true)]
async fn one_pause_times_out_every_call_but_does_not_open_the_circuit_breaker() {
    let mut fixture = distant().await;
    let mut sent = Vec::new();
    for number in 1..=4 {
        sent.push(fixture.send_now(set(number)).await);
    }
    sleep(CALL_TIMEOUT + Duration::from_millis(2)).await;
    fixture.post(release(9));
    fixture.no_call().await;
    for (caller, call) in sent {
        assert_eq!(caller.only_unknown(), (NodeErrorKind::Timeout(CALL_TIMEOUT), true));
        call.all_yes();
    }
    assert_eq!(fixture.call().await.ops, [release(9)]);
    assert_eq!(fixture.link.status().reachability, Reachability::Up);
}
