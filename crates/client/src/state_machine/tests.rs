//! Tests of the state machine with scripted proxy responses and a manually advanced clock.

use std::assert_matches;
use std::sync::Arc;

use futures::FutureExt;
use inbound::{CANCELLED, RESOURCE_EXHAUSTED, UNAVAILABLE};
use outbound::MAX_ADOPTING;
use proptest::prelude::*;
use redlock_proto::session_granted::Fencing;
use redlock_proto::session_request::Message as ClientMessage;
use redlock_proto::session_response::Message as ProxyMessage;
use redlock_proto::{self as proto, ReleaseOutcome, SessionLossReason, SessionResponse, duration};
use tokio::sync::Semaphore;

use crate::command::AcquireResult;
use crate::command::LockOptions;
use crate::outcome::{LockId, LossReason};

use super::*;

mod release;
mod resume;

const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const SESSION_ID: &str = "session";
const TTL: Duration = Duration::from_secs(10);

fn proto_duration(duration: Duration) -> Option<prost_types::Duration> {
    Some(proto::proto_duration(duration))
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

struct Harness {
    machine: LockStateMachine,
    now: Instant,
    next_id: u64,
    permits: Arc<Semaphore>,
}

impl Harness {
    fn new(has_others: bool) -> Self {
        let machine = LockStateMachine::new(
            StateMachineConfig {
                retry_timeout: RETRY_TIMEOUT,
                proxy_count: 1 + usize::from(has_others),
            },
            1,
        );
        Self { machine, now: Instant::now(), next_id: 1, permits: Arc::new(Semaphore::new(10_000)) }
    }

    /// Creates a harness with an open session.
    fn connected(has_others: bool) -> Self {
        let mut harness = Self::new(has_others);
        harness.connect();
        harness
    }

    fn connect(&mut self) {
        let mut send_times = MessageSendTimes::default();
        send_times.on_send(self.machine.next_seq(), self.now);
        let opened =
            proto::SessionOpened { session_id: SESSION_ID.to_owned(), ..Default::default() };
        self.machine.on_session(self.now, send_times, opened);
    }

    fn options(&self, wait: Duration) -> AcquireOptions {
        AcquireOptions {
            lock: lock_options(),
            first_ttl: TTL,
            wait_deadline: self.now.checked_add(wait),
            owner: "ann".to_owned(),
            notice: ms(500),
        }
    }

    fn acquire(&mut self, options: AcquireOptions) -> (u64, oneshot::Receiver<AcquireResult>) {
        let (reply_tx, reply_rx) = oneshot::channel();
        let id = self.next_id;
        self.next_id += 1;
        let [_call, lease_permit] =
            [(); 2].map(|()| self.permits.clone().try_acquire_owned().unwrap());
        self.machine.acquire(
            id,
            options,
            [7; 16],
            PendingCaller { reply: reply_tx, _call_permit: _call },
            lease_permit,
        );
        (id, reply_rx)
    }

    /// Returns all messages that are ready to send, with their sequence numbers.
    fn drain_outbound(&mut self) -> Vec<(u64, ClientMessage)> {
        std::iter::from_fn(|| self.machine.next_message(self.now))
            .map(|request| (request.seq, request.message.unwrap()))
            .collect()
    }

    /// Returns the only message that is ready to send, and panics if there is not exactly one.
    #[track_caller]
    fn expect_one_message(&mut self) -> (u64, ClientMessage) {
        let mut messages = self.drain_outbound();
        assert_eq!(messages.len(), 1, "{messages:?}");
        messages.remove(0)
    }

    #[track_caller]
    fn expect_acquire(&mut self) -> (u64, proto::SessionAcquire) {
        match self.expect_one_message() {
            (seq, ClientMessage::Acquire(acquire)) => (seq, acquire),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn expect_adopt(&mut self) -> (u64, proto::SessionAdopt) {
        match self.expect_one_message() {
            (seq, ClientMessage::Adopt(adopt)) => (seq, adopt),
            other => panic!("{other:?}"),
        }
    }

    fn receive(&mut self, acked_seq: u64, message: ProxyMessage) {
        self.machine
            .on_message(
                self.now,
                SessionResponse { acked_seq, since_ack: None, message: Some(message) },
            )
            .unwrap();
    }

    fn jump_time(&mut self, duration: Duration) {
        self.now += duration;
        self.machine.on_timer(self.now);
    }

    /// Advances the clock, firing each timer at its due time.
    fn advance_time(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(next) = self.machine.next_timer().filter(|next| *next <= end) {
            self.now = self.now.max(next);
            self.machine.on_timer(self.now);
        }
        self.now = end;
    }

    /// Acquires a lease that is valid for 9 s. Returns its entry ID, lease number and state.
    fn acquire_granted(&mut self) -> (u64, u64, Arc<LeaseState>) {
        let (id, mut reply_rx) = self.acquire(self.options(Duration::ZERO));
        let (seq, _) = self.expect_acquire();
        self.receive(seq, granted(seq, "rl1_first", 9_000));
        (id, seq, reply_rx.try_recv().unwrap().unwrap())
    }
}

fn granted(lease: u64, lock_id: &str, validity: u64) -> ProxyMessage {
    ProxyMessage::Granted(proto::SessionGranted {
        lease,
        lock_id: lock_id.to_owned(),
        fencing: Some(Fencing::FencingToken(17)),
        slot: 0,
        validity: proto_duration(ms(validity)),
    })
}

fn renewed(lease: u64, validity: u64) -> ProxyMessage {
    ProxyMessage::Renewed(proto::SessionRenewed { lease, validity: proto_duration(ms(validity)) })
}

fn lost(lease: u64, validity: u64, reason: SessionLossReason) -> ProxyMessage {
    let validity = proto_duration(ms(validity));
    ProxyMessage::Lost(proto::SessionLost {
        lease,
        validity,
        reason: reason.into(),
        detail: "gone".to_owned(),
    })
}

fn failed(request: u64, code: u32) -> ProxyMessage {
    ProxyMessage::Failed(proto::SessionFailed {
        request,
        code,
        reason: String::new(),
        message: "no".to_owned(),
        retry_after: proto_duration(ms(20)),
    })
}

fn freed(lease: u64) -> ProxyMessage {
    ProxyMessage::Released(proto::SessionReleased {
        lease,
        outcome: ReleaseOutcome::Released.into(),
    })
}

/// Otherwise, a holder that crashes late would block others for another whole period.
fn lock_options() -> LockOptions {
    LockOptions { ttl: TTL, ..LockOptions::new("orders/42".to_owned()) }
}

#[test]
fn only_first_ttl_covers_minimum_hold() {
    let mut harness = Harness::connected(false);
    let (_, mut reply_rx) = harness.acquire(AcquireOptions {
        first_ttl: 4 * TTL,
        lock: LockOptions { min_hold: Some(ms(39_000)), ..lock_options() },
        ..harness.options(Duration::ZERO)
    });
    let (seq, acquire) = harness.expect_acquire();
    assert_eq!(acquire.request.unwrap().ttl, proto_duration(4 * TTL));
    harness.receive(seq, granted(seq, "rl1_first", 39_000));
    let lower = proto::SessionRenew { lease: seq, ttl: proto_duration(TTL), downgrade: false };
    let (renewal, message) = harness.expect_one_message();
    assert_eq!(message, ClientMessage::Renew(lower));
    // The shorter TTL does not reduce the validity that was already granted.
    harness.receive(renewal, renewed(seq, 9_000));
    assert_eq!(reply_rx.try_recv().unwrap().unwrap().valid_until(), harness.now + ms(39_000));
    harness.machine.on_disconnect();
    harness.connect();
    assert_eq!(harness.expect_adopt().1.ttl, proto_duration(TTL));
}

#[test]
fn release_sends_the_minimum_hold_left_since_the_grant_unless_cleared() {
    for has_failed in [false, true] {
        let mut harness = Harness::connected(false);
        let (id, _answered) = harness.acquire(AcquireOptions {
            lock: LockOptions { min_hold: Some(ms(9_000)), ..lock_options() },
            ..harness.options(Duration::ZERO)
        });
        let (seq, acquire) = harness.expect_acquire();
        assert_eq!(acquire.request.unwrap().mode(), proto::LockMode::All);
        harness.now += ms(1_000);
        harness.receive(seq, granted(seq, "rl1_first", 9_000));
        harness.now += ms(3_000);
        if has_failed {
            harness.machine.clear_min_hold(id);
        }
        harness.machine.release(harness.now, id, None);
        let keep_for = if has_failed { None } else { proto_duration(ms(6_000)) };
        assert_eq!(
            harness.expect_one_message().1,
            ClientMessage::Release(proto::SessionRelease { lease: seq, keep_for })
        );
    }
}

fn invalid(request: u64, message: &str) -> ProxyMessage {
    ProxyMessage::Failed(proto::SessionFailed {
        request,
        code: 3,
        message: message.to_owned(),
        ..Default::default()
    })
}

/// Requests a period of a day, lets the proxy reject the long TTL, and returns the second request.
fn request_long_hold(harness: &mut Harness) -> (u64, oneshot::Receiver<AcquireResult>, u64) {
    let day = ms(86_400_000);
    let lock = LockOptions { min_hold: Some(day), ..lock_options() };
    let (id, reply) =
        harness.acquire(AcquireOptions { first_ttl: day, lock, ..harness.options(Duration::ZERO) });
    let (seq, _) = harness.expect_acquire();
    harness.receive(seq, invalid(seq, "ttl: too long"));
    let (seq, second) = harness.expect_acquire();
    let second = second.request.unwrap();
    assert_eq!(
        (second.mode(), second.ttl, second.hold_for),
        (proto::LockMode::Hold, proto_duration(TTL), proto_duration(day))
    );
    (id, reply, seq)
}

#[test]
fn a_rejected_long_hold_is_not_retried() {
    let mut harness = Harness::connected(false);
    let (_, mut reply, seq) = request_long_hold(&mut harness);
    harness.receive(seq, invalid(seq, "hold_for: too long"));
    let error = reply.try_recv().unwrap().unwrap_err().to_string();
    assert!(error.ends_with("hold_for: too long"), "{error}");
}

#[test]
fn a_rejected_release_breaks_the_session_so_that_the_hold_stays() {
    let mut harness = Harness::connected(false);
    let (id, _reply, seq) = request_long_hold(&mut harness);
    harness.receive(seq, granted(seq, "rl1_first", 9_000));
    let (reply, mut released) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply));
    let (acked_seq, _) = harness.expect_one_message();
    let message = Some(invalid(acked_seq, "keep_for: too long"));
    assert!(
        harness
            .machine
            .on_message(
                harness.now,
                proto::SessionResponse { acked_seq, message, ..Default::default() }
            )
            .is_err()
    );
    assert!(released.try_recv().unwrap().unwrap_err().to_string().contains("keep_for: too long"));
}

#[test]
fn a_cancelled_long_hold_with_an_unknown_result_is_abandoned() {
    let mut harness = Harness::connected(false);
    let (id, ..) = request_long_hold(&mut harness);
    harness.machine.release(harness.now, id, None);
    harness.machine.on_disconnect();
    harness.connect();
    let (seq, acquire) = harness.expect_acquire();
    assert!(acquire.request.is_some_and(|request| request.abandon && request.attempt == 3));
    harness.receive(seq, granted(seq, "rl1_first", 9_000));
    assert_eq!(
        harness.expect_one_message().1,
        ClientMessage::Release(proto::SessionRelease { lease: seq, keep_for: None })
    );
}

fn contended_by(acquire: u64, owner: &str) -> ProxyMessage {
    let contended = Some(proto::Contended { owner: owner.to_owned(), ..Default::default() });
    ProxyMessage::Contended(proto::SessionContended { acquire, contended })
}

#[test]
fn a_long_wait_starts_with_a_trial_and_continues_at_once() {
    for has_others in [false, true] {
        let mut harness = Harness::new(has_others);
        harness.connect();
        let _caller = harness.acquire(harness.options(ms(20_000)));

        for (waited, wait) in [(None, 1_500), (Some(1_500), 10_000), (Some(11_500), 8_500)] {
            let (seq, acquire) = harness.expect_acquire();
            let request = acquire.request.unwrap();
            assert_eq!(request.wait, proto_duration(ms(wait)));
            assert_eq!(request.waited, waited.map(ms).and_then(proto_duration));

            harness.now += ms(wait);
            harness.receive(seq, contended_by(seq, "bob"));
        }
    }
}

#[test]
fn trials_continue_during_an_outage_until_the_retry_timeout() {
    let mut harness = Harness::new(true);
    harness.connect();
    let _caller = harness.acquire(harness.options(ms(60_000)));
    let mut seq = harness.expect_acquire().0;

    for (elapsed, wait) in [(ms(1_500), 1_500), (RETRY_TIMEOUT, 10_000)] {
        harness.now += elapsed;
        harness.receive(seq, failed(seq, UNAVAILABLE));
        let (next, request) = next_retry(&mut harness);
        assert_eq!(request.wait, proto_duration(ms(wait)));
        seq = next;
    }
}

/// Advances the clock to the next retry of an acquire, and returns that request.
fn next_retry(harness: &mut Harness) -> (u64, proto::AcquireRequest) {
    harness.advance_time(harness.machine.next_timer().unwrap() - harness.now);
    let (seq, acquire) = harness.expect_acquire();
    (seq, acquire.request.unwrap())
}

#[test]
fn transient_errors_are_retried_with_backoff_until_the_retry_timeout_after_the_wait() {
    for (code, wait) in [(UNAVAILABLE, 0), (RESOURCE_EXHAUSTED, 0), (UNAVAILABLE, 3_000)] {
        let mut harness = Harness::connected(false);
        let (_, mut reply) = harness.acquire(harness.options(ms(wait)));
        let (started, mut seq, mut delays) = (harness.now, harness.expect_acquire().0, Vec::new());
        let error = loop {
            let failed_at = harness.now;
            harness.receive(seq, failed(seq, code));
            if let Ok(result) = reply.try_recv() {
                break result.unwrap_err();
            }
            let (next, request) = next_retry(&mut harness);
            delays.push(harness.now - failed_at);
            assert_eq!(request.attempt as usize, delays.len() + 1);
            seq = next;
        };
        assert_eq!(matches!(error, AcquireError::Busy { .. }), code == RESOURCE_EXHAUSTED);
        let unused = started + ms(wait) + RETRY_TIMEOUT - harness.now;
        assert!(unused > Duration::ZERO && unused <= ms(1_000), "{unused:?}");
        for (delay, doublings) in delays.iter().zip(0..) {
            let longest = ms(1_000.min(20 << doublings));
            assert!((longest / 2..=longest).contains(delay), "{delays:?}");
        }
        assert_ne!(delays[delays.len() - 1], delays[delays.len() - 2], "the delays are random");
    }
}

#[test]
fn a_retry_goes_to_the_next_proxy_unless_a_rate_limit_would_endanger_a_lease() {
    for (code, holds_lease, fails_over) in [
        (UNAVAILABLE, false, true),
        (UNAVAILABLE, true, true),
        (RESOURCE_EXHAUSTED, false, true),
        (RESOURCE_EXHAUSTED, true, false),
    ] {
        let mut harness = Harness::connected(true);
        let _lease = holds_lease.then(|| harness.acquire_granted());
        let (_, mut reply) = harness.acquire(harness.options(Duration::ZERO));
        let (seq, _) = harness.expect_acquire();
        harness.receive(seq, failed(seq, code));
        assert_eq!(harness.machine.needs_failover(), fails_over, "{code} {holds_lease}");
        // The current proxy gets the retry if no other one is reachable.
        let (seq, _) = next_retry(&mut harness);
        harness.receive(seq, granted(seq, "rl1_a", 9_000));
        assert!(reply.try_recv().unwrap().is_ok() && !harness.machine.needs_failover());
    }
}

#[test]
fn a_retry_after_the_wait_neither_waits_nor_takes_over() {
    let mut harness = Harness::connected(false);
    let lock = LockOptions { takes_over: true, ..lock_options() };
    let (_, mut reply) = harness.acquire(AcquireOptions { lock, ..harness.options(ms(5)) });
    let (seq, _) = harness.expect_acquire();
    harness.receive(seq, contended_by(seq, "stuck"));
    let (seq, second) = harness.expect_acquire();
    assert!(second.request.unwrap().take_over);

    harness.receive(seq, failed(seq, UNAVAILABLE));
    let (seq, retry) = next_retry(&mut harness);
    assert_eq!((duration(retry.wait), retry.take_over), (Duration::ZERO, false));
    harness.receive(seq, contended_by(seq, "stuck"));
    assert_matches!(reply.try_recv(), Ok(Err(AcquireError::Contended(_))));
}

#[test]
fn a_takeover_is_repeated_after_a_failover_only_for_the_same_holder() {
    for (holder, is_repeated) in [("stuck", true), ("next", false)] {
        let mut harness = Harness::connected(true);
        let lock = LockOptions { takes_over: true, ..lock_options() };
        let _caller = harness.acquire(AcquireOptions { lock, ..harness.options(ms(60_000)) });
        let (seq, _) = harness.expect_acquire();
        harness.receive(seq, contended_by(seq, "stuck"));
        assert!(harness.expect_acquire().1.request.unwrap().take_over);

        harness.machine.on_disconnect();
        harness.connect();
        let (seq, check) = harness.expect_acquire();
        assert!(!check.request.unwrap().take_over);
        harness.receive(seq, contended_by(seq, holder));
        assert_eq!(harness.expect_acquire().1.request.unwrap().take_over, is_repeated);
    }
}

#[test]
fn short_renewals_shorten_the_notice_period() {
    let mut harness = Harness::connected(false);
    let (_, lease, state) = harness.acquire_granted();
    for _ in 0..100 {
        harness.advance_time(ms(100));
        let seq = harness
            .machine
            .record_send(ClientMessage::KeepAlive(Default::default()), harness.now)
            .seq;
        harness.receive(seq, renewed(lease, 400));
    }
    assert_eq!(state.lost_at(), harness.now + ms(380));
    assert!(!state.is_lost(harness.now));
}

#[test]
fn excessive_since_ack_is_capped() {
    let mut harness = Harness::connected(true);
    let (_, mut reply_rx) = harness.acquire(harness.options(ms(3_000)));
    let (seq, _) = harness.expect_acquire();
    harness.jump_time(ms(700));
    let since_ack = proto_duration(Duration::from_secs(i64::MAX as u64));
    let response =
        SessionResponse { acked_seq: seq, since_ack, message: Some(granted(seq, "rl1_a", 9_000)) };
    harness.machine.on_message(harness.now, response).unwrap();
    assert!(reply_rx.try_recv().unwrap().unwrap().valid_until() <= harness.now + ms(9_000));
}

#[test]
fn validity_counts_from_send_time() {
    let mut harness = Harness::connected(true);
    let (_, mut reply_rx) = harness.acquire(harness.options(ms(3_000)));
    let sent = harness.now;
    let (seq, acquire) = harness.expect_acquire();
    let request = acquire.request.unwrap();
    assert_eq!(
        (request.name.as_str(), request.owner.as_str(), request.attempt),
        ("orders/42", "ann", 1)
    );
    assert_eq!(
        (duration(request.ttl), duration(request.wait), request.request_id.len()),
        (TTL, crate::TRIAL_WAIT, 16)
    );
    harness.jump_time(ms(700));
    let response = SessionResponse {
        acked_seq: seq,
        since_ack: proto_duration(ms(40)),
        message: Some(granted(seq, "rl1_a", 9_000)),
    };
    harness.machine.on_message(harness.now, response).unwrap();
    let state = reply_rx.try_recv().unwrap().unwrap();
    assert_eq!(state.valid_until(), sent + ms(9_040));
    // A renewal never moves the expiry earlier.
    harness.receive(seq, renewed(seq, 9_500));
    assert_eq!(state.valid_until(), sent + ms(9_500));
    harness.receive(seq, renewed(seq, 2_000));
    assert_eq!(state.valid_until(), sent + ms(9_500));
}

/// After this many messages, `MessageSendTimes` has discarded the acquire's send time and would fall back
/// to the start of the session.
#[test]
fn grant_uses_exact_send_time_after_many_messages() {
    let mut harness = Harness::connected(true);
    harness.jump_time(ms(700));
    let (_, mut reply_rx) = harness.acquire(harness.options(ms(3_000)));
    let sent = harness.now;
    let (seq, _) = harness.expect_acquire();
    (0..100_000).for_each(|_| drop(harness.machine.close_message(sent)));
    harness.receive(seq, granted(seq, "rl1_a", 9_000));
    assert_eq!(reply_rx.try_recv().unwrap().unwrap().valid_until(), sent + ms(9_000));
}

#[test]
fn grant_for_unsent_message_is_protocol_violation() {
    let mut harness = Harness::connected(true);
    let _asked = harness.acquire(harness.options(Duration::ZERO));
    let (seq, _) = harness.expect_acquire();
    let response = SessionResponse {
        acked_seq: seq + 1,
        since_ack: None,
        message: Some(granted(seq, "rl1_a", 9_000)),
    };
    assert!(harness.machine.on_message(harness.now, response).is_err());
}

#[test]
fn sends_keep_alive_at_least_every_sixth_of_ttl() {
    let mut harness = Harness::connected(true);
    assert_eq!(harness.machine.next_wakeup(), None, "no timer is needed without locks");
    let (id, seq, _) = harness.acquire_granted();
    let (start, mut last, mut count) = (harness.now, harness.now, 0);
    while harness.now < start + TTL {
        harness.now = harness.machine.next_wakeup().unwrap();
        harness.machine.on_timer(harness.now);
        for (keep_alive, message) in harness.drain_outbound() {
            assert_matches!(message, ClientMessage::KeepAlive(_));
            assert!(harness.now - last <= TTL / 6);
            (last, count) = (harness.now, count + 1);
            harness.receive(keep_alive, renewed(seq, 9_000));
        }
    }
    assert!((6..=10).contains(&count), "{count}");
    harness.machine.release(harness.now, id, None);
    let (release, _) = harness.expect_one_message();
    harness.receive(release, freed(seq));
    assert_eq!((harness.machine.next_wakeup(), harness.machine.is_idle()), (None, true));
}

#[test]
fn timed_out_release_reports_the_error_of_the_proxy() {
    let mut harness = Harness::connected(true);
    let (id, ..) = harness.acquire_granted();
    let (reply_tx, mut reply_rx) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply_tx));
    let (request, message) = (harness.expect_one_message().0, "no quorum".to_owned());
    let failed = proto::SessionFailed { request, code: 14, message, ..Default::default() };
    harness.receive(request, ProxyMessage::Failed(failed));
    harness.advance_time(RETRY_TIMEOUT);
    assert_eq!(reply_rx.try_recv().unwrap(), Err(ReleaseError("no quorum".to_owned())));
}

/// Without the release, the proxy would keep renewing the lease.
#[test]
fn timed_out_release_is_still_sent() {
    let mut harness = Harness::connected(true);
    let (id, lease, _) = harness.acquire_granted();
    harness.machine.release(harness.now, id, None);
    // The connection accepts no messages until the release has timed out.
    harness.jump_time(RETRY_TIMEOUT);
    let messages = harness.drain_outbound();
    let is_release = |message: &ClientMessage| matches!(message, ClientMessage::Release(release) if release.lease == lease);
    assert_eq!(
        messages.iter().filter(|(_, message)| is_release(message)).count(),
        1,
        "{messages:?}"
    );
}

#[test]
fn adoption_is_retried_with_increasing_attempts() {
    let mut harness = Harness::connected(true);
    let (_, _, state) = harness.acquire_granted();
    let end = state.valid_until();
    for attempt in 1..=2 {
        harness.machine.on_disconnect();
        harness.jump_time(ms(500));
        harness.connect();
        let (_, adopt) = harness.expect_adopt();
        assert_eq!(
            (adopt.lock_id.as_str(), adopt.attempt, duration(adopt.ttl)),
            ("rl1_first", attempt, TTL)
        );
    }
    // A temporary failure triggers a retry at the next proxy.
    harness.machine.on_disconnect();
    harness.connect();
    let (seq, _) = harness.expect_adopt();
    harness.receive(seq, failed(seq, UNAVAILABLE));
    assert!(harness.machine.needs_failover());
    harness.machine.on_disconnect();
    harness.connect();
    let (seq, adopt) = harness.expect_adopt();
    assert_eq!(adopt.attempt, 4);
    assert_eq!(state.valid_until(), end, "only a successful response extends the lease");
    harness.receive(seq, granted(seq, "rl1_second", 9_000));
    assert_eq!(
        (state.lock_id().as_str(), state.valid_until()),
        ("rl1_second", harness.now + ms(9_000))
    );
    assert!(!state.is_lost(harness.now) && !harness.machine.needs_failover());
    harness.receive(seq, renewed(seq, 9_500));
    assert_eq!(
        state.valid_until(),
        harness.now + ms(9_500),
        "the lease number is the adoption's seq"
    );
    harness.machine.on_disconnect();
    harness.connect();
    let (_, adopt) = harness.expect_adopt();
    assert_eq!((adopt.lock_id.as_str(), adopt.attempt), ("rl1_second", 1));
}

#[test]
fn acquire_is_retried_with_higher_attempt_after_disconnect() {
    let mut harness = Harness::connected(true);
    let (_, mut reply_rx) = harness.acquire(harness.options(ms(60_000)));
    let (_, first) = harness.expect_acquire();
    harness.machine.on_disconnect();
    harness.jump_time(ms(4_000));
    harness.connect();
    let (seq, second) = harness.expect_acquire();
    let (first, second) = (first.request.unwrap(), second.request.unwrap());
    assert_eq!((second.attempt, &second.request_id), (2, &first.request_id));
    assert_eq!(duration(second.wait) + duration(second.further_wait), ms(56_000));
    harness.receive(seq, granted(seq, "rl1_a", 9_000));
    assert!(reply_rx.try_recv().unwrap().is_ok());
}

#[test]
fn acquire_times_out_after_wait_plus_retry_timeout() {
    let mut harness = Harness::connected(true);
    let (_, mut reply_rx) = harness.acquire(harness.options(ms(5_000)));
    harness.expect_acquire();
    harness.machine.on_disconnect();
    harness.advance_time(ms(14_900));
    assert!(reply_rx.try_recv().is_err());
    harness.advance_time(ms(200));
    let result = reply_rx.try_recv().unwrap();
    assert_matches!(result, Err(AcquireError::Unavailable { .. }));
    assert!(!harness.machine.is_idle(), "the unanswered attempt must be abandoned");
    harness.advance_time(RETRY_TIMEOUT);
    assert!(harness.machine.is_idle());
}

#[test]
fn contended_acquire_is_retried_until_wait_ends() {
    let mut harness = Harness::connected(true);
    let contended = |acquire| {
        let contended = proto::Contended {
            owner: "bob".to_owned(),
            retry_after: proto_duration(ms(300)),
            ..Default::default()
        };
        ProxyMessage::Contended(proto::SessionContended { acquire, contended: Some(contended) })
    };
    let (_, mut reply_rx) = harness.acquire(harness.options(ms(5_000)));
    let (seq, _) = harness.expect_acquire();
    harness.receive(seq, contended(seq));
    assert!(reply_rx.try_recv().is_err() && harness.drain_outbound().is_empty());
    harness.advance_time(ms(300));
    let (seq, again) = harness.expect_acquire();
    assert_eq!(again.request.unwrap().attempt, 2);
    harness.advance_time(ms(4_600));
    harness.receive(seq, contended(seq));
    let Err(AcquireError::Contended(by)) = reply_rx.try_recv().unwrap() else {
        panic!("not contended")
    };
    assert_eq!((by.owner.as_deref(), by.retry_after), (Some("bob"), ms(300)));
}

#[test]
fn abandoned_acquire_is_cancelled_and_late_grant_released() {
    let mut harness = Harness::connected(true);
    let (id, reply_rx) = harness.acquire(harness.options(ms(60_000)));
    let (seq, _) = harness.expect_acquire();
    drop(reply_rx);
    harness.machine.release(harness.now, id, None);
    let (_, cancel) = harness.expect_one_message();
    assert_eq!(cancel, ClientMessage::Cancel(proto::SessionCancel { acquire: seq }));
    harness.receive(seq, granted(seq, "rl1_a", 9_000));
    let (_, release) = harness.expect_one_message();
    assert_eq!(
        release,
        ClientMessage::Release(proto::SessionRelease { lease: seq, ..Default::default() })
    );
    harness.receive(seq, freed(seq));
    assert!(harness.machine.is_idle());

    // A cancellation that arrives before the grant needs no release.
    let (id, _answered) = harness.acquire(harness.options(ms(60_000)));
    let (seq, _) = harness.expect_acquire();
    harness.machine.release(harness.now, id, None);
    harness.expect_one_message();
    harness.receive(seq, failed(seq, CANCELLED));
    assert!(harness.machine.is_idle() && harness.drain_outbound().is_empty());
}

#[test]
fn nearly_expired_grant_is_released_and_retried() {
    let mut harness = Harness::connected(true);
    let (_, mut reply_rx) = harness.acquire(harness.options(ms(60_000)));
    let (seq, _) = harness.expect_acquire();
    harness.now += ms(8_600);
    // Only 400 ms of validity remain, less than the notice period of 500 ms.
    harness.receive(seq, granted(seq, "rl1_a", 9_000));
    assert!(reply_rx.try_recv().is_err());
    let (_, release) = harness.expect_one_message();
    assert_eq!(
        release,
        ClientMessage::Release(proto::SessionRelease { lease: seq, ..Default::default() })
    );
    harness.advance_time(ms(200));
    let (again, acquire) = harness.expect_acquire();
    assert_eq!(acquire.request.unwrap().attempt, 2);
    harness.receive(again, granted(again, "rl1_b", 9_000));
    assert_eq!(reply_rx.try_recv().unwrap().unwrap().lock_id().as_str(), "rl1_b");
}

#[test]
fn overdue_renewal_triggers_failover() {
    let mut harness = Harness::connected(true);
    let (_, seq, _) = harness.acquire_granted();
    harness.advance_time(ms(4_500));
    assert!(!harness.machine.needs_failover());
    harness.advance_time(ms(300));
    assert!(harness.machine.needs_failover(), "overdue just after half of the 9 s validity");
    harness.drain_outbound();
    harness.receive(seq, renewed(seq, 9_000));
    assert!(!harness.machine.needs_failover(), "a late renewal cancels the failover");

    // A single address may lead to another proxy, so it gets a new session too.
    for is_silent in [true, false] {
        let mut harness = Harness::connected(false);
        let (_, seq, state) = harness.acquire_granted();
        harness.advance_time(ms(4_600));
        if !is_silent {
            let detail = "no quorum".to_owned();
            harness.receive(
                seq,
                ProxyMessage::AtRisk(proto::SessionAtRisk { lease: seq, validity: None, detail }),
            );
        }
        harness.advance_time(ms(3_800));
        assert!(!state.is_lost(harness.now));
        assert!(harness.machine.needs_failover());
    }
}

#[test]
fn late_renewal_does_not_revive_lost_lease() {
    let mut harness = Harness::connected(true);
    let (_, seq, state) = harness.acquire_granted();
    let end = state.valid_until();
    harness.advance_time(ms(8_499));
    assert!(!state.is_marked_lost());
    harness.advance_time(ms(1));
    assert!(state.is_marked_lost(), "lost 500 ms before expiry");
    harness.drain_outbound();
    let acked = harness.machine.seq;
    harness.receive(acked, renewed(seq, 9_000));
    assert!(state.is_lost(harness.now));
    assert_eq!(state.valid_until(), end);
    // The lease is not released during the notice period, while its holder stops.
    harness.advance_time(ms(499));
    assert!(
        harness
            .drain_outbound()
            .iter()
            .all(|(_, message)| matches!(message, ClientMessage::KeepAlive(_)))
    );
    harness.advance_time(ms(2));
    assert!(harness.drain_outbound().iter().any(|(_, message)| *message
        == ClientMessage::Release(proto::SessionRelease { lease: seq, ..Default::default() })));
}

#[test]
fn reported_loss_is_immediate_unless_recoverable() {
    let mut harness = Harness::connected(true);
    let (_, seq, state) = harness.acquire_granted();
    harness.jump_time(ms(1_000));
    harness.receive(seq, lost(seq, 300, SessionLossReason::NotHeld));
    assert!(state.is_lost(harness.now));
    assert!(
        state.valid_until() <= harness.now,
        "the lease expired 300 ms after the acquire was sent"
    );

    // After a loss due to a missing quorum or keep-alive, another proxy may adopt the lease.
    let (_, seq, state) = harness.acquire_granted();
    harness.receive(seq, lost(seq, 6_000, SessionLossReason::NoQuorum));
    assert!(!state.is_lost(harness.now) && harness.machine.needs_failover());
    assert_eq!(state.valid_until(), harness.now + ms(6_000));
    harness.machine.on_disconnect();
    harness.connect();
    let (_, adopt) = harness.expect_adopt();
    assert_eq!((adopt.lock_id.as_str(), adopt.attempt), ("rl1_first", 1));
}

/// The client respects the limit on concurrent adoptions, and does not fail over just because the
/// proxy is overloaded.
#[test]
fn adoptions_are_limited_and_overload_does_not_trigger_failover() {
    const MANY: usize = MAX_ADOPTING + 1_000;
    let mut harness = Harness::connected(true);
    harness.permits = Arc::new(Semaphore::new(2 * MANY));
    let leases: Vec<_> = (0..MANY).map(|_| harness.acquire_granted()).collect();
    harness.machine.on_disconnect();
    harness.connect();
    let adoptions = harness.drain_outbound();
    assert_eq!(adoptions.len(), MAX_ADOPTING, "adoptions in flight are limited");
    assert!(!harness.machine.has_outbound(harness.now));

    // An adoption rejected for overload is retried in the same session.
    let (refused, _) = adoptions[0];
    harness.receive(refused, failed(refused, RESOURCE_EXHAUSTED));
    assert!(!harness.machine.needs_failover());
    assert_eq!(harness.drain_outbound().len(), 1, "the next queued adoption is sent");
    harness.jump_time(ms(1_300));
    assert_matches!(
        harness.expect_one_message(),
        (_, ClientMessage::KeepAlive(_)),
        "the retry waits for the in-flight limit"
    );
    for (seq, _) in &adoptions[1..1_001] {
        harness.receive(*seq, granted(*seq, "rl1_b", 9_000));
    }
    let rest = harness.drain_outbound();
    assert_eq!(rest.len(), 1_000);
    assert!(
        rest.iter().any(
            |(_, message)| matches!(message, ClientMessage::Adopt(adopt) if adopt.attempt == 2)
        )
    );
    assert!(
        !harness.machine.needs_failover()
            && leases.iter().all(|(_, _, state)| !state.is_lost(harness.now))
    );

    // A lease that is about to expire does trigger a failover.
    for (after, wants_another) in [(5_900, false), (6_100, true)] {
        let mut harness = Harness::connected(true);
        harness.acquire_granted();
        harness.jump_time(ms(after));
        harness.machine.on_disconnect();
        harness.connect();
        let (seq, _) = harness.expect_adopt();
        harness.receive(seq, failed(seq, RESOURCE_EXHAUSTED));
        assert_eq!(harness.machine.needs_failover(), wants_another);
    }
}

#[test]
fn loss_reported_by_adoption_is_final() {
    let mut harness = Harness::connected(true);
    let (id, _, state) = harness.acquire_granted();
    harness.machine.on_disconnect();
    harness.connect();
    let (seq, _) = harness.expect_adopt();
    harness.receive(seq, lost(seq, 0, SessionLossReason::NotHeld));
    assert!(state.is_lost(harness.now));
    harness.machine.release(harness.now, id, None);
    assert_eq!(harness.machine.next_unary_release().map(|(id, _)| id), Some(id));
    harness.machine.on_unary_release_done(harness.now, id, Ok(ReleaseOutcome::NotHeld));
    assert!(harness.machine.is_idle());
}

#[test]
fn only_a_lease_that_the_proxy_has_limited_ends_with_max_hold() {
    for (max_hold, reason) in
        [(ms(8_000), LossReason::MaxHold), (ms(20_000), LossReason::NotRenewed)]
    {
        let mut harness = Harness::connected(true);
        let options = AcquireOptions {
            lock: LockOptions { max_hold: Some(max_hold), ..lock_options() },
            ..harness.options(Duration::ZERO)
        };
        let (_, mut reply_rx) = harness.acquire(options);
        let (seq, _) = harness.expect_acquire();

        let slow_grant_validity_ms = 7_000;
        harness.receive(seq, granted(seq, "rl1_a", slow_grant_validity_ms));
        let state = reply_rx.try_recv().unwrap().unwrap();

        assert!(!state.lasts_until_max_hold(), "another proxy could still extend the lease");
        assert!(state.is_lost(state.valid_until()));
        let lost = state.wait_for(|status| status.lost.clone()).now_or_never().unwrap();
        assert_eq!(lost.reason, reason);
    }
}

#[test]
fn max_hold_is_enforced_across_adoption() {
    let mut harness = Harness::connected(true);
    let options = AcquireOptions {
        lock: LockOptions { max_hold: Some(ms(20_000)), ..lock_options() },
        ..harness.options(Duration::ZERO)
    };
    let (_, mut reply_rx) = harness.acquire(options);
    let (seq, acquire) = harness.expect_acquire();
    assert_eq!(duration(acquire.max_hold), ms(20_000));
    harness.receive(seq, granted(seq, "rl1_a", 9_000));
    let (start, state) = (harness.now, reply_rx.try_recv().unwrap().unwrap());
    harness.jump_time(ms(5_000));
    harness.machine.on_disconnect();
    harness.connect();
    let (adopted, adopt) = harness.expect_adopt();
    assert_eq!(duration(adopt.max_hold), ms(15_000));
    harness.receive(adopted, granted(adopted, "rl1_b", 9_000));
    for _ in 0..3 {
        harness.jump_time(ms(4_000));
        let (keep_alive, _) = harness.expect_one_message();
        harness.receive(keep_alive, renewed(adopted, 9_000));
    }
    assert_eq!(state.valid_until(), start + ms(20_000));
    harness.advance_time(ms(2_000));
    assert!(!harness.machine.needs_failover(), "no further renewal is due");
    harness.advance_time(ms(600));
    assert!(state.is_marked_lost());
}

#[test]
fn release_completes_on_session_or_unary_call() {
    let mut harness = Harness::connected(true);
    let (id, seq, _) = harness.acquire_granted();
    let (reply_tx, mut reply_rx) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply_tx));
    let (number, release) = harness.expect_one_message();
    assert_eq!(
        release,
        ClientMessage::Release(proto::SessionRelease { lease: seq, ..Default::default() })
    );
    harness.receive(number, freed(seq));
    assert_eq!(reply_rx.try_recv().unwrap(), Ok(Released::Freed));

    // The session breaks before the response. The first unary call fails, the second succeeds.
    let (id, ..) = harness.acquire_granted();
    let (reply_tx, mut reply_rx) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply_tx));
    harness.expect_one_message();
    harness.machine.on_disconnect();
    harness.connect();
    assert_eq!(harness.machine.next_unary_release(), Some((id, LockId::new("rl1_first"))));
    harness.machine.on_unary_release_done(harness.now, id, Err(ReleaseFailure::InDoubt));
    assert_eq!(harness.machine.next_unary_release(), None, "the retry is delayed");
    harness.advance_time(ms(100));
    assert!(harness.machine.next_unary_release().is_some());
    harness.machine.on_unary_release_done(harness.now, id, Ok(ReleaseOutcome::NotHeld));
    assert_eq!(
        reply_rx.try_recv().unwrap(),
        Ok(Released::Freed),
        "an unconfirmed attempt freed the lease"
    );

    // No response ever arrives.
    let (id, ..) = harness.acquire_granted();
    let (reply_tx, mut reply_rx) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply_tx));
    harness.machine.on_disconnect();
    harness.advance_time(RETRY_TIMEOUT);
    assert!(reply_rx.try_recv().unwrap().is_err());
    assert!(harness.machine.is_idle());
}

/// `NotHeld` is reported as `Freed` if the lease expired while the release was in flight.
#[test]
fn lease_expiring_during_release_counts_as_freed() {
    for (after, expected) in [(ms(8_999), Released::NotHeld), (ms(9_000), Released::Freed)] {
        let mut harness = Harness::connected(false);
        let (id, seq, _lease) = harness.acquire_granted();
        let (reply_tx, mut reply_rx) = oneshot::channel();
        harness.machine.release(harness.now, id, Some(reply_tx));
        harness.expect_one_message();
        harness.now += after;
        let outcome = ReleaseOutcome::NotHeld.into();
        harness
            .receive(seq, ProxyMessage::Released(proto::SessionReleased { lease: seq, outcome }));
        assert_eq!(reply_rx.try_recv().unwrap(), Ok(expected));
    }
}

/// A release that failed with `UNAVAILABLE`, or whose session broke, may have taken effect.
#[test]
fn not_held_counts_as_freed_only_after_unconfirmed_release() {
    let in_doubt =
        |harness: &mut Harness, number| harness.receive(number, failed(number, UNAVAILABLE));
    let broken = |harness: &mut Harness, _| {
        harness.machine.on_disconnect();
        harness.connect();
    };
    for first in [in_doubt as fn(&mut Harness, u64), broken] {
        let mut harness = Harness::connected(true);
        let (id, ..) = harness.acquire_granted();
        let (reply_tx, mut reply_rx) = oneshot::channel();
        harness.machine.release(harness.now, id, Some(reply_tx));
        let (number, _) = harness.expect_one_message();
        first(&mut harness, number);
        harness.advance_time(ms(1_000));
        assert!(harness.machine.next_unary_release().is_some());
        harness.machine.on_unary_release_done(harness.now, id, Ok(ReleaseOutcome::NotHeld));
        assert_eq!(reply_rx.try_recv().unwrap(), Ok(Released::Freed));
    }
    // `NotHeld` on the first attempt is a real loss and is reported.
    let mut harness = Harness::connected(true);
    let (id, ..) = harness.acquire_granted();
    harness.machine.on_disconnect();
    harness.connect();
    let (reply_tx, mut reply_rx) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply_tx));
    assert!(harness.machine.next_unary_release().is_some());
    harness.machine.on_unary_release_done(harness.now, id, Ok(ReleaseOutcome::NotHeld));
    assert_eq!(reply_rx.try_recv().unwrap(), Ok(Released::NotHeld));
    // `NotHeld` is also reported if the lease had expired before the release was requested.
    let (id, ..) = harness.acquire_granted();
    harness.now += TTL;
    let (reply_tx, mut reply_rx) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply_tx));
    let (number, _) = harness.expect_one_message();
    harness.receive(number, failed(number, UNAVAILABLE));
    harness.advance_time(ms(500));
    assert!(harness.machine.next_unary_release().is_some());
    harness.machine.on_unary_release_done(harness.now, id, Ok(ReleaseOutcome::NotHeld));
    assert_eq!(reply_rx.try_recv().unwrap(), Ok(Released::NotHeld));
}

#[test]
fn release_after_unconfirmed_adoption_adopts_first() {
    let mut harness = Harness::connected(true);
    let (id, ..) = harness.acquire_granted();
    harness.machine.on_disconnect();
    harness.connect();
    harness.expect_adopt();
    harness.machine.on_disconnect();
    harness.machine.release(harness.now, id, None);
    harness.connect();
    let (seq, adopt) = harness.expect_adopt();
    assert_eq!(adopt.attempt, 2);
    harness.receive(seq, granted(seq, "rl1_second", 9_000));
    let (number, release) = harness.expect_one_message();
    assert_eq!(
        release,
        ClientMessage::Release(proto::SessionRelease { lease: seq, ..Default::default() })
    );
    harness.receive(number, freed(seq));
    assert!(harness.machine.is_idle());
}

#[test]
fn draining_proxy_gets_no_new_acquires() {
    let mut harness = Harness::connected(true);
    let (_, waiting) = harness.acquire(harness.options(ms(60_000)));
    let (seq, _) = harness.expect_acquire();
    harness.receive(seq, ProxyMessage::Draining(proto::SessionDraining {}));
    assert!(harness.machine.needs_failover());
    harness.receive(seq, failed(seq, UNAVAILABLE));
    let (_, new) = harness.acquire(harness.options(Duration::ZERO));
    assert!(harness.drain_outbound().is_empty());
    harness.machine.on_disconnect();
    harness.connect();
    let messages = harness.drain_outbound();
    assert_eq!(messages.len(), 2, "{messages:?}");
    drop((waiting, new));
}

/// The client must receive a draining proxy's response to a release. A retry would find no lease
/// and could not determine whether it was held until the end.
#[test]
fn switch_waits_for_responses_from_draining_proxy() {
    let mut harness = Harness::connected(true);
    let (id, lease, _held) = harness.acquire_granted();
    let (reply_tx, mut released) = oneshot::channel();
    harness.machine.release(harness.now, id, Some(reply_tx));
    let (number, _) = harness.expect_one_message();
    let (waiter, mut waiting) = harness.acquire(harness.options(ms(60_000)));
    let (acquire_seq, _) = harness.expect_acquire();
    harness.receive(number, ProxyMessage::Draining(proto::SessionDraining {}));
    assert!(harness.machine.needs_failover());

    // A replacement session is ready.
    harness.machine.begin_switch();
    let (later, _) = harness.acquire(harness.options(Duration::ZERO));
    harness.jump_time(TTL / 4);
    assert!(!harness.machine.can_switch());
    let messages = harness.drain_outbound();
    assert_matches!(
        &messages[..],
        [(_, ClientMessage::KeepAlive(_))],
        "expected only a keep-alive: {messages:?}"
    );
    harness.receive(number, freed(lease));
    assert_eq!(released.try_recv().unwrap(), Ok(Released::Freed));
    assert!(!harness.machine.can_switch(), "an acquire is still in flight");
    harness.receive(acquire_seq, failed(acquire_seq, UNAVAILABLE));
    assert!(harness.machine.can_switch());
    harness.machine.on_disconnect();
    harness.connect();
    let messages = harness.drain_outbound();
    assert_matches!(
        &messages[..],
        [(_, ClientMessage::Acquire(_)), (_, ClientMessage::Acquire(_))],
        "{messages:?}"
    );
    assert!(waiting.try_recv().is_err());
    for id in [waiter, later] {
        harness.machine.release(harness.now, id, None);
    }
}

/// A broken session releases nothing, so an unwanted grant must be released before the switch.
#[test]
fn cleanup_messages_are_sent_before_switch() {
    let mut harness = Harness::connected(true);
    let (id, waiting) = harness.acquire(harness.options(ms(60_000)));
    let (acquire_seq, _) = harness.expect_acquire();
    harness.receive(acquire_seq, ProxyMessage::Draining(proto::SessionDraining {}));
    harness.machine.begin_switch();
    drop(waiting);
    harness.machine.release(harness.now, id, None);
    assert!(!harness.machine.can_switch() && harness.machine.has_outbound(harness.now));
    let messages = harness.drain_outbound();
    assert_matches!(&messages[..], [(_, ClientMessage::Cancel(cancel))] if cancel.acquire == acquire_seq,
        "{messages:?}");
    // The grant was already in flight. Like any release, its release goes to the next proxy.
    harness.receive(acquire_seq, granted(acquire_seq, "rl1_a", 9_000));
    assert!(harness.machine.can_switch());
    harness.machine.on_disconnect();
    harness.connect();
    assert_eq!(harness.machine.next_unary_release(), Some((id, LockId::new("rl1_a"))));
}

#[test]
fn release_during_switch_goes_to_next_proxy() {
    let mut harness = Harness::connected(true);
    let (kept, _, _state) = harness.acquire_granted();
    let (id, _, _held) = harness.acquire_granted();
    harness.receive(1, ProxyMessage::Draining(proto::SessionDraining {}));
    harness.machine.begin_switch();
    assert!(harness.machine.can_switch(), "no request is in flight");
    harness.machine.release(harness.now, id, None);
    assert!(
        harness.drain_outbound().is_empty() && harness.machine.next_unary_release().is_none(),
        "the release must wait for the next session"
    );
    harness.machine.on_disconnect();
    harness.connect();
    assert_eq!(harness.machine.next_unary_release().map(|(id, _)| id), Some(id));
    assert_eq!(harness.expect_adopt().1.attempt, 1);
    harness.machine.release(harness.now, kept, None);
}

#[test]
fn switch_does_not_wait_for_unresponsive_proxy() {
    let mut harness = Harness::connected(true);
    let (_, waiting) = harness.acquire(harness.options(Duration::ZERO));
    let (seq, _) = harness.expect_acquire();
    harness.machine.begin_switch();
    assert!(harness.machine.can_switch(), "the proxy is not draining");
    harness.receive(seq, ProxyMessage::Draining(proto::SessionDraining {}));
    assert!(!harness.machine.can_switch());
    harness.advance_time(RETRY_TIMEOUT / 2);
    assert!(harness.machine.can_switch(), "the response is overdue");
    drop(waiting);
}

#[test]
fn shutdown_notifies_callers_and_sends_only_requested_releases() {
    let mut harness = Harness::connected(true);
    let (_, _, held) = harness.acquire_granted();
    let (given_back, lease, _) = harness.acquire_granted();
    let (_, mut waiting) = harness.acquire(harness.options(ms(60_000)));
    harness.machine.release(harness.now, given_back, None);
    harness.machine.close(harness.now);
    assert_matches!(waiting.try_recv().unwrap(), Err(AcquireError::Closed));
    assert!(held.is_lost(harness.now) && !harness.machine.is_settled());
    let messages = harness.drain_outbound();
    assert_eq!(
        messages.iter().map(|(_, message)| message.clone()).collect::<Vec<_>>(),
        [ClientMessage::Release(proto::SessionRelease { lease, ..Default::default() })]
    );
    harness.receive(messages[0].0, freed(lease));
    assert!(harness.machine.is_settled() && !harness.machine.is_idle());
    let (_, mut late) = harness.acquire(harness.options(Duration::ZERO));
    assert_matches!(late.try_recv().unwrap(), Err(AcquireError::Closed));
}

#[derive(Clone, Debug)]
enum TestStep {
    Acquire {
        wait: u64,
        max_hold: Option<u64>,
    },
    Release(usize),
    Break,
    Connect,
    Send,
    /// Delivers a response that refers to one of the messages sent so far.
    Receive {
        which: usize,
        what: u8,
        since: u64,
        validity: u64,
    },
    Advance(u64),
}

fn steps() -> impl Strategy<Value = Vec<TestStep>> {
    let step = prop_oneof![
        3 => (0_u64..30_000, prop::option::weighted(0.2, 10_u64..20_000)).prop_map(|(wait, max_hold)| TestStep::Acquire { wait, max_hold }),
        2 => any::<usize>().prop_map(TestStep::Release),
        1 => Just(TestStep::Break),
        2 => Just(TestStep::Connect),
        6 => Just(TestStep::Send),
        12 => (any::<usize>(), 0_u8..12, 0_u64..100, 0_u64..10_000)
            .prop_map(|(which, what, since, validity)| TestStep::Receive { which, what, since, validity }),
        5 => (0_u64..2_000).prop_map(TestStep::Advance),
    ];
    proptest::collection::vec(step, 1..200)
}

/// Latest expiry that a proxy has reported for each entry ID.
#[derive(Default)]
struct ReportedExpiries(BTreeMap<u64, Instant>);

proptest! {
    /// For any sequence of responses: no lease outlasts its reported expiry, a lease past its
    /// deadline is marked lost, no timer stays overdue, and finished entries leave no state behind.
    #[test]
    #[ignore = "slow"]
    fn no_lease_outlasts_its_reported_expiry(steps in steps(), has_others: bool) {
        let mut harness = Harness::connected(has_others);
        let mut expiries = ReportedExpiries::default();
        let (mut pending, mut held, mut gone) = (Vec::new(), Vec::<(u64, Arc<LeaseState>)>::new(), BTreeSet::new());
        // (sequence number, send time, entry ID)
        let mut sent: Vec<(u64, Instant, u64)> = Vec::new();
        for step in steps {
            match step {
                TestStep::Acquire { wait, max_hold } => {
                    let name = format!("{}", harness.next_id);
                    pending.push(harness.acquire(AcquireOptions { lock: LockOptions { name, max_hold: max_hold.map(ms), ..lock_options() }, ..harness.options(ms(wait)) }));
                }
                TestStep::Release(which) if harness.next_id > 1 => {
                    let id = 1 + which as u64 % (harness.next_id - 1);
                    harness.machine.release(harness.now, id, None);
                    gone.insert(id);
                }
                TestStep::Release(_) => {}
                TestStep::Break => {
                    harness.machine.on_disconnect();
                    sent.clear();
                }
                TestStep::Connect => {
                    harness.machine.on_disconnect();
                    sent.clear();
                    harness.connect();
                }
                TestStep::Send => {
                    let now = harness.now;
                    for (seq, _) in harness.drain_outbound() {
                        let entry_id = harness.machine.entry_by_seq.get(&seq).copied().unwrap_or_default();
                        sent.push((seq, now, entry_id));
                    }
                }
                TestStep::Receive { which, what, since, validity } => {
                    let Some((seq, at, id)) = sent.get(which % sent.len().max(1)).copied() else { continue };
                    let message = match what {
                        0..5 => granted(seq, &format!("rl1_{which}"), validity),
                        5..8 => renewed(seq, validity),
                        8 => lost(seq, validity, SessionLossReason::NotHeld),
                        9 => lost(seq, validity, SessionLossReason::NoQuorum),
                        10 => failed(seq, UNAVAILABLE),
                        _ => freed(seq),
                    };
                    if what < 8 {
                        let end = at + ms(since + validity);
                        let expiry = expiries.0.entry(id).or_insert(end);
                        *expiry = end.max(*expiry);
                    }
                    let (acked_seq, since_ack) = (seq, proto_duration(ms(since)));
                    let _ = harness.machine.on_message(harness.now, SessionResponse { acked_seq, since_ack, message: Some(message) });
                }
                TestStep::Advance(duration) => harness.advance_time(ms(duration)),
            }
            pending.retain_mut(|(id, reply_rx)| match reply_rx.try_recv() {
                Ok(Ok(state)) => {
                    held.push((*id, state));
                    false
                }
                Ok(Err(_)) | Err(oneshot::error::TryRecvError::Closed) => false,
                Err(oneshot::error::TryRecvError::Empty) => true,
            });
            harness.machine.on_timer(harness.now);
            prop_assert!(harness.machine.next_timer().is_none_or(|next| next > harness.now), "an expired timer was not cleared");
            for (id, state) in &held {
                prop_assert_eq!(state.name(), id.to_string());
                prop_assert!(state.valid_until() <= expiries.0[id]);
                prop_assert!(gone.contains(id) || state.is_marked_lost() || state.lost_at() > harness.now);
            }
        }
        // Releasing everything must clear all state, whether or not a proxy is connected.
        for id in 1..harness.next_id {
            harness.machine.release(harness.now, id, None);
        }
        harness.advance_time(RETRY_TIMEOUT);
        // A release is retried until just after the expiry of its lease.
        let last_expiry = expiries.0.values().max().copied().unwrap_or(harness.now);
        harness.advance_time((last_expiry + RETRY_TIMEOUT / 10).saturating_duration_since(harness.now));
        prop_assert!(harness.machine.is_idle(), "{:?}", harness.machine);
        prop_assert!(harness.machine.timers.is_empty() && harness.machine.entry_by_seq.is_empty());
        prop_assert!(harness.machine.ttls.is_empty() && harness.machine.overdue.is_empty());
        prop_assert_eq!(harness.permits.available_permits(), 10_000);
    }
}
