//! Computes the writes that restore a recovering node's locks from those on the healthy nodes.
//!
//! See `docs/design/protocol/recovery.md`, "Resync".
//!
//! The rule for a single key is in `key_recovery_plan`.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use super::key_recovery_plan::{
    self, KeyRecoveryPlan, ObservedLockValue, ObservedLockValues, RecoveryThresholds, complete_text,
};
use crate::lease::resync_guard;
use crate::lease::tombstone::Tombstones;
use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::StoredLock;

/// A hash map indexed by a lock's Redis key.
///
/// There can be millions of keys, and a B-tree lookup would cost twenty times as much.
type LockKeyMap<T> = HashMap<Arc<str>, T, HashSeed>;

/// A random seed for hashing lock keys. It is secret, so that clients cannot choose names that
/// collide.
#[derive(Clone, Copy, Default)]
pub struct HashSeed(pub u64);

impl BuildHasher for HashSeed {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.0);
        hasher
    }
}

/// The locks read from the healthy nodes in order to restore a recovering node, by key.
pub struct SourceNodeLocks {
    names: LockKeyMap<ObservedLockValues>,
    thresholds: RecoveryThresholds,
    tombstones: Arc<Tombstones>,
    longest_lease: Duration,
}

impl SourceNodeLocks {
    /// Creates an empty collection for the locks that will be read from `sources` healthy nodes.
    pub fn new(sources: usize, quorum: Quorum, seed: HashSeed) -> Self {
        Self::with_tombstones(sources, quorum, seed, Arc::default())
    }

    /// Creates an empty collection that ignores leases which have already ended.
    ///
    /// `tombstones` lists the ended leases. It must have been read from the same nodes, before the
    /// locks.
    pub fn with_tombstones(
        sources: usize,
        quorum: Quorum,
        seed: HashSeed,
        tombstones: Arc<Tombstones>,
    ) -> Self {
        let block = key_recovery_plan::threshold(sources, quorum);
        Self {
            names: HashMap::with_hasher(seed),
            thresholds: RecoveryThresholds { block, quorum: quorum.size() },
            tombstones,
            longest_lease: Duration::MAX,
        }
    }

    /// Sets `max_ttl` plus drift, by which the values of other programs are recognized.
    pub fn with_longest_lease(self, longest_lease: Duration) -> Self {
        Self { longest_lease, ..self }
    }

    /// Records what the healthy node `source` stores under `key`. Duplicates are harmless.
    ///
    /// `endless_ms` is the remaining time to assume for a lease that has no expiry.
    pub fn add(&mut self, source: NodeIndex, key: Arc<str>, stored: &StoredLock, endless_ms: u64) {
        if let Some(copies) =
            ObservedLockValue::from_source(source, stored, endless_ms, self.longest_lease)
            && let Some(copies) = copies.unless_ended(&key, &self.tombstones)
        {
            self.names.entry(key).or_default().add(copies);
        }
    }

    /// Adds keys to check during recovery, even if no healthy node stores them.
    ///
    /// Such keys might exist only on the recovering node.
    pub fn include_names<'a>(&mut self, names: impl Iterator<Item = &'a Arc<str>>) {
        for name in names {
            self.names.entry(name.clone()).or_default();
        }
    }

    /// Returns all keys, in arbitrary order.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.names.keys()
    }

    /// Splits the collection into chunks of at most `size` keys.
    pub fn into_chunks(self, size: usize) -> impl Iterator<Item = Self> {
        let Self { names, thresholds, tombstones, longest_lease } = self;
        let seed = *names.hasher();
        let mut names = names.into_iter();

        std::iter::from_fn(move || {
            let mut chunk = Self {
                names: HashMap::with_capacity_and_hasher(size, seed),
                thresholds,
                tombstones: tombstones.clone(),
                longest_lease,
            };
            chunk.names.extend(names.by_ref().take(size));
            if chunk.is_empty() { None } else { Some(chunk) }
        })
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.names.len()
    }

    /// Returns the number of values under all keys, which determines the cost of planning.
    pub fn value_count(&self) -> usize {
        self.names.values().map(ObservedLockValues::len).sum()
    }

    /// Returns whether the collection has no keys.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Returns the keys under which the healthy nodes store conflicting values. The recovering node
    /// must block each of them with a [guard](crate::lease::resync_guard).
    pub fn disputed(&self) -> Vec<Arc<str>> {
        self.names
            .iter()
            .filter(|(_, copies)| copies.is_disputed(self.thresholds))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Replaces the entries for `keys` with the results of a later read. Removes the keys that the
    /// later read did not find.
    pub fn replace(&mut self, keys: &[Arc<str>], mut reread: Self) {
        for key in keys {
            if let Some(found) = reread.names.remove(key) {
                self.names.insert(key.clone(), found);
            } else {
                self.names.remove(key);
            }
        }
    }
}

/// A write to one key of a recovering node. `Debug` omits the value, which is the holder's secret.
#[derive(Clone, PartialEq, Eq)]
pub enum ResyncOp {
    /// Store this exclusive value for the given number of milliseconds.
    Hold(Arc<str>, u64),
    /// Delete the key if it still has this value.
    Drop(Arc<str>),
    /// Add this shared holder for the given number of milliseconds.
    Share(Arc<str>, u64),
    /// Remove this shared holder.
    Unshare(Arc<str>),
}

impl std::fmt::Debug for ResyncOp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Hold(_, ms) => write!(f, "Hold(secret, {ms})"),
            Self::Drop(_) => f.write_str("Drop(secret)"),
            Self::Share(_, ms) => write!(f, "Share(secret, {ms})"),
            Self::Unshare(_) => f.write_str("Unshare(secret)"),
        }
    }
}

/// This proxy's record of the locks that a recovering node currently stores.
pub struct ResyncState {
    /// The values of exclusive locks.
    exclusive: LockKeyMap<RecoveredValue>,
    /// The holders of each shared lock.
    ///
    /// A holder's flag is `true` once this recovery has written it to the node, with its expiry.
    shared: LockKeyMap<BTreeMap<Arc<str>, bool>>,
}

struct RecoveredValue {
    text: Arc<str>,
    /// Whether this recovery has written the value to the node.
    ///
    /// The write also sets the expiry that was read from the healthy nodes.
    is_synced: bool,
}

impl ResyncState {
    /// Creates the state of a node with no known locks.
    pub fn new(seed: HashSeed) -> Self {
        Self { exclusive: HashMap::with_hasher(seed), shared: HashMap::with_hasher(seed) }
    }

    /// Records a value that the recovering node stored before its recovery began. The value is
    /// later deleted, unless the healthy nodes store it too.
    pub fn record_existing(&mut self, key: Arc<str>, stored: &StoredLock) {
        let Some(text) = complete_text(stored) else { return };
        if stored.shared_holders > 0 {
            self.shared.entry(key).or_default().insert(text.into(), false);
        } else {
            self.exclusive.insert(key, RecoveredValue { text: text.into(), is_synced: false });
        }
    }

    /// Returns the keys that the recovering node is known to store.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.exclusive.keys().chain(self.shared.keys())
    }

    /// Moves the entries for the given keys into a new state, so that they can be resynced
    /// separately.
    pub fn take<'a>(&mut self, names: impl Iterator<Item = &'a Arc<str>>) -> Self {
        let mut taken = Self::new(*self.exclusive.hasher());
        for name in names {
            taken.exclusive.extend(self.exclusive.remove_entry(name));
            taken.shared.extend(self.shared.remove_entry(name));
        }
        taken
    }

    /// Records that the recovering node has applied these writes.
    pub fn record_applied(&mut self, ops: &[(Arc<str>, ResyncOp)]) {
        for (key, op) in ops {
            match op {
                ResyncOp::Hold(text, _) => {
                    self.shared.remove(key);
                    self.exclusive.insert(
                        key.clone(),
                        RecoveredValue { text: text.clone(), is_synced: true },
                    );
                }
                ResyncOp::Drop(_) => {
                    self.exclusive.remove(key);
                }
                ResyncOp::Share(text, _) => {
                    self.exclusive.remove(key);
                    self.shared.entry(key.clone()).or_default().insert(text.clone(), true);
                }
                ResyncOp::Unshare(text) => {
                    if let Some(holders) = self.shared.get_mut(key) {
                        holders.remove(text);
                    }
                }
            }
        }
    }

    /// Returns the writes that make the recovering node match `held`, the locks on the healthy
    /// nodes.
    ///
    /// `random_suffix` generates the random part of a guard, which blocks a key whose holder is
    /// unknown.
    pub fn next_writes(
        &self,
        held: &SourceNodeLocks,
        mut random_suffix: impl FnMut() -> Arc<str>,
    ) -> Vec<(Arc<str>, ResyncOp)> {
        let on_sources = held.names.iter().map(|(key, copies)| (key, copies.plan(held.thresholds)));
        let gone = self
            .names()
            .filter(|key| !held.names.contains_key(*key))
            .map(|key| (key, KeyRecoveryPlan::Empty));

        let mut ops = Vec::new();
        for (key, plan) in on_sources.chain(gone) {
            for op in self.writes(key, plan, &mut random_suffix) {
                ops.push((key.clone(), op));
            }
        }
        ops
    }

    fn writes(
        &self,
        key: &str,
        plan: KeyRecoveryPlan,
        random: impl FnOnce() -> Arc<str>,
    ) -> Vec<ResyncOp> {
        let stored = self.exclusive.get(key);
        let written = stored.filter(|known| known.is_synced).map(|known| &known.text);

        match plan {
            KeyRecoveryPlan::Empty => {
                let deletion = stored.map(|known| ResyncOp::Drop(known.text.clone()));
                deletion.into_iter().chain(self.set_writes(key, BTreeMap::new())).collect()
            }
            KeyRecoveryPlan::Exclusive(value, _) if written == Some(&value) => Vec::new(),
            KeyRecoveryPlan::Exclusive(value, ms) => vec![ResyncOp::Hold(value, rounded_up(ms))],
            KeyRecoveryPlan::Guard(_)
                if written.is_some_and(|value| value.starts_with(resync_guard::PREFIX)) =>
            {
                Vec::new()
            }
            KeyRecoveryPlan::Guard(ms) => {
                let guard = format!("{}{}", resync_guard::PREFIX, random());
                vec![ResyncOp::Hold(guard.into(), rounded_up(ms))]
            }
            KeyRecoveryPlan::Shared { mut holders, guard_ms } => {
                if let Some(ms) = guard_ms {
                    holders.insert(resync_guard::SHARED.into(), ms);
                }
                self.set_writes(key, holders)
            }
        }
    }

    /// Returns the writes that make `members` the holders of the shared lock `key`. Additions come
    /// before removals.
    fn set_writes(&self, key: &str, members: BTreeMap<Arc<str>, u64>) -> Vec<ResyncOp> {
        let stored = self.shared.get(key);
        let removed = stored
            .into_iter()
            .flat_map(BTreeMap::keys)
            .filter(|value| !members.contains_key(*value));
        let removals: Vec<ResyncOp> = removed.cloned().map(ResyncOp::Unshare).collect();

        // A second proxy may have removed the member that replaces a removed one, so all members
        // are written again before a removal.
        let rewrites_all = !removals.is_empty();
        let mut writes = Vec::new();
        for (value, ms) in members {
            let is_written = stored.is_some_and(|stored| stored.get(&value) == Some(&true));
            if rewrites_all || !is_written {
                writes.push(ResyncOp::Share(value, rounded_up(ms)));
            }
        }

        writes.extend(removals);
        writes
    }

    /// Returns the last writes of a node's recovery, which only remove ended leases.
    ///
    /// The healthy nodes in `held` determine which leases have ended.
    ///
    /// The final pass stores no new values, because no later pass would remove a value that was
    /// released in the meantime. A key whose value has changed keeps the content from the previous
    /// pass, which is safe.
    pub fn final_writes(&self, held: &SourceNodeLocks) -> Vec<(Arc<str>, ResyncOp)> {
        let writes = self.next_writes(held, Arc::default);
        writes
            .chunk_by(|a, b| a.0 == b.0)
            .filter(|of_key| !of_key.iter().any(|(key, op)| self.stores_new_value(key, op)))
            .flatten()
            .cloned()
            .collect()
    }

    fn stores_new_value(&self, key: &str, op: &ResyncOp) -> bool {
        match op {
            ResyncOp::Hold(..) => true,
            ResyncOp::Share(value, _) => {
                self.shared.get(key).is_none_or(|stored| !stored.contains_key(value))
            }
            ResyncOp::Drop(_) | ResyncOp::Unshare(_) => false,
        }
    }
}

/// Adds one millisecond to a remaining TTL, because Redis's `PTTL` rounds down.
fn rounded_up(ms: u64) -> u64 {
    ms.saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a lock value. Different labels give different leases.
    fn lease(label: &str) -> Arc<str> {
        let key =
            label.bytes().fold(0u64, |key, byte| key.wrapping_mul(31).wrapping_add(byte.into()));
        format!("{key:024x}00000000;{label}").into()
    }

    fn stored(value: &str, left_ms: u64) -> StoredLock {
        StoredLock {
            value: Some(lease(value).as_bytes().into()),
            left_ms: Some(left_ms),
            shared_holders: 0,
        }
    }

    /// Returns the locks read from two sources in a cluster of three nodes.
    fn held(locks: &[(&str, &str, u64)]) -> SourceNodeLocks {
        on_sources(3, 2, locks)
    }

    /// Returns the locks read from `by` sources. Each lock comes from a different source.
    fn on_sources(nodes: usize, by: usize, locks: &[(&str, &str, u64)]) -> SourceNodeLocks {
        let mut held = SourceNodeLocks::new(by, Quorum::of(nodes).unwrap(), HashSeed::default());
        let numbered = locks.iter().enumerate();
        numbered.for_each(|(member, (key, value, left_ms))| {
            held.add(member, (*key).into(), &stored(value, *left_ms), 9_000)
        });
        held
    }

    fn apply_writes(state: &mut ResyncState, held: &SourceNodeLocks) -> Vec<(Arc<str>, ResyncOp)> {
        let mut next = state.next_writes(held, || "random".into());
        next.sort_unstable_by_key(|(key, _)| key.clone());
        state.record_applied(&next);
        next
    }

    #[test]
    fn resync_in_chunks_produces_the_same_writes() {
        let mut found = ResyncState::new(HashSeed(1));
        ["7", "99", "old"]
            .iter()
            .for_each(|key| found.record_existing((*key).into(), &stored("before", 5_000)));
        let mut all = SourceNodeLocks::new(2, Quorum::of(3).unwrap(), HashSeed(1));
        (0..100).for_each(|key| all.add(0, key.to_string().into(), &stored("1", 50), 9_000));
        all.include_names(found.names());
        let (mut held, mut dropped, mut parts) = (0, Vec::new(), 0);
        for part in all.into_chunks(30) {
            parts += 1;
            let state = found.take(part.names());
            for (key, resync_op) in state.next_writes(&part, || "random".into()) {
                match resync_op {
                    ResyncOp::Hold(..) => held += 1,
                    ResyncOp::Drop(_) => dropped.push(key),
                    shared => panic!("unexpected write to a shared lock: {shared:?}"),
                }
            }
        }
        assert_eq!((parts, held, dropped), (4, 100, vec!["old".into()]));
        assert_eq!(found.names().count(), 0);
    }

    #[test]
    fn each_lock_gets_the_longest_expiry_of_its_sources() {
        let writes = apply_writes(
            &mut ResyncState::new(HashSeed::default()),
            &held(&[("a", "1", 50), ("a", "1", 70), ("b", "2", 5)]),
        );
        assert_eq!(
            writes,
            [
                ("a".into(), ResyncOp::Hold(lease("1"), 71)),
                ("b".into(), ResyncOp::Hold(lease("2"), 6))
            ]
        );
    }

    #[test]
    fn a_later_read_replaces_and_removes_values() {
        let mut state = ResyncState::new(HashSeed::default());
        apply_writes(&mut state, &held(&[("a", "1", 50), ("b", "2", 50)]));
        let next = apply_writes(&mut state, &held(&[("a", "3", 50)]));
        assert_eq!(
            next,
            [
                ("a".into(), ResyncOp::Hold(lease("3"), 51)),
                ("b".into(), ResyncOp::Drop(lease("2")))
            ]
        );
        assert_eq!(apply_writes(&mut state, &held(&[("a", "3", 40)])), []);
    }

    #[test]
    fn existing_values_stay_only_if_the_sources_store_them() {
        let mut state = ResyncState::new(HashSeed::default());
        state.record_existing("a".into(), &stored("1", 5));
        state.record_existing("old".into(), &stored("2", 5_000));
        let next = apply_writes(&mut state, &held(&[("a", "1", 50)]));
        assert_eq!(
            next,
            [
                ("a".into(), ResyncOp::Hold(lease("1"), 51)),
                ("old".into(), ResyncOp::Drop(lease("2")))
            ]
        );
    }

    #[test]
    fn neither_of_two_conflicting_values_is_copied() {
        let mut two = held(&[("a", "loser", 50), ("a", "winner", 70), ("b", "2", 50)]);
        assert_eq!(two.disputed(), ["a".into()]);
        let mut state = ResyncState::new(HashSeed::default());
        let first = apply_writes(&mut state, &two);
        assert_eq!(first[0], ("a".into(), ResyncOp::Hold("blocked:random".into(), 71)));
        assert_eq!(apply_writes(&mut state, &two), [], "the guard is written only once");
        two.replace(&["a".into()], held(&[("a", "winner", 60)]));
        assert_eq!(
            apply_writes(&mut state, &two),
            [("a".into(), ResyncOp::Hold(lease("winner"), 61))]
        );
    }

    #[test]
    fn shared_holders_are_copied_unless_an_exclusive_lease_conflicts() {
        let sharing = |by: &[(usize, &str)], exclusive: &[(usize, &str)]| {
            let mut held = SourceNodeLocks::new(4, Quorum::of(5).unwrap(), HashSeed::default());
            for (node, value) in by {
                held.add(
                    *node,
                    "a".into(),
                    &StoredLock { shared_holders: 2, ..stored(value, 50) },
                    9_000,
                );
            }
            exclusive
                .iter()
                .for_each(|(node, value)| held.add(*node, "a".into(), &stored(value, 50), 9_000));
            held
        };
        let resync = |state: &mut ResyncState, held| {
            let mut writes: Vec<ResyncOp> =
                apply_writes(state, &held).into_iter().map(|(_, resync_op)| resync_op).collect();
            writes.sort_by_key(|resync_op| {
                format!(
                    "{resync_op:?}{}",
                    matches!(resync_op, ResyncOp::Share(text, _) if *text == lease("2"))
                )
            });
            writes
        };
        let (share, one) = (|text: &str| ResyncOp::Share(lease(text), 51), [(0, "1"), (1, "1")]);
        let mut recovering = ResyncState::new(HashSeed::default());
        recovering.record_existing(
            "a".into(),
            &StoredLock { shared_holders: 1, ..stored("left behind", 50) },
        );
        let both = [(0, "1"), (1, "1"), (1, "2"), (2, "2"), (3, "lost")];
        assert_eq!(
            resync(&mut recovering, sharing(&both, &[])),
            [share("1"), share("2"), ResyncOp::Unshare(lease("left behind"))]
        );
        assert_eq!(resync(&mut recovering, sharing(&both, &[(3, "late")])), []);
        assert_eq!(
            resync(&mut recovering, sharing(&one, &[])),
            [share("1"), ResyncOp::Unshare(lease("2"))]
        );
        let disputed = sharing(&one, &[(2, "3"), (3, "3")]);
        assert_eq!(disputed.disputed(), ["a".into()]);
        assert_eq!(
            resync(&mut recovering, disputed),
            [ResyncOp::Hold("blocked:random".into(), 51)]
        );
        assert_eq!(resync(&mut recovering, sharing(&one, &[])), [share("1")]);
    }

    #[test]
    fn the_last_read_keeps_a_shared_lease_whose_value_has_changed() {
        let sharing = |names: &[&str]| {
            let mut held = held(&[]);
            names.iter().for_each(|name| {
                held.add(0, "a".into(), &StoredLock { shared_holders: 1, ..stored(name, 50) }, 0)
            });
            held
        };
        let mut state = ResyncState::new(HashSeed::default());
        apply_writes(&mut state, &sharing(&["original"]));
        assert_eq!(state.final_writes(&sharing(&["adopted"])), []);
        assert_eq!(
            state.final_writes(&sharing(&[])),
            [("a".into(), ResyncOp::Unshare(lease("original")))]
        );
    }

    #[test]
    fn a_truncated_value_gets_a_guard() {
        let long = "x".repeat(256);
        let held = held(&[("a", &long, 5), ("a", &long, 5)]);
        assert_eq!(held.disputed(), []);
        assert_eq!(
            apply_writes(&mut ResyncState::new(HashSeed::default()), &held),
            [("a".into(), ResyncOp::Hold("blocked:random".into(), 6))]
        );
    }
}
