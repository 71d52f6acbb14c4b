//! Tombstones, which keep a resync from restoring a lease that has ended (protocol section 6).
//!
//! If one source node stores a lease and another does not, either the grant or the release reached
//! only one of them. The lock keys look the same in both cases, so a tombstone records the second.
//! `lua/tombstones.lua` builds the same members.

use std::collections::BTreeMap;

use sha1::{Digest as _, Sha1};

use crate::lease::LockValue;
use crate::lease_identity::{LeaseForm, LeaseIdentity, LeaseKey, is_later_version};

/// The member that a node stores after it has dropped tombstones to stay within its limit.
const OVERFLOW_MARKER: &str = "overflow";

/// The way in which a lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TombstoneKind {
    /// A quorum has deleted one version of the lease. This covers the next version too, which a
    /// failed adoption can write to a minority.
    Released,
    /// The source group of a migration has deleted one version of the lease. That copy may have
    /// been stale, so later versions are not affected.
    ReleasedInSource,
    /// The lease was revoked or is in its minimum hold. It still blocks the lock.
    Closed,
    /// An operator deleted the lease, in every version and form.
    Deleted,
}

impl TombstoneKind {
    /// Returns the sorted set member that records the end of `value` under the Redis key `key`.
    pub fn member(self, key: &str, value: &LockValue) -> String {
        let identity = value.identity();
        let hash = lease_hash(key, identity.key);
        match self {
            Self::Released if !mutant!("release-spares-the-next-version") => {
                format!("r{hash:032x}{:08x}", identity.version.wrapping_add(1))
            }
            Self::Released | Self::ReleasedInSource => {
                format!("r{hash:032x}{:08x}", identity.version)
            }
            Self::Closed => format!("c{hash:032x}"),
            Self::Deleted => deletion_member(hash),
        }
    }
}

/// Returns the [`TombstoneKind::Deleted`] member of the lease with this hash.
pub(crate) fn deletion_member(hash: u128) -> String {
    format!("d{hash:032x}")
}

/// Hashes the Redis key too, because the keys of a hierarchical lock share one lease key.
pub(crate) fn lease_hash(key: &str, lease: LeaseKey) -> u128 {
    let digest = Sha1::new().chain_update(lease.to_hex()).chain_update(key).finalize();
    u128::from_be_bytes(std::array::from_fn(|at| digest[at]))
}

/// The tombstones of one lease under one key.
#[derive(Default)]
struct LeaseTombstones {
    /// The highest version that a release covers.
    released: Option<u32>,
    is_closed: bool,
    is_deleted: bool,
}

/// The tombstones that a resync has read from the source nodes.
#[derive(Default)]
pub struct Tombstones {
    leases: BTreeMap<u128, LeaseTombstones>,
    has_overflowed: bool,
}

impl Tombstones {
    /// Adds one member of a node's tombstone set. Ignores members in an unknown format.
    pub fn add(&mut self, member: &str) {
        self.has_overflowed |= member == OVERFLOW_MARKER && !mutant!("tombstone-overflow-ignored");
        let Some(hash) = member.get(1..33).and_then(|digits| u128::from_str_radix(digits, 16).ok())
        else {
            return;
        };
        let lease = self.leases.entry(hash).or_default();
        match (&member[..1], u32::from_str_radix(&member[33..], 16)) {
            ("r", Ok(version))
                if lease.released.is_none_or(|known| is_later_version(version, known)) =>
            {
                lease.released = Some(version);
            }
            ("c", _) => lease.is_closed = true,
            ("d", _) => lease.is_deleted = true,
            _ => {}
        }
    }

    /// Returns whether a source has dropped tombstones, so that any lease may have ended.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Returns the form in which a resync must treat a stored copy, or `None` to ignore the copy.
    pub(crate) fn form_of(&self, key: &str, copy: &LeaseIdentity) -> Option<LeaseForm> {
        if self.leases.is_empty() || mutant!("resync-ignores-tombstones") {
            return Some(copy.form);
        }
        let Some(lease) = self.leases.get(&lease_hash(key, copy.key)) else {
            return Some(copy.form);
        };
        let is_released =
            lease.released.is_some_and(|version| !is_later_version(copy.version, version));
        match copy.form {
            _ if lease.is_deleted || (lease.is_closed && mutant!("closed-lease-is-dropped")) => {
                None
            }
            LeaseForm::Active if is_released => None,
            LeaseForm::Active if lease.is_closed => Some(LeaseForm::Revoked),
            form => Some(form),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::AcquireAttemptId;

    fn with(kind: TombstoneKind, value: &LockValue) -> Tombstones {
        let mut tombstones = Tombstones::default();
        tombstones.add(&kind.member("lock:a", value));
        tombstones
    }

    #[test]
    fn each_kind_covers_its_versions_and_forms() {
        let head = AcquireAttemptId { request: 1, attempt: 1, try_number: 1 };
        let earlier = LockValue::with_head(u128::MAX, None, None);
        let ended = earlier.adopted(head);
        let copies = [
            earlier.clone(),
            ended.clone(),
            ended.adopted(head),
            ended.in_form(LeaseForm::Revoked),
        ];
        let forms = |kind| {
            copies.each_ref().map(|copy| with(kind, &ended).form_of("lock:a", &copy.identity()))
        };
        assert_eq!(forms(TombstoneKind::Released), [None, None, None, Some(LeaseForm::Revoked)]);
        assert_eq!(
            forms(TombstoneKind::ReleasedInSource),
            [None, None, Some(LeaseForm::Active), Some(LeaseForm::Revoked)]
        );
        assert_eq!(forms(TombstoneKind::Closed), [Some(LeaseForm::Revoked); 4]);
        assert_eq!(forms(TombstoneKind::Deleted), [None; 4]);
    }

    #[test]
    fn other_keys_and_leases_are_not_affected() {
        let [ended, other] = [1, 2].map(|key| LockValue::with_head(key << 32, None, None));
        let mut tombstones = with(TombstoneKind::Deleted, &ended);
        ["", "x", "ü0000000000000000000000000000000ü"]
            .into_iter()
            .for_each(|member| tombstones.add(member));
        assert_eq!(tombstones.form_of("lock:b", &ended.identity()), Some(LeaseForm::Active));
        assert_eq!(tombstones.form_of("lock:a", &other.identity()), Some(LeaseForm::Active));
        assert!(!tombstones.has_overflowed());
    }
}
