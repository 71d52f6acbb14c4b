//! Tests of resuming a session, for each request that the old stream can leave unanswered.

use super::*;
use crate::state_machine::resume::UnknownLease;

/// Replaces the stream with one on which the proxy lists `leases`, by number and lock ID.
fn resume(harness: &mut Harness, leases: &[(u64, &str)]) -> Result<(), UnknownLease> {
    let request = harness.machine.open_request();
    assert_eq!(request.session_id, SESSION_ID);

    let mut send_times = MessageSendTimes::default();
    send_times.on_send(request.seq, harness.now);
    harness.machine.end_open(request.seq);
    harness.machine.on_disconnect();

    let listed = leases.iter().map(|&(lease, lock_id)| proto::SessionGranted {
        lease,
        lock_id: lock_id.to_owned(),
        ..Default::default()
    });
    harness.machine.on_resumed(harness.now, send_times, &listed.collect::<Vec<_>>())
}

fn renewal(lease: u64) -> ClientMessage {
    ClientMessage::Renew(proto::SessionRenew { lease, ttl: proto_duration(TTL), downgrade: false })
}

#[test]
fn only_the_leases_that_are_not_listed_are_adopted() {
    let mut harness = Harness::connected(false);
    let (_, listed, state) = harness.acquire_granted();
    harness.acquire_granted();
    let expiry = state.valid_until();
    harness.advance_time(ms(1_000));

    resume(&mut harness, &[(listed, "rl1_first")]).unwrap();
    let sent = harness.drain_outbound();
    let [(_, ClientMessage::Adopt(_)), (seq, probe)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(*probe, renewal(listed));
    assert_eq!(state.valid_until(), expiry, "the list extends nothing");

    harness.receive(*seq, renewed(listed, 9_000));
    assert_eq!(state.valid_until(), expiry + ms(1_000));
}

#[test]
fn the_failover_continues_while_the_proxy_has_no_quorum() {
    let mut harness = Harness::connected(false);
    let (_, lease, _) = harness.acquire_granted();
    resume(&mut harness, &[(lease, "rl1_first")]).unwrap();
    let (probe, _) = harness.expect_one_message();
    assert!(!harness.machine.needs_failover());

    harness.receive(probe, failed(probe, UNAVAILABLE));
    assert!(harness.machine.needs_failover());

    harness.receive(probe, renewed(lease, 9_000));
    assert!(!harness.machine.needs_failover());
}

#[test]
fn a_loss_that_acknowledges_the_old_stream_leaves_time_to_stop() {
    let mut harness = Harness::connected(false);
    let (_, lease, state) = harness.acquire_granted();
    resume(&mut harness, &[(lease, "rl1_first")]).unwrap();

    harness.receive(lease, lost(lease, 8_000, SessionLossReason::Revoked));
    assert_eq!(state.valid_until(), harness.now + ms(8_000));
}

#[test]
fn the_list_confirms_an_adoption() {
    let mut harness = Harness::connected(false);
    let (.., state) = harness.acquire_granted();
    harness.machine.on_disconnect();
    harness.connect();
    let (lease, _) = harness.expect_adopt();

    resume(&mut harness, &[(lease, "rl1_second")]).unwrap();
    assert_eq!(state.lock_id(), LockId::new("rl1_second"));
}

#[test]
fn a_release_that_never_arrived_is_repeated_in_the_session() {
    let mut harness = Harness::connected(false);
    let (id, lease, _) = harness.acquire_granted();
    harness.machine.release(harness.now, id, None);
    let (_, release) = harness.expect_one_message();

    resume(&mut harness, &[(lease, "rl1_first")]).unwrap();
    assert_eq!(harness.expect_one_message().1, release);
    assert!(harness.machine.next_unary_release().is_none());
}

#[test]
fn a_long_first_ttl_is_reduced_again() {
    let mut harness = Harness::connected(false);
    let (_, short, _) = harness.acquire_granted();
    let _caller =
        harness.acquire(AcquireOptions { first_ttl: 4 * TTL, ..harness.options(Duration::ZERO) });
    let (long, _) = harness.expect_acquire();
    harness.receive(long, granted(long, "rl1_long", 39_000));

    resume(&mut harness, &[(short, "rl1_first"), (long, "rl1_long")]).unwrap();
    assert!(harness.drain_outbound().iter().any(|(_, message)| *message == renewal(long)));
}

#[test]
fn a_session_with_a_grant_that_never_arrived_is_abandoned() {
    let mut harness = Harness::connected(false);
    let _caller = harness.acquire(harness.options(Duration::ZERO));
    let (lease, _) = harness.expect_acquire();

    assert_eq!(resume(&mut harness, &[(lease, "rl1_first")]), Err(UnknownLease));
    assert_eq!(harness.machine.open_request().session_id, "");

    harness.connect();
    assert_eq!(harness.expect_acquire().1.request.unwrap().attempt, 2);
}

#[test]
fn a_lost_lease_stays_lost_and_causes_no_further_failover() {
    let mut harness = Harness::connected(false);
    let (_, lease, state) = harness.acquire_granted();
    harness.advance_time(ms(8_600));

    resume(&mut harness, &[(lease, "rl1_first")]).unwrap();
    harness.receive(harness.machine.seq, renewed(lease, 9_000));
    harness.advance_time(ms(100));

    assert!(state.is_lost(harness.now));
    assert!(!harness.machine.needs_failover());
}

#[test]
fn a_draining_session_is_not_resumed() {
    let mut harness = Harness::connected(false);
    harness.receive(1, ProxyMessage::Draining(proto::SessionDraining {}));
    assert_eq!(harness.machine.open_request().session_id, "");

    harness.machine.on_disconnect();
    assert_eq!(harness.machine.open_request().session_id, "");
}

#[test]
fn the_opening_number_exceeds_those_of_the_old_stream_until_the_attempt_ends() {
    let mut harness = Harness::connected(false);
    let request = harness.machine.open_request();
    let (_, during, _) = harness.acquire_granted();
    assert!(during < request.seq);

    harness.machine.end_open(request.seq);
    let (_, after, _) = harness.acquire_granted();
    assert!(after > request.seq);
}
