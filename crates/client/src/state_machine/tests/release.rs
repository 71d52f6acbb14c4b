//! Tests of the release and abandon paths that the fault table in `tests/clients` cannot time.

use std::assert_matches;

use super::*;

type Reply = oneshot::Receiver<Result<Released, ReleaseError>>;

/// Starts a release whose first attempt, in the session, fails with `code`.
fn fail_release(harness: &mut Harness, code: u32) -> (u64, Reply) {
    let ((id, ..), (reply_tx, reply)) = (harness.acquire_granted(), oneshot::channel());
    harness.machine.release(harness.now, id, Some(reply_tx));
    let (seq, _) = harness.expect_one_message();
    harness.receive(seq, failed(seq, code));
    (id, reply)
}

fn retry_release(harness: &mut Harness, id: u64, outcome: Result<ReleaseOutcome, ReleaseFailure>) {
    harness.advance_time(ms(500));
    assert!(harness.machine.next_unary_release().is_some());
    harness.machine.on_unary_release_done(harness.now, id, outcome);
}

#[test]
fn attempts_without_an_effect_do_not_hide_a_loss() {
    let mut harness = Harness::connected(false);
    let (id, mut reply) = fail_release(&mut harness, RESOURCE_EXHAUSTED);
    retry_release(&mut harness, id, Err(ReleaseFailure::NoEffect));
    retry_release(&mut harness, id, Ok(ReleaseOutcome::NotHeld));
    assert_eq!(reply.try_recv().unwrap(), Ok(Released::NotHeld));
}

#[test]
fn a_release_that_fails_twice_moves_to_the_next_proxy() {
    let mut harness = Harness::connected(true);
    let (id, _reply) = fail_release(&mut harness, UNAVAILABLE);
    assert!(!harness.machine.needs_failover());
    for _ in 0..2 {
        retry_release(&mut harness, id, Err(ReleaseFailure::InDoubt));
        assert!(harness.machine.needs_failover());
    }
}

#[test]
fn an_invalid_release_is_not_retried() {
    let mut harness = Harness::connected(false);
    let (id, mut reply) = fail_release(&mut harness, UNAVAILABLE);
    retry_release(&mut harness, id, Err(ReleaseFailure::Invalid("no".to_owned())));
    assert_eq!(reply.try_recv().unwrap(), Err(ReleaseError("no".to_owned())));
    assert!(harness.machine.is_idle());
}

/// Cancels an acquire whose response was lost with its session.
fn cancel_after_a_disconnect(harness: &mut Harness) {
    let (id, _) = harness.acquire(harness.options(Duration::ZERO));
    harness.expect_acquire();
    harness.machine.on_disconnect();
    harness.machine.release(harness.now, id, None);
}

#[test]
fn an_abandon_request_and_the_release_of_its_grant_are_retried() {
    let mut harness = Harness::connected(false);
    cancel_after_a_disconnect(&mut harness);
    harness.connect();
    let (seq, _) = harness.expect_acquire();
    harness.receive(seq, failed(seq, UNAVAILABLE));
    harness.advance_time(ms(100));
    let (seq, retry) = harness.expect_acquire();
    assert!(retry.request.unwrap().abandon);
    harness.receive(seq, granted(seq, "rl1_late", 9_000));
    harness.machine.on_disconnect();
    harness.connect();
    assert_eq!(harness.machine.next_unary_release().unwrap().1, LockId::new("rl1_late"));
}

#[test]
fn a_shutdown_waits_only_briefly_to_abandon_a_plain_lock() {
    let mut harness = Harness::connected(false);
    cancel_after_a_disconnect(&mut harness);
    harness.machine.close(harness.now);
    assert!(!harness.machine.is_settled());
    harness.advance_time(ABANDON_TIMEOUT_AT_CLOSE);
    assert!(harness.machine.is_settled());
}

/// Refuses each acquire request because its copy holds the lock. Returns their `abandon` fields.
fn refuse_as_held_by_copy(harness: &mut Harness, mut seq: u64) -> Vec<bool> {
    let mut abandons = Vec::new();
    loop {
        let contended = Some(proto::Contended { held_by_same_request: true, ..Default::default() });
        let refusal = proto::SessionContended { acquire: seq, contended };
        harness.receive(seq, ProxyMessage::Contended(refusal));
        if harness.machine.is_idle() {
            return abandons;
        }

        let (next, acquire) = harness.expect_acquire();
        seq = next;
        abandons.push(acquire.request.unwrap().abandon);
        assert!(abandons.len() < 10, "the retries do not end");
    }
}

#[test]
fn refusals_by_copies_are_retried_once_and_then_abandoned() {
    let mut harness = Harness::connected(false);
    let (_, mut reply) = harness.acquire(harness.options(Duration::ZERO));
    let (seq, _) = harness.expect_acquire();

    assert_eq!(refuse_as_held_by_copy(&mut harness, seq), [false, true, true]);
    assert_matches!(reply.try_recv().unwrap(), Err(AcquireError::Contended(_)));
}

#[test]
fn a_cancelled_acquire_whose_copy_holds_the_lock_is_abandoned() {
    let mut harness = Harness::connected(false);
    let (id, _reply) = harness.acquire(harness.options(ms(60_000)));
    let (seq, _) = harness.expect_acquire();
    harness.machine.release(harness.now, id, None);
    harness.expect_one_message();

    assert_eq!(refuse_as_held_by_copy(&mut harness, seq), [true, true]);
}
