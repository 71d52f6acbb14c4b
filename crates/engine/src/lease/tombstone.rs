//! Tombstones: records of ended leases.
//!
//! See `docs/design/protocol/recovery.md`, "Tombstones".
//!
//! They keep a node's recovery from restoring such a lease.
//!
//! If one healthy node stores a lease and another does not, either the grant or the release reached
//! only one of them. The lock keys look the same in both cases, so a tombstone records the release.
//! Tombstones are members of a Redis sorted set. `lua/tombstones.lua` builds the same members.

use std::collections::{BTreeMap, BTreeSet};

use sha1_smol::Sha1;

use super::LockValue;
use super::identity::{LeaseForm, LeaseIdentity, LeaseSecret, is_later_version};

/// The marker that a node adds to its tombstone set when it drops entries to limit the set's size.
pub(crate) const OVERFLOW_MARKER: &str = "overflow";

/// The lowest attempt number that an adoption can have.
const FIRST_ATTEMPT: u64 = 1;

/// The way in which a lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TombstoneKind {
    /// The lease was released on a quorum.
    ///
    /// The tombstone also covers the lease's next version. Another proxy that failed to adopt the
    /// lease might have left that version on a minority of the nodes.
    Released,
    /// The lease was released in the node group that its lock is migrating away from.
    ///
    /// That group might have stored an outdated version of the lease, so the tombstone does not
    /// cover later versions.
    ReleasedInSource,
    /// The lease was revoked. It still blocks the lock.
    Closed,
    /// The lease was released, and blocks the lock for this number of milliseconds.
    ///
    /// The tombstone closes the lease. If the lease has a longer hold, it also records the new end.
    MinimumHold(u64),
    /// An operator deleted the lease. The tombstone applies to every lock value that the lease has
    /// had.
    Deleted,
}

impl TombstoneKind {
    /// Returns the sorted set member that records the end of `value` under the Redis key `key`.
    ///
    /// A member is a letter for the kind, 32 hex digits of the SHA-1 hash of the lease secret and
    /// the key, and for a release the highest version that it covers.
    pub fn member(self, key: &str, value: &LockValue) -> String {
        let identity = value.identity();
        let hash = lease_hash(key, identity.key);
        match self {
            Self::Released => format!("r{hash:032x}{:08x}", identity.version.wrapping_add(1)),
            Self::ReleasedInSource => format!("r{hash:032x}{:08x}", identity.version),
            Self::Closed | Self::MinimumHold(_) => format!("c{hash:032x}"),
            Self::Deleted => deletion_member(hash),
        }
    }

    /// Returns a second member that names the released value, or `None` if none is needed.
    ///
    /// [`Self::member`] alone stands for the release of the previous version's first attempt. This
    /// member is `v`, the same hash, and the released version and attempt in hex.
    ///
    /// For a minimum hold, the letter is `s`, and `:` and the milliseconds follow. A node stores
    /// that member in the hold index, as a shortening.
    pub fn released_value_member(self, key: &str, value: &LockValue) -> Option<String> {
        let LeaseIdentity { key: secret, version, attempt, .. } = value.identity();
        let revision = || format!("{:032x}{version:08x}{attempt:x}", lease_hash(key, secret));
        match self {
            Self::Released if attempt <= FIRST_ATTEMPT => None,
            Self::Released | Self::ReleasedInSource => Some(format!("v{}", revision())),
            Self::MinimumHold(ms) => Some(format!("s{}:{ms}", revision())),
            Self::Closed | Self::Deleted => None,
        }
    }
}

/// Returns the tombstone for a lease that an operator deleted, as a sorted set member.
///
/// `hash` identifies the lease. See [`TombstoneKind::Deleted`].
pub(crate) fn deletion_member(hash: u128) -> String {
    format!("d{hash:032x}")
}

/// Returns the hash that identifies a lease in a tombstone.
///
/// It includes the Redis key, because all keys of a hierarchical lock have the same
/// [`LeaseSecret`].
pub(crate) fn lease_hash(key: &str, lease: LeaseSecret) -> u128 {
    let mut hasher = Sha1::from(lease.to_hex());
    hasher.update(key.as_bytes());
    let digest = hasher.digest().bytes();
    u128::from_be_bytes(std::array::from_fn(|at| digest[at]))
}

/// The position of a lock value among the values of its lease.
#[derive(Clone, Copy)]
struct Revision {
    /// The [version](crate::lease::identity), which increases with each adoption.
    version: u32,
    attempt: u64,
}

impl Revision {
    fn of(copy: &LeaseIdentity) -> Self {
        Self { version: copy.version, attempt: copy.attempt }
    }

    /// Parses the version and attempt of a `v` or `s` member.
    fn parse(text: &str) -> Option<Self> {
        let (version, attempt) = text.split_at_checked(8)?;
        Some(Self {
            version: u32::from_str_radix(version, 16).ok()?,
            attempt: u64::from_str_radix(attempt, 16).ok()?,
        })
    }

    fn is_later_than(self, other: Self) -> bool {
        if self.version != other.version {
            return is_later_version(self.version, other.version);
        }
        self.attempt > other.attempt
    }
}

/// The record that a quorum has made a long hold end before its index entry.
///
/// The member expires with that entry, because an outdated copy can last as long. It ends with `-`
/// and the milliseconds by which the hold ends earlier, so it stays correct on any node's clock.
struct Shortening {
    /// The value that a quorum has released or written.
    revision: Revision,
    /// The milliseconds that the hold had left when the member was read.
    left_ms: u64,
}

impl Shortening {
    /// Parses what follows the hash in an `s` member that expires in `member_ms`.
    fn parse(text: &str, member_ms: u64) -> Option<Self> {
        let (revision, earlier_ms) = text.split_once('-')?;
        Some(Self {
            revision: Revision::parse(revision)?,
            left_ms: member_ms.saturating_sub(earlier_ms.parse().ok()?),
        })
    }

    /// Returns whether `copy` has missed the shortening. Any other copy has its own correct time.
    fn covers(&self, copy: &LeaseIdentity) -> bool {
        match copy.form {
            LeaseForm::Active => !Revision::of(copy).is_later_than(self.revision),
            // This form has lost its attempt, so it can stand for a later one that is still in use.
            LeaseForm::Revoked => false,
            LeaseForm::MinimumHold => is_later_version(self.revision.version, copy.version),
        }
    }
}

/// The tombstones of one lease under one key.
#[derive(Default)]
struct LeaseTombstones {
    /// The latest value of the lease that a quorum is known to have released.
    released: Option<Revision>,
    /// The highest version that a node with these tombstones refuses to renew.
    refused_version: Option<u32>,
    shortenings: Vec<Shortening>,
    is_closed: bool,
    is_deleted: bool,
}

impl LeaseTombstones {
    fn add_release(&mut self, revision: Revision) {
        if self.released.is_none_or(|known| revision.is_later_than(known)) {
            self.released = Some(revision);
        }
    }

    fn add_refused_version(&mut self, version: u32) {
        if self.refused_version.is_none_or(|known| is_later_version(version, known)) {
            self.refused_version = Some(version);
        }

        // The tombstone stands for the release of the previous version's first attempt.
        self.add_release(Revision { version: version.wrapping_sub(1), attempt: FIRST_ATTEMPT });
    }

    fn refuses(&self, copy: &LeaseIdentity) -> bool {
        self.refused_version.is_some_and(|version| !is_later_version(copy.version, version))
    }

    fn has_released(&self, copy: &LeaseIdentity) -> bool {
        self.released.is_some_and(|released| !Revision::of(copy).is_later_than(released))
    }

    /// Returns the milliseconds that the latest shortening leaves to `copy`. Each node measures a
    /// shortening on its own clock, so the longest of one version applies.
    fn shortened_ms(&self, copy: &LeaseIdentity) -> Option<u64> {
        let latest = self.shortenings.iter().filter(|it| it.covers(copy)).reduce(|one, other| {
            let is_later = is_later_version(other.revision.version, one.revision.version);
            let is_longer =
                other.revision.version == one.revision.version && other.left_ms > one.left_ms;
            if is_later || is_longer { other } else { one }
        });
        latest.map(|shortening| shortening.left_ms)
    }
}

/// The records of ended leases that a node's recovery has read from the healthy nodes.
#[derive(Default)]
pub struct Tombstones {
    leases: BTreeMap<u128, LeaseTombstones>,
    has_overflowed: bool,
    /// The hashes of the leases in the hold index, or `None` if no node has pruned that index.
    prunable: Option<BTreeSet<u128>>,
}

impl Tombstones {
    /// Adds one member of a node's tombstone set or hold index, which expires in `left_ms`. Ignores
    /// members in an unknown format.
    pub fn add(&mut self, member: &str, left_ms: u64) {
        if member == OVERFLOW_MARKER {
            self.has_overflowed = true;
            return;
        }

        let Some(digits) = member.get(1..33) else { return };
        let Ok(hash) = u128::from_str_radix(digits, 16) else { return };

        let lease = self.leases.entry(hash).or_default();
        let suffix = &member[33..];
        match &member[..1] {
            "r" => {
                if let Ok(version) = u32::from_str_radix(suffix, 16) {
                    lease.add_refused_version(version);
                }
            }
            "v" => {
                if let Some(revision) = Revision::parse(suffix) {
                    lease.add_release(revision);
                }
            }
            "s" if !mutant!("shortened-hold-returns") => {
                lease.shortenings.extend(Shortening::parse(suffix, left_ms));
            }
            "c" => lease.is_closed = true,
            "d" => lease.is_deleted = true,
            _ => {}
        }
    }

    /// Returns whether a node has discarded tombstones to stay within its limit. If so, a lease
    /// might have ended although it has no tombstone.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Returns whether a release or a deletion has freed the lock of the lease with this hash.
    pub(crate) fn frees_lock(&self, hash: u128) -> bool {
        self.leases.get(&hash).is_some_and(|lease| lease.is_deleted || lease.released.is_some())
    }

    pub(crate) fn set_prunable(&mut self, hashes: impl Iterator<Item = u128>) {
        self.prunable = Some(hashes.collect());
    }

    /// Returns whether `copy` is the active lease of a long hold whose tombstone may have been
    /// pruned. A copy that `outlasts_leases` is a long hold, even if it has no index entry.
    pub(crate) fn may_be_pruned(
        &self,
        key: &str,
        copy: &LeaseIdentity,
        outlasts_leases: bool,
    ) -> bool {
        let Some(indexed) = &self.prunable else { return false };
        let is_hold = outlasts_leases || indexed.contains(&lease_hash(key, copy.key));
        is_hold && copy.form == LeaseForm::Active
    }

    /// Returns the state in which to restore a lease, or `None` if the lease has ended.
    ///
    /// Applies the recorded releases and revocations to the stored `copy`. The state is active,
    /// revoked, or released but still blocking the lock for its minimum hold time.
    pub(crate) fn form_of(&self, key: &str, copy: &LeaseIdentity) -> Option<LeaseForm> {
        let Some(lease) = self.of_lease(key, copy) else { return Some(copy.form) };
        if lease.is_deleted || lease.shortened_ms(copy) == Some(0) {
            return None;
        }
        if mutant!("closed-lease-is-dropped") && lease.is_closed {
            return None;
        }

        match copy.form {
            LeaseForm::Active if lease.has_released(copy) => None,
            // The holder may still be working, so the lease must keep blocking the lock.
            LeaseForm::Active if lease.is_closed => Some(LeaseForm::Revoked),
            form => Some(form),
        }
    }

    /// Returns how many of the `stored_ms` of `copy` still count. A node that has missed the
    /// shortening of a long hold stores too many.
    pub(crate) fn left_ms(&self, key: &str, copy: &LeaseIdentity, stored_ms: u64) -> u64 {
        let shortened_ms = self.of_lease(key, copy).and_then(|lease| lease.shortened_ms(copy));
        shortened_ms.map_or(stored_ms, |ms| ms.min(stored_ms))
    }

    /// Returns whether `copy` may have ended, although [`Self::form_of`] keeps it.
    ///
    /// Such a value comes from an adoption that overlapped the release. The adoption has either
    /// failed, or has reached a quorum before the tombstone did.
    pub(crate) fn is_in_doubt(&self, key: &str, copy: &LeaseIdentity) -> bool {
        copy.form == LeaseForm::Active
            && self.of_lease(key, copy).is_some_and(|lease| lease.refuses(copy))
    }

    fn of_lease(&self, key: &str, copy: &LeaseIdentity) -> Option<&LeaseTombstones> {
        if self.leases.is_empty() {
            return None;
        }
        self.leases.get(&lease_hash(key, copy.key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::AcquireAttemptId;

    fn with(kind: TombstoneKind, value: &LockValue) -> Tombstones {
        let mut tombstones = Tombstones::default();
        tombstones.add(&kind.member("lock:a", value), 1);
        tombstones.add(&kind.released_value_member("lock:a", value).unwrap_or_default(), 1);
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
        for kind in [TombstoneKind::Released, TombstoneKind::ReleasedInSource] {
            assert_eq!(
                forms(kind),
                [None, None, Some(LeaseForm::Active), Some(LeaseForm::Revoked)]
            );
            let is_next_in_doubt = with(kind, &ended).is_in_doubt("lock:a", &copies[2].identity());
            assert_eq!(is_next_in_doubt, kind == TombstoneKind::Released);
        }
        assert_eq!(forms(TombstoneKind::Closed), [Some(LeaseForm::Revoked); 4]);
        assert_eq!(forms(TombstoneKind::Deleted), [None; 4]);
    }

    /// Adds the member that a node stores if `value` has `left_ms` of an entry of 90 s.
    fn shorten(tombstones: &mut Tombstones, value: &LockValue, left_ms: u64) {
        let sent = TombstoneKind::MinimumHold(0).released_value_member("lock:a", value).unwrap();
        tombstones.add(&sent.replace(":0", &format!("-{}", 90_000 - left_ms)), 90_000);
    }

    #[test]
    fn a_shortening_limits_only_the_values_that_have_missed_it() {
        let first = LockValue::with_head(u128::MAX, None, None);
        let adopted =
            |attempt| first.adopted(AcquireAttemptId { request: 1, attempt, try_number: 1 });
        let released = adopted(1).in_form(LeaseForm::MinimumHold);
        let covered = [first.clone(), adopted(1), first.in_form(LeaseForm::MinimumHold)];
        let others = [adopted(2), adopted(1).in_form(LeaseForm::Revoked), released];

        for left_ms in [0, 5_000] {
            let mut tombstones = Tombstones::default();
            shorten(&mut tombstones, &adopted(1), left_ms);
            let state = |copy: &LockValue| {
                let exists = tombstones.form_of("lock:a", &copy.identity()).is_some();
                (exists, tombstones.left_ms("lock:a", &copy.identity(), 80_000))
            };
            assert_eq!(covered.each_ref().map(state), [(left_ms > 0, left_ms); 3]);
            assert_eq!(others.each_ref().map(state), [(true, 80_000); 3]);
        }
    }

    #[test]
    fn the_longest_shortening_of_the_latest_version_applies() {
        let first = LockValue::with_head(u128::MAX, None, None).in_form(LeaseForm::MinimumHold);
        let second = first.next_version();
        let mut tombstones = Tombstones::default();
        for (value, left_ms) in [(&second, 7), (&first, 50), (&second, 9), (&second, 8)] {
            shorten(&mut tombstones, value, left_ms);
        }

        assert_eq!(tombstones.left_ms("lock:a", &first.identity(), 80_000), 9);
        assert_eq!(tombstones.left_ms("lock:a", &first.identity(), 3), 3);
    }

    proptest::proptest! {
        #[test]
        fn a_release_ends_no_later_attempt(nonce: u128, released in 1..40_u32, stored in 1..40_u32) {
            let adopted = |attempt| {
                let head = AcquireAttemptId { request: 1, attempt, try_number: 1 };
                LockValue::with_head(nonce, None, None).adopted(head)
            };
            let tombstones = with(TombstoneKind::Released, &adopted(released));
            let form = tombstones.form_of("lock:a", &adopted(stored).identity());
            assert_eq!(form.is_some(), stored > released);
        }
    }

    #[test]
    fn other_keys_and_leases_are_not_affected() {
        let [ended, other] = [1, 2].map(|key| LockValue::with_head(key << 32, None, None));
        let mut tombstones = with(TombstoneKind::Deleted, &ended);
        ["", "x", "ü0000000000000000000000000000000ü"]
            .into_iter()
            .for_each(|member| tombstones.add(member, 1));
        assert_eq!(tombstones.form_of("lock:b", &ended.identity()), Some(LeaseForm::Active));
        assert_eq!(tombstones.form_of("lock:a", &other.identity()), Some(LeaseForm::Active));
        assert!(!tombstones.has_overflowed());
    }
}
