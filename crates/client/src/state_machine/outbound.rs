//! Builds the messages to send to the proxy and decides their order.

use std::time::Duration;

use redlock_proto::session_request::Message as ClientMessage;
use redlock_proto::{self as proto, SessionRequest, proto_duration};
use tokio::time::Instant;

use crate::TRIAL_WAIT;
use crate::command::AcquireOptions;

use super::{LockEntry, LockPhase, LockStateMachine, QueuedMessage, midpoint};

/// Longest wait per acquire request. Longer waits are split into several requests.
///
/// A load balancer may close a stream that has been silent for 15 s.
const WAIT_SLICE: Duration = Duration::from_secs(10);

/// Smallest value that a proxy accepts for `max_hold`, the limit on how long a lease is held.
const MIN_MAX_HOLD: Duration = Duration::from_millis(10);

/// Maximum number of unanswered requests to move leases to a new session.
///
/// A proxy allows 8,192 requests in flight per session, and the rest is left for acquires.
pub(super) const MAX_ADOPTING: usize = 4_096;

/// Number of keep-alive messages that an idle client sends per lease TTL.
///
/// The shortest TTL among the client's leases is used. The proxy's API requires 6, so 8 leaves a
/// margin.
const KEEP_ALIVES_PER_TTL: u32 = 8;

impl LockStateMachine {
    pub(super) fn enqueue(&mut self, queued: QueuedMessage) {
        if self.session.is_none() {
            return;
        }

        match queued {
            QueuedMessage::Adopt(id) => self.adopt_queue.push_back(id),
            queued => self.outbox.push_back(queued),
        }
    }

    /// Returns whether the client can now send a request to move a lease to the current session.
    ///
    /// A lease must be queued for the move, and fewer than `MAX_ADOPTING` such requests may be in
    /// flight.
    fn may_adopt(&self) -> bool {
        !self.adopt_queue.is_empty() && self.adopting.len() < MAX_ADOPTING
    }

    /// Removes and returns the next message to send to the proxy.
    ///
    /// Requests to move a lease to this session go first, because those leases are not being
    /// renewed. While the client is switching to a new session, only cancellations and releases of
    /// unwanted leases are returned.
    fn dequeue(&mut self) -> Option<QueuedMessage> {
        if self.is_switching_session() {
            let at = self.outbox.iter().position(QueuedMessage::is_cleanup)?;
            return self.outbox.remove(at);
        }

        if self.may_adopt() {
            return self.adopt_queue.pop_front().map(QueuedMessage::Adopt);
        }
        self.outbox.pop_front()
    }

    pub(super) fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    pub(super) fn is_switching_session(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.awaited_before_switch.is_some())
    }

    pub(super) fn keep_alive_due(&self) -> Option<Instant> {
        let (ttl, _) = self.ttls.first_key_value()?;
        // Keep-alives continue during a session switch, or the old proxy would stop renewing.
        let session = self.session.as_ref()?;
        Some(session.last_sent + *ttl / KEEP_ALIVES_PER_TTL)
    }

    pub(crate) fn has_outbound(&self, now: Instant) -> bool {
        let has_queued = if self.is_switching_session() {
            self.outbox.iter().any(QueuedMessage::is_cleanup)
        } else {
            !self.outbox.is_empty() || self.may_adopt()
        };
        has_queued || self.keep_alive_due().is_some_and(|due| due <= now)
    }

    /// Returns the next message to send, if any, and records `now` as its send time. The caller
    /// must send it immediately.
    pub(crate) fn next_message(&mut self, now: Instant) -> Option<SessionRequest> {
        self.session.as_ref()?;
        while let Some(queued) = self.dequeue() {
            let seq = self.seq + 1;
            if let Some(message) = self.build_message(queued, seq, now) {
                return Some(self.record_send(message, now));
            }
        }

        if now < self.keep_alive_due()? {
            return None;
        }
        Some(self.record_send(ClientMessage::KeepAlive(proto::SessionKeepAlive {}), now))
    }

    /// Returns the `SessionClose` message that ends the session gracefully.
    pub(crate) fn close_message(&mut self, now: Instant) -> SessionRequest {
        self.record_send(ClientMessage::Close(proto::SessionClose {}), now)
    }

    pub(super) fn record_send(&mut self, message: ClientMessage, now: Instant) -> SessionRequest {
        let seq = self.next_seq();
        if let Some(session) = &mut self.session {
            session.send_times.on_send(seq, now);
            session.last_sent = now;
        }
        SessionRequest { seq, message: Some(message) }
    }

    pub(super) fn build_message(
        &mut self,
        queued: QueuedMessage,
        seq: u64,
        now: Instant,
    ) -> Option<ClientMessage> {
        match queued {
            QueuedMessage::Acquire(id) => self.acquire_message(id, seq, now),
            QueuedMessage::Adopt(id) => self.adopt_message(id, seq, now),
            QueuedMessage::Release(id) => self.release_message(id, seq, now),
            QueuedMessage::Cancel(acquire) => {
                if !self.entry_by_seq.contains_key(&acquire) {
                    return None;
                }
                Some(ClientMessage::Cancel(proto::SessionCancel { acquire }))
            }
            QueuedMessage::Downgrade(id) => self.downgrade_message(id, seq),
            QueuedMessage::ReduceTtl(id) => self.renew_message(id),
            QueuedMessage::Probe(id) => {
                let message = self.renew_message(id)?;
                self.session.as_mut()?.probe = Some((seq, id));
                Some(message)
            }
            QueuedMessage::ReleaseOrphan(lease) => {
                Some(ClientMessage::Release(proto::SessionRelease { lease, ..Default::default() }))
            }
        }
    }

    fn downgrade_message(&mut self, id: u64, seq: u64) -> Option<ClientMessage> {
        let entry = self.entries.get_mut(&id)?;
        let LockPhase::Held { lease, .. } = entry.phase else { return None };

        entry.downgrade.as_mut()?.seq = Some(seq);
        Some(ClientMessage::Renew(proto::SessionRenew { lease, ttl: None, downgrade: true }))
    }

    fn renew_message(&self, id: u64) -> Option<ClientMessage> {
        let entry = self.entries.get(&id)?;
        let LockPhase::Held { lease, .. } = entry.phase else { return None };

        let ttl = Some(proto_duration(entry.options.lock.ttl));
        Some(ClientMessage::Renew(proto::SessionRenew { lease, ttl, downgrade: false }))
    }

    fn acquire_message(&mut self, id: u64, seq: u64, now: Instant) -> Option<ClientMessage> {
        let session = self.session.as_ref()?;
        if session.is_draining {
            return None;
        }
        let entry = self.entries.get_mut(&id)?;
        let LockPhase::AcquireQueued { retry_at: None } = entry.phase else { return None };

        let waited = entry.progress.first_sent.map(|first_sent| now - first_sent);
        let is_trial = !entry.progress.was_contended
            && waited.is_none_or(|waited| waited < self.settings.retry_timeout);
        let slice = if is_trial { TRIAL_WAIT } else { WAIT_SLICE };
        let left = match entry.options.wait_deadline {
            Some(deadline) => deadline.saturating_duration_since(now),
            None => Duration::MAX,
        };

        let abandon = entry.release.is_some();
        let wait = if abandon {
            Duration::ZERO
        } else {
            entry.progress.take_over.start_attempt(left.min(slice))
        };
        let further_wait = if left > wait && !abandon {
            Some((left - wait).min(proto::UNLIMITED_WAIT))
        } else {
            None
        };
        let request = acquire_request(entry, WaitTimes { waited, wait, further_wait }, abandon);
        let max_hold = entry.options.lock.max_hold.map(proto_duration);

        entry.progress.is_abandoning = abandon;
        entry.progress.first_sent.get_or_insert(now);
        // The margin allows for a proxy whose clock runs faster.
        entry.progress.continues_at = further_wait.map(|_| now + wait - wait / 10);

        entry.phase = LockPhase::Acquiring {
            seq,
            sent: now,
            overdue_at: Some(now + wait + self.settings.response_timeout()),
        };
        self.entry_by_seq.insert(seq, id);
        self.update_timer(id);
        Some(ClientMessage::Acquire(proto::SessionAcquire { request: Some(request), max_hold }))
    }

    fn adopt_message(&mut self, id: u64, seq: u64, now: Instant) -> Option<ClientMessage> {
        let entry = self.entries.get_mut(&id)?;
        let LockPhase::Detached { retry_at: None } = entry.phase else { return None };
        let state = entry.state.as_ref()?;
        if state.is_lost(now) && entry.release.is_none() {
            return None;
        }

        entry.adopt_attempts += 1;
        let overdue_at = match entry.release {
            Some(_) => now + self.settings.response_timeout(),
            None => midpoint(now, state.lost_at()),
        };
        entry.phase = LockPhase::Adopting { seq, sent: now, overdue_at: Some(overdue_at) };

        let left = state
            .max_hold_deadline()
            .map(|ends| ends.saturating_duration_since(now).max(MIN_MAX_HOLD));
        let adopt = proto::SessionAdopt {
            lock_id: state.lock_id().as_str().to_owned(),
            ttl: Some(proto_duration(entry.options.lock.ttl)),
            attempt: entry.adopt_attempts,
            max_hold: left.map(proto_duration),
        };

        self.entry_by_seq.insert(seq, id);
        self.adopting.insert(seq);
        self.update_timer(id);
        Some(ClientMessage::Adopt(adopt))
    }

    fn release_message(&mut self, id: u64, seq: u64, now: Instant) -> Option<ClientMessage> {
        let entry = self.entries.get_mut(&id)?;
        let LockPhase::Held { lease, .. } = entry.phase else { return None };

        entry.phase = LockPhase::Releasing {
            lease,
            seq,
            overdue_at: Some(now + self.settings.response_timeout()),
        };

        self.entry_by_seq.insert(seq, id);
        self.update_timer(id);
        Some(ClientMessage::Release(proto::SessionRelease {
            lease,
            keep_for: self.keep_for(now, id),
        }))
    }
}

/// The parts of a caller's wait before, during and after one acquire request.
struct WaitTimes {
    /// `None` for the first request.
    waited: Option<Duration>,
    wait: Duration,
    /// `None` if this request covers the rest of the wait.
    further_wait: Option<Duration>,
}

/// Builds the request for the current attempt of `entry`.
fn acquire_request(entry: &LockEntry, times: WaitTimes, abandon: bool) -> proto::AcquireRequest {
    let options = &entry.options;
    let lock = &options.lock;

    let hold_for = if entry.progress.uses_long_hold { lock.min_hold } else { None };
    let ttl = if hold_for.is_some() { lock.ttl } else { options.first_ttl };
    let mode = if hold_for.is_some() { proto::LockMode::Hold } else { mode(options) };

    let token = if lock.best_effort_token {
        proto::TokenRequirement::BestEffort
    } else {
        proto::TokenRequirement::Required
    };
    let deadlock = if lock.while_holding.is_empty() {
        proto::DeadlockPolicy::Unspecified
    } else {
        proto::DeadlockPolicy::Refuse
    };

    // A lease with less validity than the notice period would be lost on arrival.
    let min_validity = (options.notice + Duration::from_millis(1)).min(lock.ttl);

    proto::AcquireRequest {
        name: lock.name.clone(),
        ttl: Some(proto_duration(ttl)),
        wait: Some(proto_duration(times.wait)),
        owner: options.owner.clone(),
        mode: mode.into(),
        token: token.into(),
        request_id: entry.request_id.to_vec().into(),
        attempt: entry.attempt,
        min_validity: Some(proto_duration(min_validity)),
        slots: lock.slots,
        reason: lock.reason.clone(),
        take_over: entry.progress.take_over.revokes() && !abandon,
        deadlock: deadlock.into(),
        while_holding: lock.while_holding.clone(),
        more_names: lock.more_names.clone(),
        subtree: lock.is_subtree,
        hold_for: hold_for.map(proto_duration),
        waited: times.waited.map(proto_duration),
        further_wait: times.further_wait.map(proto_duration),
        abandon,
    }
}

/// Returns the lock mode to send in an acquire request.
fn mode(options: &AcquireOptions) -> proto::LockMode {
    let needs_all = options.lock.min_hold.is_some()
        || options.lock.is_subtree
        || !options.lock.more_names.is_empty();
    match (options.lock.is_shared, needs_all) {
        (true, _) => proto::LockMode::Shared,
        (false, true) => proto::LockMode::All,
        (false, false) => proto::LockMode::Exclusive,
    }
}
