//! Releases leases and withdraws cancelled acquires, with retries that outlast their callers.

use std::time::Duration;

use redlock_proto::{ReleaseOutcome, proto_duration};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::outcome::{LockId, ReleaseError, Released};

use super::timers::NO_RESPONSE;
use super::{DEFAULT_RETRY_DELAY, EntryId, LockPhase, LockStateMachine, QueuedMessage};

/// The number of failed release attempts between two failovers, once every proxy has failed.
///
/// A failover moves every held lease, so one release must not cause them continually.
const ATTEMPTS_PER_FAILOVER: u32 = 8;

/// Progress of a release or cancellation that the caller has requested.
#[derive(Debug)]
pub(super) struct PendingRelease {
    /// The time until which callers and a shutdown wait for the release. `None` once it has passed.
    pub(super) reply_deadline: Option<Instant>,
    /// The time at which the lock becomes free by itself, which ends the retries.
    pub(super) retry_deadline: Instant,
    /// Whether the lease was still valid when the release was requested.
    pub(super) was_valid: bool,
    /// Instant at which the lease was due to expire when the caller requested its release.
    lease_expiry: Instant,
    /// Whether an earlier release attempt had an unknown outcome, and so might already have deleted
    /// the lease.
    pub(super) is_in_doubt: bool,
    failures: u32,
    pub(super) replies: Vec<oneshot::Sender<Result<Released, ReleaseError>>>,
}

impl PendingRelease {
    pub(super) fn next_deadline(&self) -> Instant {
        self.reply_deadline.unwrap_or(self.retry_deadline)
    }
}

/// A failed attempt to release a lease.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReleaseFailure {
    /// The request was never sent, or a limit rejected it.
    NoEffect,
    /// The request may have released the lease.
    InDoubt,
    /// The proxy rejected the request as invalid, with this message. A retry cannot succeed.
    Invalid(String),
}

impl LockStateMachine {
    /// Releases the lease of entry `id`, or cancels its acquire if that is still pending.
    pub(crate) fn release(
        &mut self,
        now: Instant,
        id: EntryId,
        reply: Option<oneshot::Sender<Result<Released, ReleaseError>>>,
    ) {
        let Some(entry) = self.entries.get_mut(&id) else {
            if let Some(reply) = reply {
                let _ = reply.send(Ok(Released::NotHeld));
            }
            return;
        };

        entry.caller = None;
        let is_first = entry.release.is_none();
        if is_first {
            entry.last_error = None;
        }

        // A renewal whose response was lost may have extended the lease, so retry a little longer.
        let timeout = self.settings.retry_timeout;
        let retry_deadline =
            entry.stored_until().map_or(now + timeout, |end| end.max(now) + timeout / 10);

        let was_valid = entry.state.as_ref().is_some_and(|state| !state.is_lost(now));
        let lease_expiry = entry.state.as_ref().map_or(now, |state| state.valid_until());
        let release = entry.release.get_or_insert_with(|| PendingRelease {
            reply_deadline: None,
            retry_deadline,
            failures: 0,
            was_valid,
            lease_expiry,
            is_in_doubt: false,
            replies: Vec::new(),
        });

        if is_first || reply.is_some() {
            release.reply_deadline.get_or_insert(release.retry_deadline.min(now + timeout));
        }
        if let Some(reply) = reply {
            release.replies.push(reply);
        }

        if is_first {
            self.start_release(now, id);
        }
        self.update_timer(id);
    }

    /// Returns how much longer entry `id` must stay unavailable after its release, or `None` if it
    /// can be freed immediately.
    pub(crate) fn keep_for(&self, now: Instant, id: EntryId) -> Option<prost_types::Duration> {
        let min_hold_until = self.entries.get(&id)?.min_hold_until?;
        min_hold_until.checked_duration_since(now).map(proto_duration)
    }

    /// Cancels the minimum hold period (`at_most_every`) of entry `id`, so that a release frees the
    /// lock immediately.
    pub(crate) fn clear_min_hold(&mut self, id: EntryId) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.min_hold_until = None;
        }
    }

    fn start_release(&mut self, now: Instant, id: EntryId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        if let LockPhase::Acquiring { overdue_at, .. } | LockPhase::Adopting { overdue_at, .. } =
            &mut entry.phase
        {
            // Neither the rest of a wait nor a long validity may delay a failover now.
            let limit = now + self.settings.response_timeout();
            *overdue_at = Some(overdue_at.map_or(limit, |at| at.min(limit)));
        }

        match entry.phase {
            // An earlier attempt may hold the lock, so the next one abandons it.
            LockPhase::AcquireQueued { .. } if entry.progress.is_in_doubt => {}
            LockPhase::AcquireQueued { .. } => self.finish(id, Ok(Released::NotHeld)),
            LockPhase::Acquiring { seq, .. } => self.enqueue(QueuedMessage::Cancel(seq)),
            LockPhase::Held { .. } => self.enqueue(QueuedMessage::Release(id)),
            // An unconfirmed adoption may have changed the lock ID. Adopt again to learn it.
            LockPhase::Detached { .. } if entry.adopt_attempts > 0 => {
                entry.phase = LockPhase::Detached { retry_at: None };
                self.enqueue(QueuedMessage::Adopt(id));
            }
            LockPhase::Detached { .. } => self.queue_unary_release(id),
            LockPhase::Adopting { .. }
            | LockPhase::Releasing { .. }
            | LockPhase::UnaryReleaseQueued { .. }
            | LockPhase::UnaryReleasing => {}
        }
    }

    /// Queues entry `id` for release by a unary gRPC call instead of on the session stream.
    pub(super) fn queue_unary_release(&mut self, id: EntryId) {
        self.set_phase(id, LockPhase::UnaryReleaseQueued { retry_at: None });
        self.unary_release_queue.push_back(id);
    }

    /// Returns the next lease to release with a unary `Release` RPC, and marks that release as in
    /// flight.
    ///
    /// The result is the entry ID and the secret lock ID to send.
    pub(crate) fn next_unary_release(&mut self) -> Option<(u64, LockId)> {
        if self.is_switching_session() {
            return None;
        }

        while let Some(id) = self.unary_release_queue.pop_front() {
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            let LockPhase::UnaryReleaseQueued { retry_at: None } = entry.phase else { continue };
            let Some(state) = &entry.state else { continue };

            entry.phase = LockPhase::UnaryReleasing;
            let lock_id = state.lock_id();
            self.update_timer(id);
            return Some((id, lock_id));
        }
        None
    }

    pub(crate) fn on_unary_release_done(
        &mut self,
        now: Instant,
        id: EntryId,
        outcome: Result<ReleaseOutcome, ReleaseFailure>,
    ) {
        match outcome {
            Ok(outcome) => self.complete_release(now, id, outcome),
            Err(failure) => self.on_release_failed(now, id, failure, None),
        }
    }

    /// Schedules the next attempt, at the next proxy if there is one. The delay starts at the
    /// proxy's suggestion `after`, and doubles with each failure.
    pub(super) fn on_release_failed(
        &mut self,
        now: Instant,
        id: EntryId,
        failure: ReleaseFailure,
        after: Option<Duration>,
    ) {
        if let ReleaseFailure::Invalid(message) = failure {
            return self.finish(id, Err(ReleaseError(message)));
        }
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let Some(release) = &mut entry.release else { return };

        release.is_in_doubt |= failure == ReleaseFailure::InDoubt;
        let factor = 2_u32.saturating_pow(release.failures);
        release.failures = release.failures.saturating_add(1);

        // The first retry stays at this proxy, whose error may be brief.
        let first_round = 2..=self.settings.proxy_count.max(2);
        let needs_failover = first_round.contains(&(release.failures as usize))
            || release.failures.is_multiple_of(ATTEMPTS_PER_FAILOVER)
            || self.overdue.contains(&id);

        let delay = after.unwrap_or(DEFAULT_RETRY_DELAY).saturating_mul(factor);
        let retry_at = Some(now + self.retry_delay(Some(delay)));
        self.set_phase(id, LockPhase::UnaryReleaseQueued { retry_at });

        // A new connection to the same address does not help against a rate limit.
        let may_help = failure == ReleaseFailure::InDoubt || self.settings.has_other_proxies();
        if needs_failover && may_help {
            self.request_failover(id);
        }
    }

    /// Fails the callers of an overdue release, and ends its retries once the lock is free anyway.
    pub(super) fn on_release_timer(&mut self, now: Instant, id: EntryId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let Some(release) = &mut entry.release else { return };
        if now < release.next_deadline() {
            return;
        }

        let error = ReleaseError(entry.last_error.take().unwrap_or_else(|| NO_RESPONSE.to_owned()));
        if now < release.retry_deadline {
            release.reply_deadline = None;
            for reply in release.replies.drain(..) {
                let _ = reply.send(Err(error.clone()));
            }
            return;
        }

        // The release was never sent. Send it anyway, or the proxy would keep renewing.
        if let LockPhase::Held { lease, .. } = entry.phase {
            self.enqueue(QueuedMessage::ReleaseOrphan(lease));
        }
        self.finish(id, Err(error));
    }

    /// Records that a release of entry `id` has an unknown outcome: it might have taken effect on
    /// some or all nodes.
    pub(super) fn mark_release_in_doubt(&mut self, id: EntryId) {
        if let Some(release) = self.entries.get_mut(&id).and_then(|entry| entry.release.as_mut()) {
            release.is_in_doubt = true;
        }
    }

    /// Completes a release with the outcome from the proxy.
    ///
    /// A lease that expired while its release was in flight counts as freed, because it was valid
    /// for as long as its holder used it.
    pub(super) fn complete_release(&mut self, now: Instant, id: EntryId, outcome: ReleaseOutcome) {
        if let Some(entry) = self.entries.get(&id)
            && let Some(release) = &entry.release
            && release.lease_expiry <= now
        {
            self.mark_release_in_doubt(id);
        }
        self.finish(id, release_result(outcome));
    }
}

fn release_result(outcome: ReleaseOutcome) -> Result<Released, ReleaseError> {
    match outcome {
        ReleaseOutcome::Released => Ok(Released::Freed),
        ReleaseOutcome::NotHeld => Ok(Released::NotHeld),
        ReleaseOutcome::Unspecified => Err(ReleaseError(
            "the proxy's response to the release does not state whether the lock was released"
                .to_owned(),
        )),
    }
}
