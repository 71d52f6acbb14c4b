//! The result of an operation on one key, and the rule that combines the keys of a lease.

use super::GroupRole;
use crate::lease::HoldMode;

/// The reason why the caller no longer holds a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// The lease has expired or was released.
    Missing,
    /// Another proxy has taken over the lease, and a quorum stores its new value.
    Adopted,
    /// An operator has revoked the lease.
    Revoked,
}

/// The outcome of an operation on a lease: held, not held or undecided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A quorum had the lease and applied the operation.
    Held,
    /// A quorum reports that the caller no longer holds the lease.
    NotHeld(Loss),
    /// Too few nodes of this group agree on whether the lease is held.
    Undecided(GroupRole),
}

/// The result of an operation on one key, or on all keys of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the operation found the lease.
    pub outcome: Outcome,
    /// The time for which this lease is guaranteed to block other callers, in milliseconds from the
    /// start of the operation.
    ///
    /// `None` if no time can be guaranteed, for example after a release or an expiry.
    pub left_ms: Option<u64>,
    /// How long the lock stays locked in a migration's destination group, in milliseconds. `None`
    /// if the key is not migrating.
    pub destination_ms: Option<u64>,
    /// Whether the lease is shared, or any node has downgraded it from exclusive to shared.
    pub is_shared: bool,
}

impl Verdict {
    pub(super) fn held(is_shared: bool) -> Self {
        Self { outcome: Outcome::Held, left_ms: None, destination_ms: None, is_shared }
    }

    pub(super) fn mode(&self) -> HoldMode {
        if self.is_shared { HoldMode::Shared } else { HoldMode::Exclusive }
    }

    /// Returns the remaining time, unless the outcome is undecided.
    fn decided_ms(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Held | Outcome::NotHeld(_) => self.left_ms,
            Outcome::Undecided(_) => None,
        }
    }

    /// Returns whether the lease's remaining time depends on when a running migration commits.
    ///
    /// That is the case if the lease expires sooner in the destination group than in the source
    /// group. The caller must then apply [`Self::with_commit_in`].
    pub fn depends_on_commit(&self) -> bool {
        self.destination_ms.is_some_and(|destination_ms| Some(destination_ms) < self.left_ms)
    }

    /// Shortens the lease's remaining time to allow for a migration that commits in `commit_ms` or
    /// later.
    ///
    /// Until the commit, the source group protects the lease. Afterwards, only the destination
    /// group does.
    #[must_use]
    pub fn with_commit_in(self, commit_ms: u64) -> Self {
        let Some(destination_ms) = self.destination_ms else { return self };
        let left_ms = self.left_ms.map(|left_ms| left_ms.min(destination_ms.max(commit_ms)));
        Self { left_ms, ..self }
    }

    /// Combines the results for two keys of one lease.
    ///
    /// The lease is held only if both keys are held, and only until the first of them expires.
    ///
    /// If either key is lost, so is the lease. The exception is an operation that ends the lease:
    /// it stays undecided while either key is undecided, so that the caller repeats it.
    #[must_use]
    pub fn and(self, other: Self, ends_lease: bool) -> Self {
        let outcome = match (self.outcome, other.outcome) {
            (Outcome::NotHeld(one), Outcome::NotHeld(other)) => Outcome::NotHeld(one.max(other)),
            (Outcome::Held, outcome) | (outcome, Outcome::Held) => outcome,
            (undecided @ Outcome::Undecided(_), _) | (_, undecided @ Outcome::Undecided(_))
                if ends_lease =>
            {
                undecided
            }
            (lost @ Outcome::NotHeld(_), _) | (_, lost) => lost,
        };

        Self {
            outcome,
            // `None` sorts first, so the lease has a time only if both keys have one.
            left_ms: self.decided_ms().min(other.decided_ms()),
            destination_ms: [self.destination_ms, other.destination_ms].into_iter().flatten().min(),
            is_shared: self.is_shared || other.is_shared,
        }
    }
}
