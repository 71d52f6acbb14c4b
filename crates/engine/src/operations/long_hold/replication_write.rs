//! Computes the write that brings one node's copy of a [long hold](super) up to date.

use std::sync::Arc;

use super::copy_comparison::{LockValuesByNode, lease_of, text_of};
use super::{Hold, HoldEvidence, READ_SKEW_MS};
use crate::lease::LockValue;
use crate::lease::identity::{LeaseForm, LeaseIdentity, is_later_version};
use crate::quorum::NodeIndex;
use crate::voting::reply::StoredLock;

/// The desired content of one lock key on every node: a particular [long hold](super), or none.
pub struct DesiredHoldState<'a> {
    /// The hold to store, which may come from another group of nodes. `None` if there is none.
    pub hold: Option<Hold>,
    /// The replies that show whether a stored hold has ended and can be deleted.
    ///
    /// `None` if no node group can decide that now. Nothing is deleted in that case.
    pub witness: Option<&'a LockValuesByNode<'a>>,
    /// The longest validity of any lease, in milliseconds. No key's TTL is reduced below this.
    pub longest_lease_ms: u64,
}

/// A compare-and-swap that stores a long hold on a node and adds it to the node's index of holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldWrite {
    /// The value to store.
    pub value: LockValue,
    /// The value that the key must have, or `None` if the key must be missing.
    pub replaces: Option<Arc<str>>,
    /// The lower limit for the key's TTL after the write, in milliseconds.
    pub min_ms: u64,
    /// The upper limit for the key's TTL after the write, in milliseconds. With `None`, the TTL is
    /// never reduced.
    pub max_ms: Option<u64>,
    /// Whether a missing key might mean that the lock was released.
    ///
    /// If set, the node refuses the write when the hold is in its index but the key is missing.
    pub may_be_released: bool,
}

impl HoldWrite {
    /// Returns whether a node refused this write because the hold's own lease has changed since it
    /// was read. `found` is the content that the node returned.
    ///
    /// A new read then leads to another write. Any other value keeps refusing the same one.
    pub fn is_outdated(&self, found: &StoredLock) -> bool {
        let replaced = self.replaces.as_ref().and_then(|old| LeaseIdentity::of(old.as_bytes()));
        let secret = self.value.identity().key;
        [replaced, lease_of(found)].into_iter().flatten().any(|lease| lease.key == secret)
    }
}

/// The write that makes one node's copy of a [long hold](super) match a [`DesiredHoldState`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeHoldUpdate {
    /// The node needs no write.
    Keep,
    /// Store the hold, because the node lacks it or has a stale copy.
    Store(HoldWrite),
    /// Delete this value, because it belongs to a hold that has ended.
    Delete(Arc<str>),
}

impl LockValuesByNode<'_> {
    /// Returns the write that `node` needs in order to match `goal`.
    pub fn step(&self, node: NodeIndex, goal: &DesiredHoldState<'_>) -> NodeHoldUpdate {
        let Some((stored, text)) = self.exclusive_value(node) else {
            return match &goal.hold {
                Some(hold) => goal.store(hold, None),
                None => NodeHoldUpdate::Keep,
            };
        };

        let lease = lease_of(stored).filter(|lease| self.is_indexed(lease));
        let has_ended = goal.witness.is_some_and(|witness| match &lease {
            Some(lease) => witness.has_ended(lease),
            None => stored.is_guard() && self.is_guard_unused(node),
        });
        let Some(hold) = &goal.hold else {
            return if has_ended {
                NodeHoldUpdate::Delete(text.into())
            } else {
                NodeHoldUpdate::Keep
            };
        };

        if let Some(copy) = lease_of(stored).filter(|copy| copy.key == hold.value.identity().key) {
            return self.correct_copy(node, (stored, text, copy), hold, goal);
        }

        let is_overruled = match hold.evidence {
            HoldEvidence::Possible | HoldEvidence::MayBePruned => false,
            HoldEvidence::Confirmed => stored.is_guard(),
            HoldEvidence::Surviving | HoldEvidence::Listed => {
                stored.is_guard() || LockValue::parse(text).is_some_and(|value| !value.is_bare())
            }
        };
        if has_ended || is_overruled || lease.is_some_and(|lease| self.has_ended(&lease)) {
            return goal.store(hold, Some(text));
        }

        let is_unconfirmed =
            matches!(hold.evidence, HoldEvidence::Possible | HoldEvidence::MayBePruned);
        let blocks_instead = match lease {
            Some(other) => self.is_confirmed(&other) || is_unconfirmed,
            None => stored.is_guard() && lasts(stored, hold),
        };
        // Any other value makes the write fail, unless it has gone by then.
        if blocks_instead { NodeHoldUpdate::Keep } else { goal.store(hold, None) }
    }

    /// Returns the node's lock and its value, unless it is shared or the value is not text.
    fn exclusive_value(&self, node: NodeIndex) -> Option<(&StoredLock, &str)> {
        let stored = self.nodes[node].as_ref()?.as_ref()?;
        if stored.shared_holders > 0 {
            return None;
        }
        Some((stored, text_of(stored)?))
    }

    /// Returns the write for a node that already has a copy of `hold`, which might be outdated.
    fn correct_copy(
        &self,
        node: NodeIndex,
        (stored, text, copy): (&StoredLock, &str, LeaseIdentity),
        hold: &Hold,
        goal: &DesiredHoldState<'_>,
    ) -> NodeHoldUpdate {
        // The best copy of a migration's source can be older than a copy in the destination.
        let best = hold.value.identity();
        let is_newer = copy.form > best.form
            || (copy.form == best.form && is_later_version(copy.version, best.version));
        let mut keeps_value = is_newer;
        if mutant!("stale-copies-stay") {
            keeps_value = true;
        }

        let mut hold = hold.clone();
        if keeps_value && let Some(value) = LockValue::parse(text) {
            hold.value = value;
        }

        let is_too_long = goal
            .max_ms(&hold)
            .is_some_and(|max_ms| stored.left_ms.is_none_or(|ms| ms > max_ms + READ_SKEW_MS));
        let is_equal = hold.value.as_str() == text && lasts(stored, &hold) && !is_too_long;
        let is_newer_release = is_newer && copy.form == LeaseForm::MinimumHold;
        let is_current = is_equal || is_newer_release;
        if is_current && self.index.nodes_listing(self.key, &copy).has(node) {
            return NodeHoldUpdate::Keep;
        }

        goal.store(&hold, Some(text))
    }
}

fn lasts(stored: &StoredLock, hold: &Hold) -> bool {
    stored.left_ms.is_none_or(|ms| ms + READ_SKEW_MS >= hold.left_ms)
}

impl DesiredHoldState<'_> {
    /// Returns the maximum TTL for a node's copy of `hold`, in milliseconds.
    ///
    /// Returns `None` until the lease has been released, because there is no limit before that.
    fn max_ms(&self, hold: &Hold) -> Option<u64> {
        if !hold.is_released() {
            return None;
        }

        // The release may have reached only one node, while a holder relies on an adopted version.
        Some(hold.left_ms.max(self.longest_lease_ms))
    }

    fn store(&self, hold: &Hold, replaces: Option<&str>) -> NodeHoldUpdate {
        NodeHoldUpdate::Store(HoldWrite {
            value: hold.value.clone(),
            replaces: replaces.map(Arc::from),
            min_ms: hold.left_ms,
            max_ms: self.max_ms(hold),
            // Only a revocation deletes a released lease, and it always leaves a tombstone.
            may_be_released: !(hold.is_released() && hold.evidence == HoldEvidence::Confirmed),
        })
    }
}
