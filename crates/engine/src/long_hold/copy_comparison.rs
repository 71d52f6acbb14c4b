//! Compares the nodes' copies of a [long hold](super), a lock that outlasts its lease.
//!
//! The comparison finds the authoritative copy, and detects holds that have ended.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::index::{HoldIndex, entry_text};
use super::{Hold, HoldEvidence};
use crate::key_recovery_plan::threshold;
use crate::lease::LockValue;
use crate::lease_identity::{LeaseForm, LeaseIdentity, is_later_version};
use crate::quorum::{NodeIndex, Quorum};
use crate::reply::StoredLock;
use crate::tombstone::{deletion_member, lease_hash};
use crate::vote_tally::{MembershipProof, VoteTally};

/// The values that the nodes of one group store under one lock key.
pub struct LockValuesByNode<'a> {
    pub(super) key: &'a str,
    /// The group's index of long holds, which must have been read before the key.
    pub(super) index: &'a HoldIndex,
    /// The content of each node: `None` if it was not read, and `Some(None)` if the key is missing.
    pub(super) nodes: VoteTally<Option<Option<StoredLock>>>,
}

/// Returns the lease that a stored lock value belongs to, whether it is exclusive or shared.
pub(super) fn lease_of(stored: &StoredLock) -> Option<LeaseIdentity> {
    LeaseIdentity::of(stored.value.as_deref()?)
}

pub(super) fn text_of(stored: &StoredLock) -> Option<&str> {
    std::str::from_utf8(stored.value.as_deref()?).ok()
}

fn is_copy_of(stored: &StoredLock, lease: &LeaseIdentity) -> bool {
    lease_of(stored).is_some_and(|copy| copy.key == lease.key)
}

impl<'a> LockValuesByNode<'a> {
    /// Creates an empty collection of replies for the Redis key `key`. `quorum` and `index` belong
    /// to the group whose nodes are read.
    pub fn new(key: &'a str, index: &'a HoldIndex, quorum: Quorum) -> Self {
        Self { key, index, nodes: VoteTally::new(quorum, None) }
    }

    /// Records what a node stores. `vote` is `None` if the node cannot vote.
    pub fn record(
        &mut self,
        node: NodeIndex,
        stored: Option<StoredLock>,
        vote: Option<MembershipProof>,
    ) {
        self.nodes.record(node, Some(stored), vote);
    }

    fn contents(&self) -> impl Iterator<Item = (NodeIndex, Option<&StoredLock>)> + Clone {
        self.nodes
            .replies()
            .enumerate()
            .filter_map(|(node, read)| Some((node, read.as_ref()?.as_ref())))
    }

    fn stored(&self) -> impl Iterator<Item = (NodeIndex, &StoredLock)> + Clone {
        self.contents().filter_map(|(node, content)| Some((node, content?)))
    }

    fn has_voting_quorum(&self, matches: impl Fn(Option<&StoredLock>) -> bool) -> bool {
        self.nodes.has_quorum(|read| read.as_ref().is_some_and(|content| matches(content.as_ref())))
    }

    /// Returns whether a quorum has replied, and every node that replied is allowed to vote.
    pub fn is_from_voters(&self) -> bool {
        self.has_voting_quorum(|_| true)
            && self.nodes.voters(Option::is_some).count() == self.contents().count()
    }

    /// Returns whether a node's `content` proves that the node lacks a particular lease.
    ///
    /// `hash` identifies the lease. A [guard](crate::resync_guard) or a shared lock proves nothing,
    /// because either can hide the lease.
    fn lacks(&self, content: Option<&StoredLock>, hash: u128) -> bool {
        let is_it = |lease: LeaseIdentity| lease_hash(self.key, lease.key) == hash;
        content.is_none_or(|stored| {
            !stored.is_guard() && stored.sharers == 0 && !lease_of(stored).is_some_and(is_it)
        })
    }

    /// Returns whether `lease` is in any node's index of long holds.
    pub(super) fn is_indexed(&self, lease: &LeaseIdentity) -> bool {
        self.index.nodes_listing(self.key, lease).count() > 0
    }

    /// Returns whether a quorum stores `lease`.
    pub(super) fn is_confirmed(&self, lease: &LeaseIdentity) -> bool {
        self.has_voting_quorum(|content| content.is_some_and(|stored| is_copy_of(stored, lease)))
    }

    /// Returns whether the long hold of the lease `copy` has ended.
    ///
    /// It has ended if a tombstone records its end, or if a quorum does not store the lease.
    ///
    /// A hold is indexed only after a quorum has granted its lease. If a quorum lacks the lease
    /// afterwards, the cause cannot be an acquire that is still in progress.
    pub(super) fn has_ended(&self, copy: &LeaseIdentity) -> bool {
        let hash = lease_hash(self.key, copy.key);
        self.index.tombstones.form_of(self.key, copy).is_none()
            || self.has_voting_quorum(|content| self.lacks(content, hash))
    }

    /// Returns whether the placeholder value on `node` can be deleted, because a quorum lacks the
    /// key.
    ///
    /// A [guard](crate::resync_guard) is a placeholder that a node's recovery writes to block a key
    /// whose holder is unknown. It stands for a lease granted before the node rejoined. The quorum
    /// replied after the node rejoined, so one of its nodes would store such a lease if it still
    /// existed.
    pub(super) fn is_guard_unused(&self, node: NodeIndex) -> bool {
        let voters = self.nodes.voters(|_| true);
        voters.has(node)
            && self
                .nodes
                .quorum()
                .reached(voters.iter().filter(|node| self.nodes[*node] == Some(None)).count())
    }

    /// Returns every stored copy of an exclusive lease that is in the hold index, with its node.
    fn indexed(&self) -> impl Iterator<Item = (NodeIndex, &StoredLock, LeaseIdentity)> + Clone {
        let leases =
            self.stored().filter_map(|(node, stored)| Some((node, stored, lease_of(stored)?)));
        leases.filter(|(_, stored, lease)| stored.sharers == 0 && self.is_indexed(lease))
    }

    /// Merges the nodes' copies of `lease` into one hold.
    ///
    /// Its remaining time is the longest that at least `copies` nodes report. If fewer nodes report
    /// a time, it is the longest of all.
    fn merge(&self, lease: &LeaseIdentity, copies: usize) -> Option<Hold> {
        // A downgraded lease has no hold.
        if self.stored().any(|(_, stored)| stored.sharers > 0 && is_copy_of(stored, lease)) {
            return None;
        }
        let form_of = |copy: &LeaseIdentity| self.index.tombstones.form_of(self.key, copy);
        let live =
            self.indexed().filter(|(.., copy)| copy.key == lease.key && form_of(copy).is_some());
        let form = live.clone().filter_map(|(.., copy)| form_of(&copy)).max()?;
        let (_, latest, identity) = live
            .clone()
            .reduce(|one, other| if other.2.is_later_than(&one.2) { other } else { one })?;
        if self.index.tombstones.is_in_doubt(self.key, &identity) && !self.is_confirmed(lease) {
            return None;
        }
        // A release or a change sets the time, but never lengthens a key that missed the extension.
        let listing = self.index.nodes_listing(self.key, lease);
        let released = live
            .clone()
            .filter(|(node, _, copy)| copy.form == LeaseForm::MinimumHold && listing.has(*node));
        let version = released
            .clone()
            .map(|(.., copy)| copy.version)
            .reduce(|one, other| if is_later_version(other, one) { other } else { one });
        let mut times = match version {
            Some(version) => Vec::from_iter(
                released
                    .filter(|(.., copy)| copy.version == version)
                    .map(|(_, stored, _)| stored.left_ms),
            ),
            None => Vec::from_iter(live.map(|(_, stored, _)| stored.left_ms)),
        };
        times.retain(Option::is_some);
        times.sort_unstable_by(|one, other| other.cmp(one));
        let value = LockValue::parse(text_of(latest)?)?;
        Some(Hold {
            value: if identity.form == form { value } else { value.in_form(form) },
            left_ms: times.get(copies - 1).or(times.first())?.filter(|ms| *ms > 0)?,
            evidence: if self.is_confirmed(lease) {
                HoldEvidence::Confirmed
            } else {
                HoldEvidence::Possible
            },
        })
    }

    fn leases(&self) -> impl Iterator<Item = LeaseIdentity> {
        self.indexed()
            .map(|(.., lease)| (lease.key, lease))
            .collect::<BTreeMap<_, _>>()
            .into_values()
    }

    /// Returns the authoritative copy of the long hold on this key, or `None` if there is none.
    ///
    /// A quorum of nodes must have been read. If there are several holds, returns the longest.
    ///
    /// A hold's remaining time must be confirmed by enough nodes, so a single node whose clock has
    /// jumped back cannot lengthen the hold.
    pub fn best_copy(&self) -> Option<Hold> {
        let quorum = self.nodes.quorum();
        let copies = threshold(self.contents().count(), quorum);
        let copies = copies
            .saturating_sub(self.stored().filter(|(_, stored)| stored.is_guard()).count())
            .max(1);
        let is_possible = |lease: &LeaseIdentity| {
            let hash = lease_hash(self.key, lease.key);
            !quorum
                .reached(self.contents().filter(|(_, content)| self.lacks(*content, hash)).count())
        };
        self.leases()
            .filter(is_possible)
            .filter_map(|lease| self.merge(&lease, copies))
            .max_by_key(|hold| hold.left_ms)
    }

    /// Returns the longest-lasting hold that any node still stores under this key.
    ///
    /// When too few nodes can vote, this is the hold to restore on a node that lost data.
    pub fn surviving_copy(&self) -> Option<Hold> {
        let hold = self
            .leases()
            .filter_map(|lease| self.merge(&lease, 1))
            .max_by_key(|hold| hold.left_ms)?;
        Some(Hold { evidence: HoldEvidence::Surviving, ..hold })
    }

    /// Returns the writes that bring every node's hold index up to date after holds have ended.
    ///
    /// Each write is a sorted set member and its TTL in milliseconds. A TTL of zero removes the
    /// member.
    ///
    /// A hold is removed from the index once all nodes can vote and none stores the hold. Until
    /// then, the hold's end is recorded in a tombstone, because a later quorum may consist of nodes
    /// that still store it and nodes that lost their data.
    pub fn index_updates(&self) -> Vec<(Arc<str>, u64)> {
        let is_complete =
            self.nodes.voters(Option::is_some).count() == self.nodes.quorum().listed();
        let mut updates = Vec::new();
        for (hash, entry) in self.index.entries(self.key) {
            let tombstone = Arc::<str>::from(deletion_member(hash));
            let nodes = self
                .index
                .endings(hash)
                .find(|(text, _)| **text == tombstone)
                .map(|(_, member)| member.nodes);
            if is_complete && self.contents().all(|(_, content)| self.lacks(content, hash)) {
                updates.extend(self.index.endings(hash).map(|(text, _)| (text.clone(), 0)));
                updates.push((entry_text(self.key, hash), 0));
            } else if self.has_voting_quorum(|content| self.lacks(content, hash))
                && !self.contents().all(|(node, _)| nodes.is_some_and(|nodes| nodes.has(node)))
                && !mutant!("ended-hold-gets-no-tombstone")
            {
                updates.push((tombstone, entry.left_ms.max(1)));
            }
        }
        updates
    }
}
