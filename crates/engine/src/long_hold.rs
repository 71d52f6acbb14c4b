//! Decides how to keep long holds on the nodes (see `docs/lock-types.md`).
//!
//! A long hold is a lock key that outlives its lease. Nothing renews it, and the waits that protect
//! leases during a quarantine, a node list change or a migration are too short for it. Proxies
//! therefore copy holds explicitly.
//!
//! Each node lists its holds in a sorted set, the *hold index*. A member is either an entry, which
//! is `h`, the lease's hash and the Redis key, or a [tombstone](crate::tombstone) of such a lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::key_recovery_plan::threshold;
use crate::lease::LockValue;
use crate::lease_identity::{LeaseForm, LeaseIdentity};
use crate::node_incarnation::NodeSet;
use crate::quorum::{NodeIndex, Quorum};
use crate::reply::{Reply, StoredLock};
use crate::tombstone::{Tombstones, lease_hash};
use crate::vote_tally::{MembershipProof, VoteTally};

/// The default of `limits.max_hold`, which covers a monthly job.
pub const DEFAULT_MAX_HOLD: Duration = Duration::from_secs(35 * 86_400);

/// The upper limit for `limits.max_hold`.
pub const MAX_HOLD_LIMIT: Duration = Duration::from_secs(400 * 86_400);

/// The tolerance for a copy that appears too short because the nodes are read at different times.
const READ_SKEW_MS: u64 = 1_000;

/// The members of the hold indexes of one group's nodes.
#[derive(Default)]
pub struct HoldIndex {
    /// The nodes that list each lease, by Redis key and lease hash.
    entries: BTreeMap<Arc<str>, BTreeMap<u128, NodeSet>>,
    tombstones: Tombstones,
}

impl HoldIndex {
    /// Adds one member of a node's index. Ignores members in an unknown format.
    pub fn add(&mut self, node: NodeIndex, member: &str) {
        let Some((hash, key)) = parse_entry(member) else { return self.tombstones.add(member) };
        let nodes = self.entries.entry(key.into()).or_default().entry(hash).or_default();
        *nodes = nodes.with(node);
    }

    /// Returns the Redis keys that have an entry, in order.
    pub fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.entries.keys()
    }

    fn nodes_listing(&self, key: &str, lease: &LeaseIdentity) -> NodeSet {
        self.entries.get(key).and_then(|leases| leases.get(&lease_hash(key, lease.key))).copied().unwrap_or_default()
    }
}

/// Returns whether a member of a hold index is a tombstone.
pub fn is_tombstone(member: &str) -> bool {
    parse_entry(member).is_none()
}

fn parse_entry(member: &str) -> Option<(u128, &str)> {
    let (hash, key) = member.strip_prefix('h')?.split_at_checked(32)?;
    Some((u128::from_str_radix(hash, 16).ok()?, key))
}

fn entry(key: &str, hash: u128) -> Arc<str> {
    format!("h{hash:032x}{key}").into()
}

/// A hold that may still be in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The highest version of the lease, in its latest form.
    pub value: LockValue,
    /// The remaining time of the hold in milliseconds.
    pub left_ms: u64,
    /// Whether a quorum stores the lease, so that a guard can stand for no other one.
    is_confirmed: bool,
}

impl Hold {
    /// Returns the index entry of this hold under the Redis key `key`.
    pub fn entry(&self, key: &str) -> Arc<str> {
        entry(key, lease_hash(key, self.value.identity().key))
    }
}

/// The write that one node needs in order to store a hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldCopy {
    /// The node stores and lists the hold, or blocks the lock in another way.
    NotNeeded,
    /// The node lacks the hold, its index entry or some of its time.
    Write,
    /// The node stores this guard in place of the hold.
    ReplaceGuard(Arc<str>),
}

/// A reading of one lock key on the nodes of one group.
pub struct KeyReading<'a> {
    key: &'a str,
    /// The index, which must have been read before the key.
    index: &'a HoldIndex,
    /// The content of each node: `None` if it was not read, and `Some(None)` if the key is missing.
    nodes: VoteTally<Option<Option<StoredLock>>>,
}

/// Returns the lease that a node stores, in any mode.
fn lease_of(stored: &StoredLock) -> Option<LeaseIdentity> {
    LeaseIdentity::of(stored.value.as_deref()?)
}

fn text_of(stored: &StoredLock) -> Option<&str> {
    std::str::from_utf8(stored.value.as_deref()?).ok()
}

fn is_copy_of(stored: &StoredLock, lease: &LeaseIdentity) -> bool {
    lease_of(stored).is_some_and(|copy| copy.key == lease.key)
}

/// Returns whether a node's content shows that the node lacks `lease`. A guard may stand for it, and
/// a shared lock may have it as a holder that the reply does not name.
fn lacks(content: Option<&StoredLock>, lease: &LeaseIdentity) -> bool {
    content.is_none_or(|stored| !stored.is_guard() && stored.sharers == 0 && !is_copy_of(stored, lease))
}

impl<'a> KeyReading<'a> {
    /// Starts a reading of the Redis key `key` in the group with this quorum and index.
    pub fn new(key: &'a str, index: &'a HoldIndex, quorum: Quorum) -> Self {
        Self { key, index, nodes: VoteTally::new(quorum, None) }
    }

    /// Records what a node stores. `vote` is the node's proof of membership, if it can vote.
    pub fn record(&mut self, node: NodeIndex, stored: Option<StoredLock>, vote: Option<MembershipProof>) {
        self.nodes.record(node, Some(stored), vote);
    }

    fn contents(&self) -> impl Iterator<Item = (NodeIndex, Option<&StoredLock>)> + Clone {
        self.nodes.replies().enumerate().filter_map(|(node, read)| Some((node, read.as_ref()?.as_ref())))
    }

    fn stored(&self) -> impl Iterator<Item = (NodeIndex, &StoredLock)> + Clone {
        self.contents().filter_map(|(node, content)| Some((node, content?)))
    }

    fn has_voting_quorum(&self, matches: impl Fn(Option<&StoredLock>) -> bool) -> bool {
        self.nodes.has_quorum(|read| read.as_ref().is_some_and(|content| matches(content.as_ref())))
    }

    /// Returns whether the nodes that were read are a quorum, and all have votes that count together.
    pub fn is_from_voters(&self) -> bool {
        self.has_voting_quorum(|_| true) && self.nodes.voters(Option::is_some).count() == self.contents().count()
    }

    /// Returns the exclusive leases that have an index entry, each with the node that stores it.
    fn indexed(&self) -> impl Iterator<Item = (NodeIndex, &StoredLock, LeaseIdentity)> + Clone {
        let leases = self.stored().filter_map(|(node, stored)| Some((node, stored, lease_of(stored)?)));
        leases.filter(|(_, stored, lease)| stored.sharers == 0 && self.index.nodes_listing(self.key, lease).count() > 0)
    }

    /// Merges the copies of `lease`. The time is the longest that `copies` nodes, or all that store
    /// the lease, have left.
    fn merge(&self, lease: &LeaseIdentity, copies: usize) -> Option<Hold> {
        // A downgraded lease has no hold.
        if self.stored().any(|(_, stored)| stored.sharers > 0 && is_copy_of(stored, lease)) {
            return None;
        }
        let all = self.indexed().filter(|(.., copy)| copy.key == lease.key);
        let live = all.filter_map(|(_, stored, copy)| Some((stored, copy, self.index.tombstones.form_of(self.key, &copy)?)));
        let form = live.clone().map(|(.., form)| form).max()?;
        let (latest, identity, _) =
            live.clone().reduce(|one, other| if other.1.is_later_than(&one.1) { other } else { one })?;
        let mut times: Vec<u64> = live.filter(|copy| copy.2 == form).filter_map(|(stored, ..)| stored.left_ms).collect();
        times.sort_unstable_by(|one, other| other.cmp(one));
        let value = LockValue::parse(text_of(latest)?)?;
        Some(Hold {
            value: if identity.form == form { value } else { value.in_form(form) },
            left_ms: *times.get(copies - 1).or(times.first()).filter(|ms| **ms > 0)?,
            is_confirmed: self.has_voting_quorum(|content| content.is_some_and(|stored| is_copy_of(stored, lease))),
        })
    }

    fn leases(&self) -> impl Iterator<Item = LeaseIdentity> {
        self.indexed().map(|(.., lease)| (lease.key, lease)).collect::<BTreeMap<_, _>>().into_values()
    }

    /// Returns the holds that may be in force. A quorum of nodes must have been read.
    ///
    /// The time of a hold is the longest that enough nodes report. One node whose clock has stepped
    /// back therefore does not lengthen it.
    pub fn holds(&self) -> Vec<Hold> {
        let quorum = self.nodes.quorum();
        let copies = threshold(self.contents().count(), quorum);
        let copies = copies.saturating_sub(self.stored().filter(|(_, stored)| stored.is_guard()).count()).max(1);
        let is_possible =
            |lease: &LeaseIdentity| !quorum.reached(self.contents().filter(|(_, content)| lacks(*content, lease)).count());
        self.leases().filter(is_possible).filter_map(|lease| self.merge(&lease, copies)).collect()
    }

    /// Returns the hold that a node must store at the end of a quarantine: the longest one that any
    /// node has. Its lease has expired, so it is in minimum-hold form.
    pub fn surviving_hold(&self) -> Option<Hold> {
        let hold = self.leases().filter_map(|lease| self.merge(&lease, 1)).max_by_key(|hold| hold.left_ms)?;
        Some(Hold { value: hold.value.in_form(LeaseForm::MinimumHold), ..hold })
    }

    /// Returns what `node` needs in order to store `hold`, which may come from another group.
    pub fn copy_for(&self, node: NodeIndex, hold: &Hold) -> HoldCopy {
        let (lease, Some(Some(stored))) = (hold.value.identity(), &self.nodes[node]) else { return HoldCopy::Write };
        let lasts = stored.left_ms.is_none_or(|ms| ms + READ_SKEW_MS >= hold.left_ms);
        let is_other_hold = self.indexed().any(|(at, _, other)| at == node && other.key != lease.key);
        match text_of(stored) {
            Some(guard) if stored.is_guard() && stored.sharers == 0 && hold.is_confirmed => {
                HoldCopy::ReplaceGuard(guard.into())
            }
            _ if is_other_hold || (stored.is_guard() && lasts) => HoldCopy::NotNeeded,
            _ if is_copy_of(stored, &lease) && lasts && self.index.nodes_listing(self.key, &lease).has(node) => {
                HoldCopy::NotNeeded
            }
            _ => HoldCopy::Write,
        }
    }

    /// Returns the values to delete from these nodes, because `source` proves that their hold has
    /// ended. `source` is this reading, or that of the group from which the key is migrating.
    ///
    /// An index entry is written only after a quorum has granted the lease. A later reading in which
    /// a quorum lacks the lease therefore cannot be that of an acquire in progress.
    pub fn stale_values(&self, source: &KeyReading<'_>) -> Vec<(NodeIndex, Arc<str>)> {
        let has_ended = |lease: &LeaseIdentity| {
            source.index.tombstones.form_of(source.key, lease).is_none()
                || source.has_voting_quorum(|content| lacks(content, lease))
        };
        let leases = self.indexed().filter(|(.., lease)| has_ended(lease)).map(|(node, stored, _)| (node, stored));
        // A guard stands for a lease from before its node rejoined, which agreeing voters know of.
        let (voters, is_free) = (self.nodes.voters(|_| true), |node: &NodeIndex| self.nodes[*node] == Some(None));
        let is_unused = self.nodes.quorum().reached(voters.iter().filter(is_free).count());
        let guards = self.stored().filter(|(node, stored)| is_unused && voters.has(*node) && stored.is_guard());
        leases.chain(guards).filter_map(|(node, stored)| Some((node, text_of(stored)?.into()))).collect()
    }

    /// Returns the index entries that no longer describe anything, because every listed node votes
    /// and lacks the lease.
    pub fn unused_entries(&self) -> Vec<Arc<str>> {
        let is_complete = self.nodes.voters(Option::is_some).count() == self.nodes.quorum().listed();
        let may_be_stored = |hash: u128| {
            let is_it = |lease: LeaseIdentity| lease_hash(self.key, lease.key) == hash;
            self.stored().any(|(_, stored)| stored.is_guard() || stored.sharers > 0 || lease_of(stored).is_some_and(is_it))
        };
        let hashes = self.index.entries.get(self.key).into_iter().flat_map(BTreeMap::keys);
        hashes.filter(|hash| is_complete && !may_be_stored(**hash)).map(|hash| entry(self.key, *hash)).collect()
    }
}

/// Returns whether a node's reply to a copy shows that the node needs nothing more: it stores the
/// hold, or knows that the hold has ended.
pub fn is_copy_settled(reply: &Reply) -> bool {
    matches!(reply, Reply::Yes | Reply::Absent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_incarnation::IncarnationView;
    use crate::tombstone::TombstoneKind;

    const KEY: &str = "lock:a";
    const GUARD: &str = "blocked:00000000000000000000000000000007";

    fn lease(number: u128) -> LockValue {
        LockValue::with_head(number << 32, None, None)
    }

    /// Returns an index in which the first node lists the leases 1 and 2.
    fn index() -> HoldIndex {
        let mut index = HoldIndex::default();
        for number in [1, 2] {
            index.add(0, &entry(KEY, lease_hash(KEY, lease(number).identity().key)));
        }
        index
    }

    /// Reads one word per node: `?` is unread, `-` is empty and `g` is a guard. Other words are a
    /// lease number, then `k` for its minimum hold, `s` for shared or `a` for active, then seconds.
    fn read<'a>(index: &'a HoldIndex, nodes: &str) -> KeyReading<'a> {
        let mut reading = KeyReading::new(KEY, index, Quorum::of(nodes.split(' ').count()).unwrap());
        for (node, word) in nodes.split(' ').enumerate().filter(|(_, word)| *word != "?") {
            let stored = (word != "-").then(|| {
                let value = match word[..1].parse().map(lease) {
                    Ok(value) if &word[1..2] == "k" => value.in_form(LeaseForm::MinimumHold).as_str().to_owned(),
                    Ok(value) => value.as_str().to_owned(),
                    Err(_) => GUARD.to_owned(),
                };
                let left_ms = word.get(2..).map_or(90, |seconds| seconds.parse().unwrap()) * 1_000;
                StoredLock { value: Some(value.as_bytes().into()), left_ms: Some(left_ms), sharers: word.contains('s').into() }
            });
            reading.record(node, stored, Some(MembershipProof { names: IncarnationView::new([0; 5]), block_end: 0 }));
        }
        reading
    }

    fn seconds(index: &HoldIndex, nodes: &str) -> Vec<u64> {
        read(index, nodes).holds().iter().map(|hold| hold.left_ms / 1_000).collect()
    }

    fn stale(index: &HoldIndex, nodes: &str) -> Vec<NodeIndex> {
        let reading = read(index, nodes);
        reading.stale_values(&reading).into_iter().map(|(node, _)| node).collect()
    }

    #[test]
    fn a_hold_is_copied_unless_a_quorum_lacks_it() {
        for (nodes, copied, dropped) in [
            ("1a90 1a90 -", true, vec![]),
            ("1a90 - ?", true, vec![]),
            ("1a90 1a90 - -", true, vec![]),
            ("1a90 g -", true, vec![]),
            ("1a90 - -", false, vec![0]),
            ("1a90 1a90 - - 3a9", false, vec![0, 1]),
            ("1a90 1s90 -", false, vec![]),
            ("3a90 3a90 -", false, vec![]),
            ("3a90 - -", false, vec![]),
            ("g - -", false, vec![0]),
            ("g - ?", false, vec![]),
        ] {
            assert_eq!((!seconds(&index(), nodes).is_empty(), stale(&index(), nodes)), (copied, dropped), "{nodes}");
        }
    }

    #[test]
    fn nodes_without_a_vote_never_cause_a_deletion() {
        let index = index();
        let mut reading = read(&index, "1a90 - ?");
        reading.record(2, None, None);
        assert_eq!((reading.stale_values(&reading), reading.unused_entries()), (vec![], vec![]));
    }

    #[test]
    fn the_time_comes_from_enough_copies_of_the_latest_form() {
        let index = index();
        assert_eq!(seconds(&index, "1a500 1a90 1a90"), [90], "one clock has stepped back");
        assert_eq!(seconds(&index, "1a90 1a5 ?"), [90], "a renewal has repaired one node");
        assert_eq!(seconds(&index, "1a90 1k30 1k30"), [30], "one node has missed the release");
        assert_eq!(seconds(&index, "1a90 1a5 g"), [90], "the guard may stand for a long copy");
    }

    #[test]
    fn a_tombstone_ends_a_hold_on_any_number_of_nodes() {
        let mut index = index();
        index.add(2, &TombstoneKind::Released.member(KEY, &lease(1)));
        assert_eq!((seconds(&index, "1a90 1a90 -"), stale(&index, "1a90 1a90 -")), (vec![], vec![0, 1]));
        assert_eq!(read(&index, "1a90 - -").surviving_hold(), None);
    }

    #[test]
    fn one_copy_survives_a_quarantine_as_a_minimum_hold() {
        let hold = read(&index(), "1a90 2a30 - - 3a100").surviving_hold().unwrap();
        assert_eq!((hold.value, hold.left_ms), (lease(1).in_form(LeaseForm::MinimumHold), 90_000));
    }

    #[test]
    fn each_node_gets_only_what_it_lacks() {
        let index = index();
        let copies = |nodes: &str| {
            let reading = read(&index, nodes);
            Vec::from_iter((0..3).map(|node| reading.copy_for(node, &reading.holds()[0])))
        };
        let (none, write) = (HoldCopy::NotNeeded, HoldCopy::Write);
        assert_eq!(copies("1a90 1a90 g"), [none.clone(), write.clone(), HoldCopy::ReplaceGuard(GUARD.into())]);
        assert_eq!(copies("1a90 - g"), [none.clone(), write.clone(), none.clone()], "the guard may stand for another lease");
        assert_eq!(copies("1a5 1a90 1a90")[0], write);
        assert_eq!(copies("1a90 1a90 2a5")[2], none);
    }

    #[test]
    fn an_entry_is_unused_only_if_no_node_can_have_the_lease() {
        let unused = |nodes| read(&index(), nodes).unused_entries().len();
        assert_eq!([unused("- - -"), unused("1a9 - 3a9"), unused("- - ?"), unused("- - g")], [2, 1, 0, 0]);
    }
}
