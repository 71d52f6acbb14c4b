//! Tracks whether this proxy runs a node's recovery.
//!
//! See `docs/design/protocol/recovery.md`, "Recovery with several proxies".

use std::sync::Arc;
use std::time::Duration;

use crate::membership::MembershipRecordChange;
use crate::nodes::membership_record::{MembershipRecord, RecordedRecovery, RecoveryReason};

/// This proxy's part in the recoveries of one node.
#[derive(Clone, Debug, Default)]
pub(in crate::membership) struct RecoveryState {
    running: RunningRecovery,
    /// The last membership record that this proxy wrote for the node's recovery.
    ///
    /// Such a write starts, takes over or continues the recovery.
    last_written: Option<Arc<str>>,
    /// The ID of the recovery during which an operator ran `nodes confirm-stopped`.
    ///
    /// That command confirms that the node's old server is stopped.
    confirmed_id: Option<Arc<str>>,
    ended: Option<EndedQuarantine>,
}

/// A quarantine that an operator has ended with `nodes end-quarantine`.
#[derive(Clone, Debug)]
pub(super) struct EndedQuarantine {
    pub(super) recovery_id: Arc<str>,
    /// The time from which the command starts no resumption.
    pub(super) deadline: Duration,
    /// The end of the quarantine without the command, in Unix milliseconds on the node's clock.
    pub(super) regular_end_ms: u64,
}

/// The state that lasts until the node's record shows no recovery.
#[derive(Clone, Debug, Default)]
struct RunningRecovery {
    /// The ID of the node's current recovery, if this proxy runs that recovery.
    ///
    /// Set once the proxy has read its own membership record update back from the node.
    owned_id: Option<Arc<str>>,
    /// The number of locks read so far from healthy nodes for this node's recovery.
    locks_read: u64,
    /// True if the node was found empty. Its record no longer shows that after an eviction.
    was_empty: bool,
}

/// Returns the recovery ID and the last heartbeat in the text of a membership record.
fn parse_heartbeat(text: &str) -> Option<(Arc<str>, u64)> {
    let recovery = MembershipRecord::parse(text)?.recovery?;
    Some((recovery.recovery_id, recovery.seen_ms))
}

impl RecoveryState {
    /// Notes that this proxy has sent `change`. Returns whether it changes the recovery ID.
    pub(in crate::membership) fn on_write(&mut self, change: &MembershipRecordChange) -> bool {
        let old = parse_heartbeat(&change.expected);
        let new = parse_heartbeat(&change.new);
        // An update that only adds incarnation IDs does not make this proxy the owner.
        if new == old {
            return false;
        }

        self.last_written = Some(change.new.clone());
        new.map(|(id, _)| id) != old.map(|(id, _)| id)
    }

    /// Decides whether this proxy runs `recovery`, which is part of the record `text`.
    pub(in crate::membership) fn on_read(&mut self, recovery: &RecordedRecovery, text: &str) {
        self.running.was_empty |= recovery.reason == RecoveryReason::Missing;

        let is_own_write = self.last_written.as_deref() == Some(text);
        if is_own_write || (self.is_owned(recovery) && !self.is_taken_over(recovery)) {
            self.running.owned_id = Some(recovery.recovery_id.clone());
        } else {
            self.disown();
        }
    }

    /// Returns whether another proxy has written a later heartbeat than this one.
    fn is_taken_over(&self, recovery: &RecordedRecovery) -> bool {
        let own = self.last_written.as_deref().and_then(parse_heartbeat);
        own.is_none_or(|(_, seen_ms)| seen_ms < recovery.seen_ms)
    }

    pub(super) fn on_progress(&mut self, locks_read: u64) {
        self.running.locks_read = locks_read;
    }

    pub(in crate::membership) fn on_finished(&mut self) {
        self.running = RunningRecovery::default();
    }

    pub(in crate::membership) fn disown(&mut self) {
        self.running.owned_id = None;
    }

    pub(in crate::membership) fn confirm_old_server_stopped(
        &mut self,
        recovery_id: Option<Arc<str>>,
    ) {
        self.confirmed_id = recovery_id;
    }

    pub(super) fn end_quarantine(&mut self, ended: Option<EndedQuarantine>) {
        self.ended = ended;
    }

    pub(super) fn was_empty(&self) -> bool {
        self.running.was_empty
    }

    pub(super) fn ended(&self) -> Option<&EndedQuarantine> {
        self.ended.as_ref()
    }

    pub(in crate::membership) fn is_owned(&self, recovery: &RecordedRecovery) -> bool {
        self.running.owned_id.as_ref() == Some(&recovery.recovery_id)
    }

    pub(in crate::membership) fn confirmed_id(&self) -> Option<&Arc<str>> {
        self.confirmed_id.as_ref()
    }

    pub(in crate::membership) fn locks_read(&self) -> u64 {
        self.running.locks_read
    }
}
