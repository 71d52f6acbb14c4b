//! Identifies the lease that a stored lock value belongs to.
//!
//! See `docs/design/protocol/leases.md`, "Lease identity".
//!
//! A lease's value is replaced when another proxy adopts the lease, when an operator revokes it,
//! and when it is released before its minimum hold time. The replacement can reach only some nodes,
//! so one lease can have several values at once. Each value consists of:
//!
//! - The *lease secret*: the first 96 bits of the nonce, which all values of the lease share.
//! - The *version*: the last 32 bits of the nonce, which each adoption increments.
//! - The *form*: active, revoked or minimum hold.
//!
//! `lua/lease_copies.lua` implements the same rules.

use std::fmt;

use sha1_smol::Sha1;

use super::{AcquireAttemptId, LeaseId, LockValue, is_secret, split_label};

/// The secret that identifies a lease: random bits in the lock value's nonce.
///
/// It stays the same when the lease is adopted by another session, revoked or released.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseSecret(u128);

impl LeaseSecret {
    /// Takes the lease secret from a nonce or from 128 random bits.
    pub fn from_nonce(nonce: u128) -> Self {
        Self(nonce >> 32)
    }

    /// Returns the nonce that consists of this lease secret and `version`.
    pub fn nonce(self, version: u32) -> u128 {
        self.0 << 32 | u128::from(version)
    }

    /// Returns the secret as it is stored: 24 hex digits. Never log the result.
    pub(crate) fn to_hex(self) -> String {
        format!("{:024x}", self.0)
    }
}

impl fmt::Debug for LeaseSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaseSecret(secret)")
    }
}

/// The state of a lease, as encoded in its stored lock value. The state only changes from an
/// earlier variant to a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseForm {
    /// The holder can renew the lease.
    Active,
    /// The lease was revoked. It cannot be renewed, but its holder can rely on it until it expires.
    Revoked,
    /// The lease was released early, and keeps the lock blocked until its minimum hold time has
    /// passed.
    MinimumHold,
}

/// The parsed identity of a stored lock value: which lease it belongs to, how recent it is, and
/// whether it is active, revoked or released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseIdentity {
    /// The secret that identifies the lease.
    pub key: LeaseSecret,
    /// Whether the lease is active, revoked or in its minimum hold.
    pub form: LeaseForm,
    pub(crate) version: u32,
    /// The client's attempt number, which orders the retries of a lease takeover.
    pub(crate) attempt: u64,
}

impl LeaseIdentity {
    /// Parses a stored lock value, or returns `None` if it does not belong to a redlockd lease.
    ///
    /// That is the case for a [guard](crate::lease::resync_guard) and for the values of other
    /// programs.
    pub fn of(stored: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(stored).ok()?;
        let (secret, _) = split_label(text);
        if !is_secret(secret) {
            return None;
        }

        let nonce = u128::from_str_radix(secret.rsplit('.').next()?, 16).ok()?;
        let attempt = secret.split('.').nth(1).and_then(|attempt| attempt.parse().ok());
        let form = [LeaseForm::Revoked, LeaseForm::MinimumHold]
            .into_iter()
            .find(|form| has_form(secret.as_bytes(), *form));

        Some(Self {
            key: LeaseSecret::from_nonce(nonce),
            form: form.unwrap_or(LeaseForm::Active),
            // The cast keeps the low 32 bits on purpose.
            version: nonce as u32,
            attempt: attempt.unwrap_or_default(),
        })
    }

    /// Returns whether this value is newer than `other`.
    ///
    /// Compares the versions first, and then the attempt numbers.
    pub fn is_later_than(&self, other: &Self) -> bool {
        is_later_version(self.version, other.version)
            || (self.version == other.version && self.attempt > other.attempt)
    }
}

/// Returns whether `version` is later than `other`. Versions start at a random number and wrap
/// around.
pub(crate) fn is_later_version(version: u32, other: u32) -> bool {
    version.wrapping_sub(other).cast_signed() > 0
}

/// Returns the text that marks a lock value as revoked or as a minimum hold. In the value, it
/// follows the lease ID.
const fn marker(form: LeaseForm) -> &'static str {
    match form {
        LeaseForm::Active => "",
        LeaseForm::Revoked => "0000000000000000.0.0.",
        LeaseForm::MinimumHold => "0000000000000000.0.1.",
    }
}

fn has_form(stored: &[u8], form: LeaseForm) -> bool {
    stored.get(16..).is_some_and(|rest| rest.starts_with(marker(form).as_bytes()))
}

/// Returns whether a stored value belongs to a lease that was released before its minimum hold
/// time.
///
/// Such a value blocks the lock until that time has passed.
pub fn is_minimum_hold(stored: &[u8]) -> bool {
    has_form(stored, LeaseForm::MinimumHold)
}

/// Returns the public ID of a stored lock value: the first 8 bytes of its SHA-1 hash. A revoked
/// value and a minimum hold keep the ID of the original lease.
pub fn lease_id(stored: &[u8]) -> LeaseId {
    let contains_id = has_form(stored, LeaseForm::Revoked) || is_minimum_hold(stored);
    if contains_id
        && let Ok(digits) = std::str::from_utf8(&stored[..16])
        && let Some(id) = LeaseId::parse(digits)
    {
        return id;
    }

    let hash = Sha1::from(String::from_utf8_lossy(stored).as_bytes()).digest().bytes();
    LeaseId(u64::from_be_bytes(std::array::from_fn(|at| hash[at])))
}

/// Returns a public ID of a stored value's lease that an adoption does not change: the hash of its
/// lease secret. Returns `None` if the value belongs to no lease.
pub fn lasting_lease_id(stored: &[u8]) -> Option<LeaseId> {
    let secret = LeaseIdentity::of(stored)?.key.to_hex();
    Some(lease_id(secret.as_bytes()))
}

impl LockValue {
    /// Returns the lease secret, state and version that this lock value encodes.
    pub fn identity(&self) -> LeaseIdentity {
        LeaseIdentity::of(self.as_str().as_bytes())
            .expect("a lock value is validated on construction")
    }

    /// Returns whether two stored values belong to the same lease: they are equal, or have the
    /// same [`LeaseSecret`].
    pub fn is_same_lease(one: &[u8], other: &[u8]) -> bool {
        if one == other {
            return true;
        }

        let Some(one) = LeaseIdentity::of(one) else { return false };
        LeaseIdentity::of(other).is_some_and(|other| other.key == one.key)
    }

    /// Returns this value marked as revoked or as a minimum hold, according to `form`. `Active`
    /// leaves it unchanged.
    #[must_use]
    pub fn in_form(&self, form: LeaseForm) -> Self {
        match form {
            LeaseForm::Active => self.clone(),
            _ => self.with_reserved_head(lease_id(self.as_str().as_bytes()), marker(form)),
        }
    }

    /// Returns a copy of this value with the next version number.
    ///
    /// The version is the last 32 bits of the nonce.
    pub(crate) fn next_version(&self) -> Self {
        let LeaseIdentity { key, version, .. } = self.identity();
        let nonce = format!("{:032x}", key.nonce(version.wrapping_add(1)));

        let (secret, _) = split_label(self.as_str());
        let header = &secret[..secret.len() - nonce.len()];
        let suffix = &self.as_str()[secret.len()..];
        Self::parse(&format!("{header}{nonce}{suffix}")).expect("only digits have changed")
    }

    /// Returns the value that replaces this one when another proxy adopts the lease.
    ///
    /// `head.try_number` must be random. It is the only part of the new value that the previous
    /// proxy cannot derive.
    #[must_use]
    pub fn adopted(&self, head: AcquireAttemptId) -> Self {
        let LeaseIdentity { key, version, .. } = self.identity();
        let nonce = key.nonce(version.wrapping_add(1));
        let owner = Self::public_label(self.as_str().as_bytes());
        Self::new(nonce, Some(head), owner.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::lease::OwnerLabel;

    fn head(attempt: u32) -> AcquireAttemptId {
        AcquireAttemptId { request: 77, attempt, try_number: 5 }
    }

    #[test]
    fn lease_id_is_the_sha1_prefix_that_the_nodes_compute() {
        assert_eq!(lease_id(b"abc").to_string(), "a9993e364706816a");
        let value = LockValue::with_head(7, None, None);
        for form in [LeaseForm::Revoked, LeaseForm::MinimumHold] {
            assert_eq!(
                lease_id(value.in_form(form).as_str().as_bytes()),
                lease_id(value.as_str().as_bytes())
            );
        }
    }

    #[test]
    fn versions_wrap_around_and_attempts_break_ties() {
        let last = LockValue::with_head(u128::MAX, None, None);
        let [first, retry] = [1, 2].map(|attempt| last.adopted(head(attempt)).identity());
        assert_eq!((first.key, first.version), (last.identity().key, 0));
        assert!(first.is_later_than(&last.identity()) && !last.identity().is_later_than(&first));
        assert!(
            retry.is_later_than(&first)
                && !first.is_later_than(&retry)
                && !first.is_later_than(&first)
        );
    }

    #[test]
    fn guards_and_other_data_have_no_identity() {
        for stored in [
            crate::lease::resync_guard::SHARED,
            "blocked:00000000000000000000000000000000",
            "",
            "a.b;c",
        ] {
            assert_eq!(LeaseIdentity::of(stored.as_bytes()), None, "{stored}");
        }
    }

    proptest! {
        #[test]
        fn every_form_keeps_the_lease_key_and_label(nonce: u128, has_head: bool, label in "[a-z.]{0,9}") {
            let owner = OwnerLabel::new(&label).unwrap();
            let value = LockValue::new(nonce, has_head.then(|| head(1)), owner.as_ref());
            for form in [LeaseForm::Active, LeaseForm::Revoked, LeaseForm::MinimumHold] {
                for changed in [value.in_form(form), value.adopted(head(1)).in_form(form)] {
                    prop_assert_eq!(LockValue::parse(changed.as_str()), Some(changed.clone()));
                    prop_assert_eq!((changed.identity().key, changed.identity().form), (LeaseSecret::from_nonce(nonce), form));
                    prop_assert_eq!(changed.has_reserved_head(), form != LeaseForm::Active);
                    prop_assert_eq!(LockValue::public_label(changed.as_str().as_bytes()), owner.clone());
                }
            }
        }
    }
}
