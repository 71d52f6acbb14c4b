//! Determines who holds a lock from the replies of all nodes.

use std::sync::Arc;

use super::lease_round::report;
use super::shared_holders::preferred_value;
use crate::lease::{HoldMode, LockValue};
use crate::quorum::vote_tally::{MembershipProof, VoteTally};
use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::{Reply, StoredLock};

/// The state of a lock according to a quorum: held, free or unknown.
#[derive(Clone, PartialEq, Eq)]
pub enum LockOccupancy {
    /// A quorum stores the same lease, or stores shared holders.
    Held {
        /// The value stored in the lock's key, which is the holder's secret.
        ///
        /// If a revocation has reached only some nodes, this is the value from before the
        /// revocation.
        value: Arc<[u8]>,
        /// The milliseconds until the lock expires, or `None` if it never does.
        ///
        /// The lock counts as expired once fewer than a quorum of the nodes store it.
        left_ms: Option<u64>,
        /// The voting nodes that store the lock.
        by: Vec<NodeIndex>,
        /// The number of shared holders, or 0 for an exclusive lock. For a shared lock, `value` is
        /// the lease that expires last.
        shared_holders: u32,
    },
    /// The lock is free: the replies rule out that any lease is stored on a quorum.
    Free,
    /// The lock might be held or free. Too many nodes did not reply, cannot vote, or store only a
    /// [guard](crate::lease::resync_guard).
    Unknown,
}

impl LockOccupancy {
    /// Returns whether a quorum stores a lease that conflicts with a request in `mode`.
    pub fn blocks(&self, mode: HoldMode) -> bool {
        matches!(self, Self::Held { shared_holders, .. } if *shared_holders == 0 || mode == HoldMode::Exclusive)
    }
}

/// A query for the holder of one lock.
#[derive(Debug)]
pub struct LockHolderQuery {
    replies: VoteTally<Option<Reply>>,
    decided: bool,
    waits_for_all: bool,
}

impl LockHolderQuery {
    /// Starts a query that waits for every node, so that each reply can be shown to the user.
    pub fn new(quorum: Quorum) -> Self {
        Self { replies: VoteTally::new(quorum, None), decided: false, waits_for_all: true }
    }

    /// Starts a query that ends as soon as a quorum shows the lock as held or free.
    pub fn until_quorum(quorum: Quorum) -> Self {
        Self { waits_for_all: false, ..Self::new(quorum) }
    }

    /// Records a node's reply, and returns the lock's state when the query ends.
    ///
    /// The reply counts as a vote only if `vote` is `Some`.
    pub fn record(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        vote: Option<MembershipProof>,
    ) -> Option<LockOccupancy> {
        if self.decided {
            return None;
        }

        self.replies.record(node, Some(reply), vote);
        self.decided = self.replies.replies().all(Option::is_some)
            || (!self.waits_for_all && self.occupancy() != LockOccupancy::Unknown);
        if self.decided { Some(self.occupancy()) } else { None }
    }

    fn occupancy(&self) -> LockOccupancy {
        let leases = self
            .replies
            .replies()
            .filter_map(|reply| stored(reply)?.value.as_deref())
            .map(HolderCandidate::Lease);
        let mut candidates = std::iter::once(HolderCandidate::SharedHolders).chain(leases);

        let best = candidates
            .clone()
            .max_by_key(|candidate| self.replies.voters(|reply| candidate.is_in(reply)).count());
        if let Some(held) = best.and_then(|candidate| self.held_by(candidate)) {
            return held;
        }

        // Like "held", "free" needs a quorum.
        if candidates
            .all(|candidate| self.replies.has_quorum(|reply| candidate.is_denied_by(reply)))
        {
            LockOccupancy::Free
        } else {
            LockOccupancy::Unknown
        }
    }

    /// Returns the details of the held lock if a quorum of the nodes reports `candidate` as its
    /// holder.
    fn held_by(&self, candidate: HolderCandidate<'_>) -> Option<LockOccupancy> {
        let left_ms = self.quorum_value(candidate, |stored| stored.left_ms.unwrap_or(u64::MAX))?;
        let left_ms = if left_ms == u64::MAX { None } else { Some(left_ms) };
        let shared_holders = self.quorum_value(candidate, |stored| stored.shared_holders.into())?;
        let shared_holders = u32::try_from(shared_holders).unwrap_or(u32::MAX);

        let by: Vec<NodeIndex> =
            self.replies.voters(|reply| candidate.is_in(reply)).iter().collect();
        debug_assert!(by.len() >= self.replies.quorum().size(), "a held lock is on a quorum");

        let values = by.iter().filter_map(|node| stored(&self.replies[*node])?.value.clone());
        let value = values.reduce(preferred_value)?;
        Some(LockOccupancy::Held { value, left_ms, by, shared_holders })
    }

    /// Returns the highest `number` that a quorum's copies of `candidate` reach, or `None` if no
    /// quorum stores it.
    fn quorum_value(
        &self,
        candidate: HolderCandidate<'_>,
        number: fn(&StoredLock) -> u64,
    ) -> Option<u64> {
        self.replies.quorum_value(|reply| {
            if !candidate.is_in(reply) {
                return None;
            }
            stored(reply).map(number)
        })
    }

    /// Returns whether any node reports that the lock is held in shared mode.
    ///
    /// If so, confirm the lock's state with a [`SharedHolderQuery`](super::SharedHolderQuery),
    /// because each reply names only one holder.
    pub fn has_shared_holders(&self) -> bool {
        self.replies.replies().filter_map(stored).any(|stored| stored.shared_holders > 0)
    }

    /// Returns the replies received so far, in node order. All are present once the lock's state
    /// has been determined.
    pub fn replies(&self) -> impl Iterator<Item = &Reply> {
        self.replies.replies().flatten()
    }

    /// Returns a human-readable description of each node's reply, in node order.
    pub fn report(&self) -> Vec<String> {
        report(&self.replies)
    }
}

/// A possible holder of the queried lock.
#[derive(Clone, Copy)]
enum HolderCandidate<'a> {
    /// The lock's shared holders, taken as a group. Each node reports only the holder whose lease
    /// ends last.
    SharedHolders,
    Lease(&'a [u8]),
}

impl HolderCandidate<'_> {
    fn is_in(self, reply: &Option<Reply>) -> bool {
        stored(reply).is_some_and(|stored| match self {
            Self::SharedHolders => stored.shared_holders > 0,
            Self::Lease(value) => {
                stored.value.as_deref().is_some_and(|other| LockValue::is_same_lease(value, other))
            }
        })
    }

    fn is_denied_by(self, reply: &Option<Reply>) -> bool {
        *reply == Some(Reply::Absent) || (stored(reply).is_some() && !self.is_in(reply))
    }
}

/// Returns the lock that a node's reply reports. Ignores a [guard](crate::lease::resync_guard),
/// which has no known holder.
fn stored(reply: &Option<Reply>) -> Option<&StoredLock> {
    match reply {
        Some(Reply::Other(stored)) if !stored.is_guard() => Some(stored),
        _ => None,
    }
}
