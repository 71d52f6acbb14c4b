//! Decides how to restore one lock key on a node that has lost its data.
//!
//! See `docs/design/protocol/recovery.md`, "Resync rules".
//!
//! The source nodes are the healthy nodes from which the locks are copied. A valid lease is on at
//! least a threshold number of them, but not always as the same value: an adoption, revocation or
//! minimum hold might have reached only some. Therefore a key stays empty only if fewer sources
//! than the threshold store *any lock* under it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::foreign_value::is_foreign;
use crate::lease::LockValue;
use crate::lease::identity::{LeaseForm, LeaseIdentity, LeaseSecret};
use crate::lease::resync_guard::is_guard;
use crate::lease::tombstone::Tombstones;
use crate::quorum::node_incarnation::NodeSet;
use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::StoredLock;

/// The longest value that the scan script returns in full. redlockd never writes a longer one.
const MAX_VALUE_BYTES: usize = 255;

/// Returns the minimum number of copies that a valid lease has among `sources` healthy nodes.
///
/// Recovery ignores keys with fewer copies.
///
/// The result also covers leases granted under a node list with one node more or fewer, so resync
/// does not need to know whether the list is changing.
pub(crate) fn threshold(sources: usize, quorum: Quorum) -> usize {
    let mut copies = quorum.min_copies();
    if mutant!("resync-ignores-previous-list") {
        copies = quorum.size();
    }

    (copies + sources).saturating_sub(quorum.listed()).max(1)
}

/// The numbers of copies on healthy nodes that recovery requires to block or restore a lock.
#[derive(Clone, Copy)]
pub(super) struct RecoveryThresholds {
    /// The number of healthy nodes that must have a key for recovery to keep it locked.
    ///
    /// See [`threshold`].
    pub block: usize,
    /// The number of healthy nodes that must store a lease that may have ended, before it is copied
    /// to the recovering node.
    pub quorum: usize,
}

/// Returns the stored value, unless it is binary or might have been truncated.
pub(super) fn complete_text(stored: &StoredLock) -> Option<&str> {
    let value = stored.value.as_deref()?;
    if value.len() > MAX_VALUE_BYTES {
        return None;
    }
    std::str::from_utf8(value).ok()
}

/// A lock value found during a node's recovery, and the healthy nodes that store it.
#[derive(Clone)]
pub(super) struct ObservedLockValue {
    /// The lock value to copy to the recovering node, or `None` if it must not be copied.
    ///
    /// A value is not copied if it is binary, truncated or a [guard](crate::lease::resync_guard).
    value: Option<Arc<str>>,
    /// The stored bytes, if another program wrote them.
    foreign: Option<Arc<[u8]>>,
    is_shared: bool,
    /// The lease that the value belongs to. `None` for another library's lock or other data.
    ///
    /// The lease's state (active, revoked or minimum hold) is the most advanced one on any healthy
    /// node.
    identity: Option<LeaseIdentity>,
    /// Whether the tombstones leave open if the lease has ended.
    is_in_doubt: bool,
    outlasts_leases: bool,
    sources: NodeSet,
    /// The longest remaining TTL of the value on any node that stores it, in milliseconds.
    left_ms: u64,
}

impl ObservedLockValue {
    /// Classifies the value that one healthy node stores under a key. Returns `None` for data that
    /// cannot be a lock.
    ///
    /// `endless_ms` is the time to assume for a redlockd value whose expiry has been removed.
    /// `longest_lease` is `max_ttl` plus drift.
    pub(crate) fn from_source(
        source: NodeIndex,
        stored: &StoredLock,
        endless_ms: u64,
        longest_lease: Duration,
    ) -> Option<Self> {
        let bytes = stored.value.as_ref()?;
        let foreign = is_foreign(stored, longest_lease).then(|| bytes.clone());
        let text = complete_text(stored).filter(|text| !is_guard(text.as_bytes()));
        let lease = text.filter(|_| foreign.is_none()).and_then(LockValue::parse);

        let left_ms = match stored.left_ms {
            Some(left_ms) => left_ms,
            None if lease.is_some() => endless_ms,
            // A foreign key that never expires is application data.
            None => return None,
        };

        Some(Self {
            left_ms,
            value: text.map(Arc::from),
            foreign,
            is_shared: stored.shared_holders > 0,
            identity: lease.as_ref().map(LockValue::identity),
            is_in_doubt: false,
            outlasts_leases: Duration::from_millis(left_ms) > longest_lease,
            sources: NodeSet::default().with(source),
        })
    }

    /// Returns this value, or `None` if a tombstone shows that its lease has ended.
    ///
    /// Only the tombstones of the Redis key `key` apply. They can also mark the lease as revoked,
    /// or shorten it.
    pub(crate) fn unless_ended(mut self, key: &str, tombstones: &Tombstones) -> Option<Self> {
        self.is_in_doubt = tombstones.has_overflowed();
        if let Some(identity) = &mut self.identity {
            self.is_in_doubt |= tombstones.is_in_doubt(key, identity);
            self.is_in_doubt |= tombstones.may_be_pruned(key, identity, self.outlasts_leases);
            self.left_ms = tombstones.left_ms(key, identity, self.left_ms);
            identity.form = tombstones.form_of(key, identity)?;
        }
        Some(self)
    }

    /// Returns the grouping key that identifies copies of the same lock.
    ///
    /// This is the lease secret for a lease, and the bytes of a foreign value. All guards form one
    /// group.
    fn group(&self) -> (Option<LeaseSecret>, Option<&[u8]>) {
        (self.identity.map(|identity| identity.key), self.foreign.as_deref())
    }

    /// Returns whether the value may be a lock. A foreign value on a single server is more likely
    /// application data, which must neither spread nor be replaced by a guard.
    fn may_be_lock(&self) -> bool {
        self.foreign.is_none() || self.sources.count() > 1
    }

    /// Returns the lock value to write to the recovering node.
    ///
    /// This is the newest value of the lease. It is marked as revoked or released if any source
    /// node has recorded that.
    fn value_to_copy(&self) -> Option<Arc<str>> {
        let value = self.value.clone()?;
        let form = self.identity.map_or(LeaseForm::Active, |identity| identity.form);
        if form == LeaseForm::Active {
            return Some(value);
        }

        let lease = LockValue::parse(&value)?;
        if lease.identity().form == form {
            return Some(value);
        }
        Some(lease.in_form(form).as_str().into())
    }

    fn is_copied(&self, thresholds: RecoveryThresholds) -> bool {
        // A copy must not give an ended lease a quorum.
        let needed = if self.is_in_doubt { thresholds.quorum } else { thresholds.block };
        self.value.is_some() && self.sources.count() >= needed
    }

    fn merge(&mut self, other: &Self) {
        if let (Some(known), Some(found)) = (self.identity, other.identity) {
            debug_assert!(known.key == found.key, "only copies of one lease are merged");

            // The previous session can still release an earlier version.
            let is_later = found.is_later_than(&known);
            if is_later {
                self.value.clone_from(&other.value);
                self.is_in_doubt = other.is_in_doubt;
            }

            // A form never moves back, so the latest form of any version applies.
            let mut merged = if is_later { found } else { known };
            merged.form = known.form.max(found.form);
            self.identity = Some(merged);
        }

        self.sources = other.sources.iter().fold(self.sources, NodeSet::with);
        self.left_ms = self.left_ms.max(other.left_ms);

        // A lease is shared once its downgrade has begun. A guard is shared only if all that it
        // replaces is shared.
        self.is_shared = if self.value.is_some() {
            self.is_shared || other.is_shared
        } else {
            self.is_shared && other.is_shared
        };
    }
}

/// The values that the healthy nodes store under one lock key. Recovery uses them to decide what to
/// restore.
#[derive(Default)]
pub(super) struct ObservedLockValues(Vec<ObservedLockValue>);

/// The state to restore for one lock key on a recovering node. Times are in milliseconds.
pub(super) enum KeyRecoveryPlan {
    Empty,
    Exclusive(Arc<str>, u64),
    /// A shared lock, with the remaining TTL of each holder in milliseconds.
    ///
    /// `guard_ms` is the TTL of the guard that stands in for holders that could not be identified.
    Shared {
        holders: BTreeMap<Arc<str>, u64>,
        guard_ms: Option<u64>,
    },
    /// A guard with this TTL.
    Guard(u64),
}

impl ObservedLockValues {
    pub(crate) fn add(&mut self, copies: ObservedLockValue) {
        // There can be millions of keys, and nearly all have one value.
        match self.0.first_mut() {
            None => self.0 = vec![copies],
            Some(first) if first.value == copies.value && first.foreign == copies.foreign => {
                first.merge(&copies)
            }
            Some(_) => self.0.push(copies),
        }
    }

    /// Returns the number of recorded values.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns one entry for each lease or foreign value, with all its copies merged.
    fn merged(&self) -> impl Iterator<Item = ObservedLockValue> {
        let mut by_value = BTreeMap::<_, ObservedLockValue>::new();
        for copies in &self.0 {
            by_value
                .entry(copies.group())
                .and_modify(|all| all.merge(copies))
                .or_insert_with(|| copies.clone());
        }
        by_value.into_values()
    }

    /// Returns the guard that replaces the values that are not copied, if they need one.
    fn guard_for(
        uncopied: Vec<ObservedLockValue>,
        thresholds: RecoveryThresholds,
    ) -> Option<ObservedLockValue> {
        let mut guard: Option<ObservedLockValue> = None;
        for copies in uncopied {
            let anonymous = ObservedLockValue { value: None, identity: None, ..copies };
            match &mut guard {
                Some(guard) => guard.merge(&anonymous),
                None => guard = Some(anonymous),
            }
        }

        // A valid lease can seem to be on too few nodes, for example because an earlier resync left
        // a guard in its place. The threshold therefore applies to all these values together.
        guard.filter(|guard| guard.sources.count() >= thresholds.block)
    }

    pub(crate) fn plan(&self, thresholds: RecoveryThresholds) -> KeyRecoveryPlan {
        let locks = self.merged().filter(ObservedLockValue::may_be_lock);
        let (leases, uncopied): (Vec<_>, Vec<_>) =
            locks.partition(|copies| copies.is_copied(thresholds));
        let guard = Self::guard_for(uncopied, thresholds);

        let needed = leases.iter().chain(&guard);
        let Some(longest_ms) = needed.clone().map(|copies| copies.left_ms).max() else {
            return KeyRecoveryPlan::Empty;
        };

        let mut values =
            leases.iter().filter_map(|lease| Some((lease.value_to_copy()?, lease.left_ms)));
        if needed.clone().all(|copies| copies.is_shared) {
            return KeyRecoveryPlan::Shared {
                holders: values.collect(),
                guard_ms: guard.map(|guard| guard.left_ms),
            };
        }

        // Copying one of two conflicting values could give a failed attempt a quorum.
        let has_conflict = needed.count() > 1;
        match values.next() {
            Some((value, left_ms)) if !has_conflict => KeyRecoveryPlan::Exclusive(value, left_ms),
            _ => KeyRecoveryPlan::Guard(longest_ms),
        }
    }

    /// Returns whether the healthy nodes store conflicting values under this key.
    ///
    /// The recovering node then needs a guard that blocks the key. Reading the key again might
    /// resolve the conflict.
    pub(crate) fn is_disputed(&self, thresholds: RecoveryThresholds) -> bool {
        self.0.len() > 1
            && matches!(
                self.plan(thresholds),
                KeyRecoveryPlan::Guard(_) | KeyRecoveryPlan::Shared { guard_ms: Some(_), .. }
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans a key from one word per source. `a` to `f` are leases, `g` is a guard, `x` to `z`
    /// are foreign, `z` is truncated, and upper case is a set member. Source i has 10 + i ms left.
    fn plan(nodes: usize, sources: &str) -> String {
        let mut key = ObservedLockValues::default();
        for (source, word) in sources.split(' ').enumerate() {
            for letter in word.chars().filter(|letter| *letter != '-') {
                let value = match letter {
                    'g' => format!("blocked:{source:032x}"),
                    'G' => crate::lease::resync_guard::SHARED.to_owned(),
                    'z' => "z".repeat(MAX_VALUE_BYTES + 1),
                    _ => letter.to_ascii_lowercase().to_string().repeat(32),
                };
                let (left_ms, shared_holders) =
                    (Some(10 + source as u64), letter.is_uppercase().into());
                key.add(
                    ObservedLockValue::from_source(
                        source,
                        &StoredLock {
                            value: Some(value.as_bytes().into()),
                            left_ms,
                            shared_holders,
                        },
                        0,
                        Duration::MAX,
                    )
                    .unwrap(),
                );
            }
        }
        let block = threshold(sources.split(' ').count(), Quorum::of(nodes).unwrap());
        match key.plan(RecoveryThresholds { block, quorum: nodes / 2 + 1 }) {
            KeyRecoveryPlan::Empty => "-".to_owned(),
            KeyRecoveryPlan::Exclusive(value, ms) => format!("{}{ms}", &value[..1]),
            KeyRecoveryPlan::Guard(ms) => format!("g{ms}"),
            KeyRecoveryPlan::Shared { holders, guard_ms } => {
                let holders =
                    holders.iter().map(|(value, ms)| format!("{}{ms}", value[..1].to_uppercase()));
                holders.chain(guard_ms.map(|ms| format!("G{ms}"))).collect()
            }
        }
    }

    #[track_caller]
    fn assert_plans(nodes: usize, cases: &[(&str, &str)]) {
        for (sources, expected) in cases {
            assert_eq!(plan(nodes, sources), *expected, "{nodes} nodes, sources {sources}");
        }
    }

    #[test]
    fn a_lease_is_copied_only_if_a_quorum_may_hold_it() {
        assert_plans(3, &[("a -", "a10"), ("a a", "a11"), ("AB B", "A10B11")]);
        assert_plans(
            5,
            &[
                ("a - - -", "-"),
                ("aa - - -", "-"),
                ("a a - b", "a11"),
                ("a - -", "a10"),
                ("g - - -", "-"),
            ],
        );
    }

    #[test]
    fn a_lease_stored_as_different_values_is_protected() {
        assert_plans(
            5,
            &[
                ("a b - -", "g11"),
                ("a g - -", "g11"),
                ("a A - -", "A11"),
                ("A b - -", "g11"),
                ("a a b c", "g13"),
            ],
        );
        assert_plans(
            5,
            &[("A B - -", "G11"), ("AB A C -", "A11G12"), ("G A - -", "G11"), ("G g - -", "g11")],
        );
    }

    #[test]
    fn conflicting_values_get_only_a_guard() {
        assert_plans(3, &[("a b", "g11"), ("a g", "g11"), ("a B", "g11"), ("a G", "g11")]);
        assert_plans(5, &[("a b b a", "g13"), ("a b -", "g11"), ("A A b c", "g13")]);
    }

    #[test]
    fn the_threshold_covers_a_list_with_one_node_more_or_fewer() {
        for nodes in 3..=9_usize {
            let quorum = Quorum::of(nodes).unwrap();
            // A removed node may have been part of the lease's quorum.
            let copies = ((nodes - 1) / 2 + 1).min(nodes.div_ceil(2)).min(quorum.size());
            for sources in quorum.size()..nodes {
                assert_eq!(
                    threshold(sources, quorum),
                    copies - (nodes - sources),
                    "{sources} of {nodes}"
                );
            }
        }
        assert_plans(4, &[("a - -", "a10")]);
    }

    #[test]
    fn data_of_other_programs_does_not_spread() {
        assert_plans(3, &[("x -", "-"), ("x y", "-"), ("x a", "a11"), ("x x", "x11")]);
        assert_plans(
            3,
            &[("z -", "-"), ("z x", "-"), ("z g", "g11"), ("g z", "g10"), ("z z", "g11")],
        );
        assert_plans(5, &[("x - - -", "-")]);
        let is_lock = |value: Option<&str>, left_ms| {
            ObservedLockValue::from_source(
                0,
                &StoredLock {
                    value: value.map(|text| text.as_bytes().into()),
                    left_ms,
                    shared_holders: 0,
                },
                9,
                Duration::MAX,
            )
            .is_some()
        };
        let digest = "a".repeat(32);
        assert!(!is_lock(None, Some(5)), "another type");
        assert!(
            !is_lock(Some("data"), None)
                && !is_lock(Some("blocked:yes"), None)
                && !is_lock(Some(&digest), None)
        );
        assert!(is_lock(Some(&format!("{digest};owner")), None));
    }
}
