//! Calculates the validity of the lock that an attempt has won, and delivers or releases it.

use std::time::Duration;

use redlockd_engine::fencing::Token;
use redlockd_engine::lease::validity::{self, RequestTimeSpent, Validity};
use redlockd_engine::lease::{HoldMode, LockName};
use redlockd_engine::mutant;
use redlockd_engine::operations::semaphore::slot_of;
use redlockd_redis::metrics::AttemptOutcome;
use tokio::time::Instant;

use super::grant::GrantedLocks;
use super::request::{AcquireError, QueuePosition};
use super::vote_collector::VoteCollector;
use crate::coordinator::inspect::history::{LeaseEvent, LeaseObserver};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::operation_log;

impl VoteCollector {
    /// Returns the lease's remaining validity, or `None` if it is below the requested minimum.
    pub(super) fn validity(&self, now: Instant) -> Option<Validity> {
        // The host was suspended during the attempt, so the elapsed time is unknown.
        if self.coordinator.suspend_count() != self.suspend_count {
            return None;
        }

        let spent = RequestTimeSpent::between(self.requester.received, self.started, now);
        let left = validity::validity(self.ttl, spent, self.coordinator.settings.drift)?;
        (left.as_millis() >= self.requester.min_validity_ms).then_some(left)
    }
}

/// Lets a `Grant` deliver or release the lock that this attempt acquired.
///
/// The collector owns the lease until the client receives it.
impl GrantedLocks for VoteCollector {
    fn answer(&self) -> Option<(Validity, Duration)> {
        let now = self.coordinator.env.now();
        Some((self.validity(now)?, now - self.requester.received))
    }

    fn lock_id(&self, token: Option<Token>) -> LockId {
        let mut name = self.name.clone();
        if mutant!("slot-is-called-like-its-semaphore") {
            let semaphore = slot_of(self.name.as_str())
                .and_then(|(semaphore, _)| LockName::new(semaphore).ok());
            name = semaphore.unwrap_or(name);
        }

        LockId {
            name,
            mode: self.mode,
            value: self.value.clone(),
            token,
            granted_at: self.coordinator.env.wall_clock(),
            ttl: Some(self.ttl),
            keys: None,
        }
    }

    fn delivered(&self, token: Option<Token>, observer: Option<&dyn LeaseObserver>) {
        let id = self.lock_id(token);
        if let Some(observer) = observer {
            let now = self.coordinator.env.now();
            let event = LeaseEvent::Granted {
                ttl: self.ttl,
                owner: self.requester.owner.as_ref(),
                waited: now.saturating_duration_since(self.requester.received)
                    + self.requester.waited,
                handed_over: self.is_handover(),
            };
            self.coordinator.record_event(&id, event, now, observer);
        }

        self.lock().release_permits.clear();
        self.coordinator.on_granted(
            &id,
            (self.started, self.ttl),
            self.handovers,
            &self.requester.caller_info,
        );
        if id.mode == HoldMode::Shared && !self.requester.is_part {
            self.coordinator.young_readers.insert(&id, self.started, self.ttl);
        }
    }

    fn started(&self) -> Instant {
        self.started
    }

    fn contention_error(&self) -> AcquireError {
        let ends = self.started + self.ttl.as_duration();
        let retry_after = ends.saturating_duration_since(self.coordinator.env.now());
        AcquireError::Contended {
            owner: self.requester.owner.clone(),
            retry_after,
            settled: true,
            shared_holders: 0,
            position: QueuePosition::default(),
            name: None,
            by_copy: false,
        }
    }

    fn abandon(&self) {
        // A multi-key request drops its later keys whenever an earlier one is held.
        if !self.requester.is_part {
            self.coordinator.metrics.attempt(AttemptOutcome::Abandoned);
        }
        if operation_log::is_enabled() {
            let outcome = "undone: the grant was not delivered to its caller";
            operation_log::log_decision("acquire", self.name.as_str(), outcome);
        }
        if mutant!("grant-without-receiver-is-left") {
            return;
        }

        self.roll_back();
        self.coordinator.wait_queues.on_freed(&self.name);
    }
}
