//! Chooses the node list over which this proxy counts quorums (protocol section 6).
//!
//! The nodes store the list, and the configuration only supplies addresses. While the list changes,
//! the proxy evaluates every node for both the current and the previous list, and each operation
//! counts over one of them. Safety does not depend on the choice of a list, because a node votes
//! only for a list that its own record allows.

use std::sync::Arc;
use std::time::Duration;

use super::{MembershipRecordState, MembershipView};
use crate::membership_record::{MembershipRecord, STANDBY};
use crate::quorum::{NodeIndex, Quorum};
use crate::reconfiguration::{self, NodeListMatch, is_same};

/// The field of a membership record whose node list was not committed when the record was written.
const UNCOMMITTED_FIELD: &str = " uncommitted=1";

/// Returns whether the text of a membership record has [`UNCOMMITTED_FIELD`].
pub(super) fn is_marked_uncommitted(record: &str) -> bool {
    record.split_once(" nodes=").is_some_and(|(fields, _)| fields.contains(UNCOMMITTED_FIELD))
}

/// Returns whether a record starts a recovery from data loss, and so replaces an unknown record.
fn is_recovering(record: &MembershipRecord) -> bool {
    record.joining.is_some() && record.before.is_empty()
}

/// A node list, and the rule for counting votes over it.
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
    /// The list before `current`, for as long as a quorum of its nodes may vote for it.
    pub previous: Option<NodeList>,
    /// Whether this proxy is about to start the change to `current`, which no node stores yet.
    pub is_proposal: bool,
    /// Whether enough nodes of the previous list have stored `current`. Until then it gets no
    /// votes.
    pub is_committed: bool,
    /// Every list seen so far, starting with the configured one. The index is the list's number.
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

    /// Returns the list with these names. `None` if no cluster can have such a list.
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
    /// Returns the rule by which new operations count votes.
    ///
    /// That is the previous list's rule for as long as only that list has a quorum of voters, for
    /// example while an added node is resynced. A proxy without that node's address also stays with
    /// the previous list, in which it tolerates one more failure.
    pub fn quorum(&self) -> Quorum {
        let has_voters = |quorum: Quorum| quorum.reached(self.voters_in(quorum).count());
        let missing = |quorum: Quorum| quorum.listed() - quorum.members().count();
        let current = self.list_quorum();
        let is_better = |previous: &Quorum| {
            has_voters(*previous) && (!has_voters(current) || missing(current) > missing(*previous))
        };
        self.previous_quorum().filter(is_better).unwrap_or(current)
    }

    /// Returns the rule of the previous node list, for as long as that list can get a quorum.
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

    /// Returns the reachable nodes that vote for the list of `quorum`.
    pub(super) fn voters_in(&self, quorum: Quorum) -> impl Iterator<Item = NodeIndex> {
        quorum
            .members()
            .filter(move |node| self.nodes[*node].reachable && self.votes_in(*node, quorum))
    }

    /// Returns whether the node's replies count for the list of `quorum`.
    pub fn votes_in(&self, node: NodeIndex, quorum: Quorum) -> bool {
        self.vote(node).is_some_and(|proof| proof.names.is_for(quorum))
    }

    pub(super) fn record(&self, node: NodeIndex) -> Option<&MembershipRecord> {
        match &self.nodes[node].record_state {
            MembershipRecordState::Record(record) => Some(record),
            _ => None,
        }
    }

    /// Returns the records of this proxy's group and counter kind, including those of standby
    /// nodes.
    fn compatible_records(&self) -> impl Iterator<Item = (NodeIndex, &MembershipRecord)> + Clone {
        let records = (0..self.nodes.len()).filter_map(|node| Some((node, self.record(node)?)));
        records.filter(|(_, record)| {
            self.is_of_our_group(record) && record.counter == self.cluster.counter
        })
    }

    /// Returns the compatible records of the nodes that are, or recently were, in a node list.
    pub(super) fn records(&self) -> impl Iterator<Item = (NodeIndex, &MembershipRecord)> + Clone {
        self.compatible_records().filter(|(_, record)| *record.run_id != *STANDBY)
    }

    pub(super) fn last_reply(&self) -> Duration {
        self.nodes.iter().map(|known| known.last_reply_at).max().unwrap_or_default()
    }

    /// Returns the milliseconds since the list in the node's record was stored. The result is
    /// negative in the first second, and at its maximum if the list has never changed.
    pub(super) fn list_age_ms(&self, node: NodeIndex, record: &MembershipRecord) -> i128 {
        match record.listed_ms {
            0 => i128::MAX,
            listed_ms => i128::from(self.now_ms(node, self.last_reply())) - i128::from(listed_ms),
        }
    }

    /// Returns the age of the latest record with the list `names`. See [`Self::list_age_ms`].
    pub(super) fn youngest_age_ms(&self, names: &[Arc<str>]) -> i128 {
        let same = self.compatible_records().filter(|(_, record)| is_same(names, &record.nodes));
        same.map(|(node, record)| self.list_age_ms(node, record)).min().unwrap_or(i128::MAX)
    }

    /// Returns whether a quorum of the nodes in `names` is reachable and has joined under that
    /// list.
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

    /// Returns the list that `names` replaced, according to the latest record that has one.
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

    /// Returns whether the records of a quorum of `list` let those nodes vote for it.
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

    /// Returns whether the records show that enough nodes of the previous list store the current
    /// one.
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

    /// Returns whether a record shows that some proxy has seen the list `names` committed. Older
    /// proxies do not mark uncommitted lists, so their records always do.
    fn shows_commit(&self, names: &[Arc<str>]) -> bool {
        self.records().any(|(node, record)| {
            is_same(names, &record.nodes)
                && !self.nodes[node].is_uncommitted
                && !is_recovering(record)
        })
    }

    /// Returns whether `new`, the next record of `node`, must be marked as uncommitted.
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

    /// Returns the text that stores `new` as the record of `node`, with the pinned settings and the
    /// key prefixes.
    pub(super) fn record_text(&self, node: NodeIndex, new: &MembershipRecord) -> Arc<str> {
        let mark = if self.needs_mark(node, new) { UNCOMMITTED_FIELD } else { "" };
        self.pins
            .write_into(new)
            .replacen(" nodes=", &format!("{mark}{} nodes=", self.prefixes.to_field()), 1)
            .into()
    }

    /// Returns whether the current list may get votes.
    pub(super) fn is_list_committed(&self) -> bool {
        let is_first_list =
            || !self.lists.is_proposal && self.list_before(&self.lists.current.names).is_none();
        self.lists.is_committed || is_first_list() || mutant!("any-list-is-accepted")
    }

    /// Returns whether this proxy has the addresses of a quorum of the current or the previous
    /// list.
    pub(super) fn has_enough_addresses(&self) -> bool {
        self.list_quorum().reached(self.members().count()) || self.lists.previous.is_some()
    }
}
