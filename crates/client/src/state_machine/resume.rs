//! Resumes a session on a new connection to the same proxy, so that its leases keep their lock IDs.
//!
//! See `docs/design/protocol/sessions.md`, "Resuming a session".

use std::collections::BTreeMap;

use redlock_proto::SessionGranted;
use tokio::time::Instant;

use crate::outcome::LockId;
use crate::send_times::MessageSendTimes;

use super::{
    EntryId, LockPhase, LockStateMachine, QueuedMessage, SessionState, expects_renewal, midpoint,
};

/// The number of sequence numbers that the current stream can use while a new one is opening.
///
/// A proxy resumes a session only if the opening message has a higher number than all of them.
const SEQ_RESERVE: u64 = 1 << 24;

/// The contents of the message that opens a session.
#[derive(Debug)]
pub(crate) struct OpenRequest {
    pub(crate) seq: u64,
    /// The ID of the session to resume, or an empty string for a new session.
    pub(crate) session_id: String,
}

/// A session whose stream has ended, and which its proxy may still have.
#[derive(Debug)]
pub(super) struct PreviousSession {
    pub(super) state: SessionState,
    pub(super) entry_by_seq: BTreeMap<u64, EntryId>,
}

/// The error for a resumed session with a lease that this client does not hold, such as a grant that
/// never arrived. The session would renew it forever, so it must be abandoned.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnknownLease;

impl LockStateMachine {
    /// Returns the request that opens the client's first session.
    pub(crate) fn first_open_request(&mut self) -> OpenRequest {
        OpenRequest { seq: self.next_seq(), session_id: String::new() }
    }

    /// Returns the request that opens the next session. Call `end_open` when that attempt ends.
    pub(crate) fn open_request(&self) -> OpenRequest {
        let previous = self.previous.as_ref().map(|previous| &previous.state);
        let session_id = match self.session.as_ref().or(previous) {
            Some(session) if !session.is_draining => session.id.clone(),
            _ => String::new(),
        };
        OpenRequest { seq: self.seq + SEQ_RESERVE, session_id }
    }

    /// Continues the sequence numbers after `seq`, the number of an opening message.
    ///
    /// If the attempt has timed out, the next message on the current stream thereby prevents it from
    /// taking over the session later.
    pub(crate) fn end_open(&mut self, seq: u64) {
        self.seq = self.seq.max(seq);
    }

    /// Prevents the session whose stream has ended from being resumed.
    pub(crate) fn forget_previous_session(&mut self) {
        self.previous = None;
    }

    /// Starts using a session that the proxy has resumed with `leases`. All other leases are moved
    /// to it, as to a new session.
    pub(crate) fn on_resumed(
        &mut self,
        now: Instant,
        send_times: MessageSendTimes,
        leases: &[SessionGranted],
    ) -> Result<(), UnknownLease> {
        let previous = self.previous.take().ok_or(UnknownLease)?;
        let holder_of = |listed: &SessionGranted| {
            let id = previous.entry_by_seq.get(&listed.lease)?;
            self.entries.get(id)?.state.is_some().then_some(*id)
        };
        let ids: Vec<EntryId> =
            leases.iter().map(holder_of).collect::<Option<_>>().ok_or(UnknownLease)?;

        // Until a lease is renewed, its events acknowledge a message of the old stream.
        let send_times = previous.state.send_times.followed_by(send_times);
        self.session = Some(SessionState::new(now, previous.state.id, send_times));

        for (id, listed) in ids.iter().zip(leases) {
            self.resume_lease(now, *id, listed);
        }
        if let Some(id) = self.most_urgent_renewal(now, &ids) {
            self.enqueue(QueuedMessage::Probe(id));
        }
        self.queue_interrupted_work();
        Ok(())
    }

    fn resume_lease(&mut self, now: Instant, id: EntryId, listed: &SessionGranted) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let Some(state) = &entry.state else { return };

        // The adoption succeeded, but its response was lost.
        if entry.adopt_attempts > 0 {
            state.set_lock_id(LockId::new(&listed.lock_id));
            entry.adopt_attempts = 0;
        }

        let overdue_at = expects_renewal(now, state).then(|| midpoint(now, state.lost_at()));
        entry.phase = LockPhase::Held { lease: listed.lease, overdue_at };
        self.entry_by_seq.insert(listed.lease, id);

        // Either message may have been lost with the old stream.
        if entry.release.is_some() {
            self.enqueue(QueuedMessage::Release(id));
        } else if entry.has_long_first_ttl() {
            self.enqueue(QueuedMessage::ReduceTtl(id));
        }
        self.update_timer(id);
    }

    /// Returns the entry among `ids` whose lease is lost first unless it is renewed.
    fn most_urgent_renewal(&self, now: Instant, ids: &[EntryId]) -> Option<EntryId> {
        let deadlines = ids.iter().filter_map(|id| {
            let state = self.entries.get(id)?.unreleased_lease()?;
            expects_renewal(now, state).then(|| (state.lost_at(), *id))
        });
        deadlines.min().map(|(_, id)| id)
    }

    /// Continues the failover if `seq` is the [probe](QueuedMessage::Probe), which has found no
    /// quorum.
    pub(super) fn on_probe_failed(&mut self, seq: u64, message: &str) {
        let Some(session) = &mut self.session else { return };
        let Some((_, id)) = session.probe.take_if(|(probe, _)| *probe == seq) else { return };
        let Some(state) = self.entries.get(&id).and_then(|entry| entry.unreleased_lease()) else {
            return;
        };

        state.mark_at_risk(message.to_owned());
        self.request_failover(id);
    }
}
