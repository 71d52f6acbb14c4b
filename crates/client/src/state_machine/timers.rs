//! Handles the state machine's timers: retries, timeouts, lease expiry and overdue responses.
//!
//! An overdue response causes a failover: the client opens a new session, at the next address. It
//! does so with a single address too, because a load balancer may lead to another proxy.

use tokio::time::Instant;

use crate::outcome::AcquireError;

use super::{EntryId, LockPhase, LockStateMachine, QueuedMessage, midpoint};

/// The error message for a request that times out with no earlier error to report.
pub(super) const NO_RESPONSE: &str = "no proxy responded in time";

impl LockStateMachine {
    /// Returns the time at which `on_timer` must next be called.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(instant, _)| *instant)
    }

    /// Returns the time of the next timer or keep-alive, whichever is earlier.
    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        [self.next_timer(), self.keep_alive_due()].into_iter().flatten().min()
    }

    /// Handles the timers that are due.
    pub(crate) fn on_timer(&mut self, now: Instant) {
        while let Some(&(instant, id)) = self.timers.first()
            && instant <= now
        {
            self.timers.remove(&(instant, id));
            if let Some(entry) = self.entries.get_mut(&id) {
                entry.timer = None;
            }
            self.on_entry_timer(now, id);
        }
    }

    /// Marks the response for entry `id` as overdue. While any entry is marked, the background task
    /// tries to open a new session.
    pub(super) fn request_failover(&mut self, id: EntryId) {
        if self.session.is_some() && self.entries.contains_key(&id) {
            self.overdue.insert(id);
        }
    }

    fn on_entry_timer(&mut self, now: Instant, id: EntryId) {
        self.on_release_timer(now, id);

        let Some(entry) = self.entries.get_mut(&id) else { return };
        if entry.caller.is_some() && is_due(entry.reply_deadline(self.settings.retry_timeout), now)
        {
            let mut error = entry.last_error.take().unwrap_or_else(|| NO_RESPONSE.to_owned());
            if let (None, Some(open_error)) = (&self.session, &self.open_error) {
                error = format!("{error}; {open_error}");
            }
            if let Some(caller) = entry.caller.take() {
                let _ = caller.reply.send(Err(AcquireError::unavailable(error, None)));
            }
            return self.release(now, id, None);
        }

        // An expired lease can be released even if its holder is still running.
        if let Some(state) = entry.unreleased_lease()
            && state.is_lost(now)
            && entry.forced_release_at(state) <= now
        {
            return self.release(now, id, None);
        }

        self.on_phase_timer(now, id);
        self.update_timer(id);
    }

    fn on_phase_timer(&mut self, now: Instant, id: EntryId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let next_overdue_at = entry
            .state
            .as_ref()
            .map(|state| midpoint(now, state.lost_at()))
            .filter(|next_overdue_at| *next_overdue_at > now);

        match &mut entry.phase {
            LockPhase::AcquireQueued { retry_at } if is_due(*retry_at, now) => {
                *retry_at = None;
                self.enqueue(QueuedMessage::Acquire(id));
            }
            LockPhase::Detached { retry_at } if is_due(*retry_at, now) => {
                *retry_at = None;
                self.enqueue(QueuedMessage::Adopt(id));
            }
            LockPhase::UnaryReleaseQueued { retry_at } if is_due(*retry_at, now) => {
                *retry_at = None;
                self.unary_release_queue.push_back(id);
            }
            LockPhase::Held { overdue_at, .. } | LockPhase::Adopting { overdue_at, .. }
                if is_due(*overdue_at, now) =>
            {
                *overdue_at = next_overdue_at;
                self.request_failover(id);
            }
            LockPhase::Acquiring { overdue_at, .. } | LockPhase::Releasing { overdue_at, .. }
                if is_due(*overdue_at, now) =>
            {
                *overdue_at = Some(now + self.settings.response_timeout());
                self.request_failover(id);
            }
            _ => {}
        }
    }
}

fn is_due(deadline: Option<Instant>, now: Instant) -> bool {
    deadline.is_some_and(|deadline| deadline <= now)
}
