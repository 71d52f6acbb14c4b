//! Reads a primary's replicas, and tracks until when one of them is known to have followed it.
//!
//! A server that a replica has followed stores its `run_id` as the *replica flag*, so that every
//! proxy knows that a missing replica may have been promoted. `old_primary.rs` has the rule that
//! uses this.

use std::collections::VecDeque;
use std::time::Duration;

/// The longest `lag` of a replica that still responds, in seconds. A replica reports every second.
const MAX_LAG_SECONDS: u64 = 2;

/// The number of unacknowledged offsets that a proxy remembers for one node.
const MAX_PENDING_OFFSETS: usize = 64;

/// One replica, as its primary's `INFO` lists it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedReplica {
    /// The replica's port. A backup tool, which cannot be promoted, reports 0.
    pub port: u16,
    /// Whether the replica has received its snapshot.
    pub is_online: bool,
    /// The replication offset that the replica has acknowledged. It is 0 while the snapshot loads.
    pub offset: u64,
    /// The seconds since the primary last received anything from the replica.
    pub lag_seconds: u64,
}

/// The fields of a primary's `INFO` that describe its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaState {
    /// The server's `connected_slaves`.
    pub connected: usize,
    /// The replicas whose lines have the fields that Redis writes.
    pub listed: Vec<ListedReplica>,
    /// The server's `master_repl_offset`, if it reports one.
    pub offset: Option<u64>,
    /// Whether the server has a replication backlog. Without one, the next replica changes the
    /// replication ID, which ends every proxy's connection.
    pub has_backlog: bool,
    /// Whether this process has ever been a replica.
    pub has_been_replica: bool,
}

impl ReplicaState {
    /// Returns whether the server has replicas whose progress it does not report as Redis does.
    pub fn is_unreadable(&self) -> bool {
        self.connected > 0 && (self.listed.is_empty() || self.offset.is_none())
    }

    /// Returns whether a replica that could be promoted is following the server.
    pub fn has_replica(&self) -> bool {
        self.progress().is_some()
    }

    /// Returns the server's offset, and the highest one of a replica that could be promoted.
    fn progress(&self) -> Option<(u64, u64)> {
        let responding = self.listed.iter().filter(|replica| {
            replica.is_online && replica.port != 0 && replica.lag_seconds <= MAX_LAG_SECONDS
        });
        self.offset.zip(responding.map(|replica| replica.offset).max())
    }
}

/// The meaning of the replica flag for the server that stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaFlag {
    /// The server stores no flag.
    Absent,
    /// A replica has followed this server, possibly before a restart.
    Own,
    /// The server is a promoted replica, and has copied the flag of its old primary.
    Inherited,
}

impl ReplicaFlag {
    /// Interprets the stored `text` for the process `run_id`. A missing flag is empty.
    pub fn of(text: &str, run_id: &str, state: &ReplicaState) -> Self {
        if text.is_empty() {
            Self::Absent
        } else if text != run_id && state.has_been_replica {
            Self::Inherited
        } else {
            Self::Own
        }
    }
}

/// An update of the replica flag. The server then returns the flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaFlagAction {
    /// Changes nothing.
    Read,
    /// Stores the flag.
    Set,
    /// Writes an existing flag again, so that the replicas have a new offset to acknowledge.
    Refresh,
    /// Deletes the flag of another process.
    Disown,
    /// Deletes the flag.
    Clear,
}

/// One connection's knowledge of the replicas of its server.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplicaWatch {
    /// Whether the node's votes need evidence that its group has not been replaced. Every batch
    /// reads this, so it is cached.
    pub needs_evidence: bool,
    state: ReplicaState,
    /// The flag with the time of its request, or `None` until it has been read.
    flag: Option<(ReplicaFlag, Duration)>,
    /// The primary's offsets that no replica has passed yet, each with the time of its request.
    ///
    /// The reported lag would not do, because a primary that has hung takes old acknowledgements
    /// for new ones.
    pending_offsets: VecDeque<(u64, Duration)>,
    /// The latest time at which a replica is known not to have been promoted.
    followed_at: Option<Duration>,
}

impl ReplicaWatch {
    /// Records the reply to a probe that was sent at `sent`. Returns whether the server has gained
    /// its first replica or lost its last one.
    pub(super) fn on_probe(&mut self, state: &ReplicaState, sent: Duration) -> bool {
        let has_changed = state.has_replica() != self.has_replica();
        self.state.clone_from(state);
        let Some((offset, acknowledged)) = state.progress() else {
            self.pending_offsets.clear();
            return has_changed;
        };

        // A replica that is loading its snapshot sends only signs of life.
        if acknowledged == 0 {
            self.pending_offsets.clear();
            self.followed_at = self.followed_at.max(Some(sent));
        }
        while let Some((_, at)) = self.pending_offsets.pop_front_if(|it| it.0 < acknowledged) {
            self.followed_at = self.followed_at.max(Some(at));
        }
        if self.pending_offsets.len() < MAX_PENDING_OFFSETS {
            self.pending_offsets.push_back((offset, sent));
        }
        has_changed
    }

    /// Records the flag of the process `run_id`, from a request that was sent at `sent`.
    pub(super) fn on_flag(&mut self, text: &str, run_id: &str, sent: Duration) {
        self.flag = Some((ReplicaFlag::of(text, run_id, &self.state), sent));
    }

    fn flag(&self) -> Option<ReplicaFlag> {
        self.flag.map(|(flag, _)| flag)
    }

    pub(super) fn has_replica(&self) -> bool {
        self.state.has_replica()
    }

    /// Returns whether the server has no flag, and cannot get one while this connection lasts.
    pub(super) fn is_standalone(&self) -> bool {
        self.flag() == Some(ReplicaFlag::Absent)
            && !self.state.has_backlog
            && self.state.connected == 0
    }

    /// Returns the latest time at which no replica can have replaced the server.
    pub(super) fn not_replaced_at(&self) -> Option<Duration> {
        match self.flag? {
            (ReplicaFlag::Own, _) => self.followed_at,
            (ReplicaFlag::Absent | ReplicaFlag::Inherited, read_at) => Some(read_at),
        }
    }

    /// Returns whether the server has its own flag, and either no replica or none that has
    /// acknowledged an offset from before `overdue`.
    pub(super) fn has_lost_replica(&self, overdue: Duration) -> bool {
        let is_stalled = self.pending_offsets.front().is_some_and(|(_, at)| *at < overdue);
        self.flag() == Some(ReplicaFlag::Own) && (!self.has_replica() || is_stalled)
    }

    pub(super) fn due_action(&self) -> ReplicaFlagAction {
        match (self.flag(), self.has_replica()) {
            // Unlike `Set`, this cannot undo an operator's confirmation that the proxy has missed.
            (Some(ReplicaFlag::Own), true) => ReplicaFlagAction::Refresh,
            (_, true) => ReplicaFlagAction::Set,
            (Some(ReplicaFlag::Inherited), false) => ReplicaFlagAction::Disown,
            (_, false) => ReplicaFlagAction::Read,
        }
    }
}
