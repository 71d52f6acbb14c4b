//! Chooses the node list over which this proxy counts quorums (protocol section 6).
//!
//! The nodes store the list, and the configuration only supplies addresses. While the list changes,
//! the proxy evaluates every node for both the current and the previous list, and each operation
//! needs a quorum of one of the two lists. Safety does not depend on the choice of a list, because
//! a node votes only for a list that its own record allows.
//!
//! A new list is *committed* once enough nodes of the previous list store it. Only then can it
//! grant locks.

use std::sync::Arc;
use std::time::Duration;

use super::{MembershipRecordState, MembershipView};
use crate::membership_record::{MembershipRecord, STANDBY};
use crate::quorum::{NodeIndex, Quorum};
use crate::reconfiguration::{self, NodeListMatch, is_same};

/// The field that marks a membership record as written during an unfinished node list change.
///
/// A change is unfinished until enough nodes have stored the new list.
const UNCOMMITTED_FIELD: &str = " uncommitted=1";

/// Returns whether the text of a membership record has [`UNCOMMITTED_FIELD`].
pub(super) fn is_marked_uncommitted(record: &str) -> bool {
    record.split_once(" nodes=").is_some_and(|(fields, _)| fields.contains(UNCOMMITTED_FIELD))
}

/// Returns whether the record was written for a recovery from data loss.
///
/// The node's earlier record, and the node list in it, are then unknown.
fn is_recovering(record: &MembershipRecord) -> bool {
    record.joining.is_some() && record.before.is_empty()
}

/// A list of node names and its quorum.
#[derive(Clone, Debug)]
pub(super) struct NodeList {
    pub names: Vec<Arc<str>>,
    pub quorum: Quorum,
}

/// The node lists that this proxy currently uses.
#[derive(Debug)]
pub(super) struct NodeLists {
    /// The list that this proxy writes into membership records.
    pub current: NodeList,
    /// The node list that `current` replaced. `None` once it can no longer get a quorum.
    pub previous: Option<NodeList>,
    /// Whether `current` is only this proxy's proposal, which no node stores yet.
    pub is_proposal: bool,
    /// Whether the change to `current` has taken effect, so that locks may be granted with it.
    ///
    /// That requires enough nodes of the previous list to have stored it.
    pub is_committed: bool,
    /// Every node list seen so far, starting with the configured one. A list's index here
    /// identifies it in a `Quorum`.
    known: Vec<Vec<Arc<str>>>,
}

impl NodeLists {
    pub(super) fn new(configured: &[Arc<str>], quorum: Quorum) -> Self {
        let current = NodeList { names: configured.to_vec(), quorum };
        Self {
            current,
            previous: None,
            is_proposal: false,
            is_committed: false,
            known: vec![configured.to_vec()],
        }
    }

    /// Returns the node list with these names and its quorum. `None` if there are no names or too
    /// many.
    fn resolve(&mut self, names: &[Arc<str>]) -> Option<NodeList> {
        Quorum::of(names.len())?;
        let number =
            self.known.iter().position(|known| is_same(known, names)).unwrap_or_else(|| {
                self.known.push(names.to_vec());
                self.known.len() - 1
            });
        let (configured, names) = (&self.known[0], self.known[number].clone());
        Some(NodeList {
            quorum: Quorum::over(
                number,
                names.len(),
                configured.iter().map(|name| names.contains(name)),
            )?,
            names,
        })
    }
}

impl MembershipView {
    /// Returns the quorum that new operations must reach.
    ///
    /// During a node list change, the previous list is used as long as the new one has too few
    /// voters, for example while an added node is resynced. A proxy that lacks the added node's
    /// address also keeps using the previous list, because it then tolerates one more node failure.
    pub fn quorum(&self) -> Quorum {
        let has_voters = |quorum: Quorum| quorum.reached(self.voters_in(quorum).count());
        let missing = |quorum: Quorum| quorum.listed() - quorum.members().count();
        let current = self.list_quorum();
        let is_better = |previous: &Quorum| {
            has_voters(*previous) && (!has_voters(current) || missing(current) > missing(*previous))
        };
        self.previous_quorum().filter(is_better).unwrap_or(current)
    }

    /// Returns the quorum of the previous node list, or `None` once that list cannot grant locks.
    pub fn previous_quorum(&self) -> Option<Quorum> {
        self.lists.previous.as_ref().map(|list| list.quorum)
    }

    pub(super) fn list_quorum(&self) -> Quorum {
        self.lists.current.quorum
    }

    /// Returns the configured nodes that are in the current list.
    pub(super) fn members(&self) -> impl Iterator<Item = NodeIndex> + Clone + use<> {
        self.list_quorum().members()
    }

    /// Returns the reachable nodes whose votes count towards `quorum`.
    pub(super) fn voters_in(&self, quorum: Quorum) -> impl Iterator<Item = NodeIndex> {
        quorum
            .members()
            .filter(move |node| self.nodes[*node].reachable && self.votes_in(*node, quorum))
    }

    /// Returns whether the node's replies count as votes towards `quorum`.
    pub fn votes_in(&self, node: NodeIndex, quorum: Quorum) -> bool {
        self.vote(node).is_some_and(|proof| proof.names.is_for(quorum))
    }

    pub(super) fn record(&self, node: NodeIndex) -> Option<&MembershipRecord> {
        match &self.nodes[node].record_state {
            MembershipRecordState::Record(record) => Some(record),
            _ => None,
        }
    }

    /// Returns the membership records that match this proxy's group and source of fencing tokens,
    /// including those of standby nodes.
    fn compatible_records(&self) -> impl Iterator<Item = (NodeIndex, &MembershipRecord)> + Clone {
        let records = (0..self.nodes.len()).filter_map(|node| Some((node, self.record(node)?)));
        records.filter(|(_, record)| {
            self.is_of_our_group(record) && record.counter == self.cluster.counter
        })
    }

    /// Returns the membership records that match this proxy's group and source of fencing tokens,
    /// except those of standby nodes.
    pub(super) fn records(&self) -> impl Iterator<Item = (NodeIndex, &MembershipRecord)> + Clone {
        self.compatible_records().filter(|(_, record)| *record.run_id != *STANDBY)
    }

    pub(super) fn last_reply(&self) -> Duration {
        self.nodes.iter().map(|known| known.last_reply_at).max().unwrap_or_default()
    }

    /// Returns the milliseconds since the node list in `record` was stored.
    ///
    /// The result is negative during the first second. It is `i128::MAX` if the list has never
    /// changed.
    pub(super) fn list_age_ms(&self, node: NodeIndex, record: &MembershipRecord) -> i128 {
        match record.listed_ms {
            0 => i128::MAX,
            listed_ms => i128::from(self.now_ms(node, self.last_reply())) - i128::from(listed_ms),
        }
    }

    /// Returns the milliseconds since a node last switched to the node list `names`. See
    /// [`Self::list_age_ms`].
    pub(super) fn youngest_age_ms(&self, names: &[Arc<str>]) -> i128 {
        let same = self.compatible_records().filter(|(_, record)| is_same(names, &record.nodes));
        same.map(|(node, record)| self.list_age_ms(node, record)).min().unwrap_or(i128::MAX)
    }

    /// Returns whether the node list `names` is stored on a quorum of its own nodes.
    ///
    /// Only nodes that are reachable and not recovering count.
    pub(super) fn is_stored_on_quorum(&self, names: &[Arc<str>]) -> bool {
        let has_joined = |(node, record): &(NodeIndex, &MembershipRecord)| {
            self.nodes[*node].reachable
                && record.joining.is_none()
                && names.contains(&self.cluster.nodes[*node])
                && is_same(names, &record.nodes)
        };
        Quorum::of(names.len())
            .is_some_and(|quorum| quorum.reached(self.records().filter(has_joined).count()))
    }

    /// Returns the latest node list according to the records, or `None` if no node has one.
    ///
    /// A list that a quorum stores is the latest one, unless one of its nodes shows that the next
    /// change has begun. Without such a list, the most recent change decides.
    pub(super) fn stored_list(&self) -> Option<&[Arc<str>]> {
        let rank = |names: &&[Arc<str>]| {
            let same =
                self.compatible_records().filter(|(_, record)| is_same(names, &record.nodes));
            let (has_quorum, count) = (self.is_stored_on_quorum(names), same.clone().count());
            let has_joined = same.clone().any(|(_, record)| record.joining.is_none());
            // Two lists can both have a quorum only if the configuration mixes two clusters.
            let recency = if has_quorum { 0 } else { -self.youngest_age_ms(names) };
            (
                has_quorum,
                has_quorum && self.shows_commit(names),
                has_joined,
                recency,
                count,
                is_same(names, &self.lists.current.names),
            )
        };
        let best =
            self.compatible_records().map(|(_, record)| &record.nodes[..]).max_by_key(rank)?;
        let age_ms = self.youngest_age_ms(best);
        let successors = self.records().filter(|(node, record)| {
            best.contains(&self.cluster.nodes[*node])
                && is_same(best, &record.before)
                && self.list_age_ms(*node, record) < age_ms
        });
        Some(successors.map(|(_, record)| &record.nodes[..]).max_by_key(rank).unwrap_or(best))
    }

    /// Returns the node list that preceded `names`, or `None` if no membership record names one.
    fn list_before(&self, names: &[Arc<str>]) -> Option<&[Arc<str>]> {
        let changed = self
            .records()
            .filter(|(_, record)| is_same(names, &record.nodes) && !record.before.is_empty());
        changed
            .min_by_key(|(node, record)| self.list_age_ms(*node, record))
            .map(|(_, record)| &record.before[..])
    }

    /// Updates the current and the previous list from the records. Returns whether the current list
    /// has changed.
    pub(super) fn choose_lists(&mut self) -> bool {
        let is_ignored =
            [mutant!("configured-list-decides"), mutant!("any-list-is-accepted")].contains(&true);
        let stored = self.stored_list().filter(|_| !is_ignored).map(<[_]>::to_vec);
        let proposal = stored.as_ref().and_then(|stored| self.due_list_change(stored).ok());
        self.lists.is_proposal = proposal.is_some();
        let (current, previous) = match (proposal, stored) {
            (Some(next), stored) => (next, stored),
            (None, stored) => {
                let names = stored.unwrap_or_else(|| self.lists.current.names.clone());
                let before = self.list_before(&names).map(<[_]>::to_vec);
                (names, before)
            }
        };
        let Some(current) = self.lists.resolve(&current) else { return false };
        let has_changed = current.quorum != self.list_quorum();
        if has_changed {
            self.nodes.iter_mut().for_each(|known| known.had_our_list = false);
            (self.lists.current, self.lists.is_committed) = (current, false);
            (self.handed_off, self.limit_stored_since, self.needs_broadcast) = (None, None, true);
        }
        let previous = previous.and_then(|names| self.lists.resolve(&names));
        self.lists.previous = previous
            .filter(|list| self.accepts_votes(list) && !mutant!("previous-list-is-not-counted"));
        self.lists.is_committed |= self.has_commit_quorum();
        has_changed
    }

    /// Returns whether the node list `list` can still get a quorum, according to the membership
    /// records.
    fn accepts_votes(&self, list: &NodeList) -> bool {
        let accepts = |(node, record): &(NodeIndex, &MembershipRecord)| {
            list.quorum.includes(*node)
                && matches!(
                    self.match_list(&list.names, *node, record),
                    NodeListMatch::Same | NodeListMatch::Before
                )
        };
        list.quorum.reached(self.records().filter(accepts).count())
    }

    /// Returns whether enough nodes of the previous node list store the new one for the change to
    /// take effect.
    fn has_commit_quorum(&self) -> bool {
        let names = &self.lists.current.names;
        let changed = self.records().filter(|(_, record)| is_same(names, &record.nodes));
        // A node that joined after the change has no previous list.
        let Some(before) = self.list_before(names) else { return false };
        let has_rival = self.records().any(|(node, record)| {
            record.nodes.contains(&self.cluster.nodes[node])
                && is_same(before, &record.before)
                && !is_same(names, &record.nodes)
                && before.contains(&self.cluster.nodes[node])
        });
        // The other half of the previous list may store a competing change. Only the half with the
        // first node by name can therefore be the first to commit.
        let has_first_node =
            before.iter().min().and_then(|first| self.record(self.index_of(first)?));
        let has_first_node = has_first_node
            .is_some_and(|record| record.joining.is_none() && is_same(names, &record.nodes));
        let is_decided = has_first_node || self.shows_commit(names);
        let half_counts =
            has_first_node || ((is_decided || mutant!("either-half-commits")) && !has_rival);
        // A recovering node may have been in that half, so it counts only when its quarantine has
        // outlasted the other list's leases. An unreachable node may have joined that half since it
        // was read.
        let counts = |node: NodeIndex, record: &MembershipRecord| {
            let is_quarantined = is_recovering(record)
                && (!self.has_served_quarantine(node) || mutant!("commit-awaits-recovery"));
            is_decided
                || (self.nodes[node].reachable && !is_quarantined)
                || mutant!("recovering-node-commits")
        };
        let on_previous = changed.filter(|(node, record)| {
            before.contains(&self.cluster.nodes[*node]) && counts(*node, record)
        });
        let ages: Vec<u64> = on_previous
            .map(|(node, record)| self.nodes[node].node_ms.saturating_sub(record.listed_ms))
            .collect();
        reconfiguration::is_committed(
            before,
            &ages,
            if half_counts { self.longest_ms() } else { u64::MAX },
        )
    }

    /// Returns whether any membership record proves that the node list `names` has taken effect.
    ///
    /// Any record that an older proxy wrote counts as proof, because such proxies never write
    /// `uncommitted=1`.
    fn shows_commit(&self, names: &[Arc<str>]) -> bool {
        self.records().any(|(node, record)| {
            is_same(names, &record.nodes)
                && !self.nodes[node].is_uncommitted
                && !is_recovering(record)
        })
    }

    /// Returns whether the record `new` must be marked `uncommitted=1` when it is written to
    /// `node`.
    ///
    /// The field shows that a change from an even-sized node list has not taken effect yet. The
    /// other half of that list might store a competing change.
    pub(super) fn needs_mark(&self, node: NodeIndex, new: &MembershipRecord) -> bool {
        let is_changed = self.record(node).is_none_or(|record| !is_same(&record.nodes, &new.nodes));
        let is_committed =
            self.lists.is_committed && is_same(&self.lists.current.names, &new.nodes);
        // The record of a recovered node has no previous list.
        let before = if new.before.is_empty() {
            self.list_before(&new.nodes)
        } else {
            Some(&new.before[..])
        };
        // Only an even-sized list has two halves.
        let can_split =
            before.is_some_and(|before| before.len().is_multiple_of(2)) && *new.run_id != *STANDBY;
        can_split && !is_committed && (is_changed || self.nodes[node].is_uncommitted)
    }

    /// Serializes `new` as the membership record of `node`, adding the key prefixes and the
    /// settings that an operator has set.
    pub(super) fn record_text(&self, node: NodeIndex, new: &MembershipRecord) -> Arc<str> {
        let mark = if self.needs_mark(node, new) { UNCOMMITTED_FIELD } else { "" };
        self.pins
            .write_into(new)
            .replacen(" nodes=", &format!("{mark}{} nodes=", self.prefixes.to_field()), 1)
            .into()
    }

    /// Returns whether the current node list may grant locks: it is the cluster's first list, or
    /// the change to it has taken effect.
    pub(super) fn is_list_committed(&self) -> bool {
        let is_first_list =
            || !self.lists.is_proposal && self.list_before(&self.lists.current.names).is_none();
        self.lists.is_committed || is_first_list() || mutant!("any-list-is-accepted")
    }

    /// Returns whether this proxy has enough node addresses to reach a quorum, in the current node
    /// list or the previous one.
    pub(super) fn has_enough_addresses(&self) -> bool {
        self.list_quorum().reached(self.members().count()) || self.lists.previous.is_some()
    }
}
