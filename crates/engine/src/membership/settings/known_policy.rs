//! Reconciles the stored data loss policy with the one that this proxy is configured with.
//!
//! See `docs/design/protocol/recovery.md`, "Changing the policy".

use crate::membership::Announcement;
use crate::nodes::membership_record::RecoveryReason;
use crate::nodes::node_identity::{DataLossPolicy, IdentityReading};

/// The lowest policy version that is a Unix time in milliseconds, as the command stores it.
const MIN_COMMAND_VERSION: u64 = 1_000_000_000_000;

/// A policy after its version. The greater pair wins.
pub(super) type VersionedPolicy = (u64, DataLossPolicy);

/// The way in which the stored policy was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PolicySource {
    FirstStart,
    Rollout,
    Command,
}

/// This proxy's knowledge of the data loss policy.
#[derive(Debug)]
pub(in crate::membership) struct KnownPolicy {
    /// The latest known policy. `None` means `wait`.
    stored: Option<VersionedPolicy>,
    configured: DataLossPolicy,
    /// Whether `nodes.on_data_loss` is set, and not just left at its default.
    is_explicit: bool,
    /// Whether this proxy has been able to grant leases under `wait`.
    has_served_under_wait: bool,
}

impl KnownPolicy {
    pub(in crate::membership) fn new() -> Self {
        Self {
            stored: None,
            configured: DataLossPolicy::Wait,
            is_explicit: false,
            has_served_under_wait: false,
        }
    }

    pub(in crate::membership) fn configure(&mut self, policy: DataLossPolicy) {
        self.configured = policy;
    }

    pub(in crate::membership) fn set_explicit(&mut self, is_explicit: bool) {
        self.is_explicit = is_explicit;
    }

    pub(in crate::membership) fn inherit(&mut self, previous: &Self) {
        self.stored = previous.stored;
        self.has_served_under_wait = previous.has_served_under_wait;
    }

    pub(in crate::membership) fn on_voting_quorum(&mut self) {
        self.has_served_under_wait |= self.in_effect() == DataLossPolicy::Wait;
    }

    /// Merges `policy`, and returns whether the known policy has changed.
    ///
    /// `readings` has the identity of each node's accepted server, or `None` if there is none.
    pub(super) fn learn<'a>(
        &mut self,
        policy: Option<VersionedPolicy>,
        readings: impl Iterator<Item = Option<&'a IdentityReading>>,
    ) -> bool {
        let previous = self.stored;
        self.stored = previous.max(policy);
        if self.stored.is_none() {
            self.stored = self.initial_policy(readings).map(|initial| (0, initial));
        }
        self.stored != previous
    }

    /// Returns the policy of a cluster that stores none, or `None` if that is not decided yet.
    fn initial_policy<'a>(
        &self,
        readings: impl Iterator<Item = Option<&'a IdentityReading>>,
    ) -> Option<DataLossPolicy> {
        let mut was_used = false;
        for reading in readings {
            was_used |= shows_earlier_policy(reading?);
        }
        if was_used {
            return Some(DataLossPolicy::Wait);
        }

        // Nothing is stored for `wait`, so that a restart with `resume` ends a first quarantine.
        Some(self.configured).filter(|policy| *policy == DataLossPolicy::Resume)
    }

    /// Returns the policy that would apply if the server of `reading` were the only node.
    pub(in crate::membership) fn for_only_node(&self, reading: &IdentityReading) -> DataLossPolicy {
        match self.stored.max(reading.identity.policy) {
            Some((_, policy)) => policy,
            None if shows_earlier_policy(reading) => DataLossPolicy::Wait,
            None => self.configured,
        }
    }

    #[inline]
    pub(in crate::membership) fn stored(&self) -> Option<VersionedPolicy> {
        self.stored
    }

    pub(in crate::membership) fn version(&self) -> u64 {
        self.stored.unwrap_or_default().0
    }

    pub(super) fn in_effect(&self) -> DataLossPolicy {
        self.stored.unwrap_or_default().1
    }

    /// Returns the configured policy if the nodes are known to have another one.
    pub(super) fn overridden(&self) -> Option<DataLossPolicy> {
        let (_, stored) = self.stored?;
        if stored == self.configured { None } else { Some(self.configured) }
    }

    /// Returns whether nodes skip their quarantine. `has_read_voter` is whether the proxy has read
    /// a server that had kept its data.
    pub(in crate::membership) fn resumes(&self, has_read_voter: bool) -> bool {
        // The stored `resume` may come from a snapshot that precedes a change to `wait`.
        let is_unwanted = self.has_unwanted_resume_from(PolicySource::FirstStart)
            || self.has_unwanted_resume_from(PolicySource::Rollout);
        let may_be_outdated = is_unwanted && !has_read_voter;
        if self.has_conflict() || may_be_outdated {
            return false;
        }

        if mutant!("one-file-sets-resume") && self.configured == DataLossPolicy::Resume {
            return true;
        }
        self.in_effect() == DataLossPolicy::Resume
    }

    /// Returns whether this proxy requires `wait`, and a first start has stored `resume`.
    pub(super) fn has_conflict(&self) -> bool {
        if mutant!("explicit-wait-is-ignored") {
            return false;
        }
        self.is_explicit && self.has_unwanted_resume_from(PolicySource::FirstStart)
    }

    /// Returns the announcement of the policy in effect, if this proxy asks for that policy.
    pub(super) fn own_announcement(&self) -> Option<Announcement> {
        match self.announcement()? {
            Announcement::Wait if mutant!("wait-is-not-announced") => None,
            Announcement::Resume if mutant!("resume-is-not-announced") => None,
            announcement => (self.configured == self.in_effect()).then_some(announcement),
        }
    }

    /// Returns the announcement of the policy in effect, if this proxy asks for the other policy.
    pub(super) fn opposing_announcement(&self) -> Option<Announcement> {
        match self.announcement()? {
            Announcement::Wait if mutant!("resume-is-not-rolled-out") => None,
            Announcement::Resume if mutant!("abandoned-resume-stays") => None,
            announcement => (self.configured != self.in_effect()).then_some(announcement),
        }
    }

    /// Returns the announcement of the policy in effect, or `None` if no rollout may change it.
    fn announcement(&self) -> Option<Announcement> {
        match (self.in_effect(), self.source()) {
            (_, PolicySource::Command) | (DataLossPolicy::Resume, PolicySource::FirstStart) => None,
            (DataLossPolicy::Resume, PolicySource::Rollout) => Some(Announcement::Resume),
            (DataLossPolicy::Wait, _) => Some(Announcement::Wait),
        }
    }

    /// Returns whether a rollout has stored `resume`, although this proxy relies on `wait`.
    pub(super) fn must_revert_rollout(&self) -> bool {
        if mutant!("rollout-is-final") {
            return false;
        }

        let mut relies_on_wait = self.is_explicit || self.has_served_under_wait;
        if mutant!("starting-proxy-reverts-resume") {
            relies_on_wait = true;
        }
        if mutant!("running-proxy-follows-resume") {
            relies_on_wait = self.is_explicit;
        }
        relies_on_wait && self.has_unwanted_resume_from(PolicySource::Rollout)
    }

    /// Returns the configured policy with the next version.
    pub(super) fn rolled_out(&self) -> VersionedPolicy {
        (self.version() + 1, self.configured)
    }

    /// Returns whether `source` has stored `resume`, although this proxy does not ask for it.
    fn has_unwanted_resume_from(&self, source: PolicySource) -> bool {
        self.in_effect() == DataLossPolicy::Resume
            && self.configured == DataLossPolicy::Wait
            && self.source() == source
    }

    fn source(&self) -> PolicySource {
        match self.version() {
            0 => PolicySource::FirstStart,
            1..MIN_COMMAND_VERSION => PolicySource::Rollout,
            _ => PolicySource::Command,
        }
    }
}

/// Returns whether a server that stores no policy shows that it was used under `wait`.
fn shows_earlier_policy(reading: &IdentityReading) -> bool {
    // The server may have evicted a stored `resume`. Under `wait`, it would never vote again.
    if reading.text.is_empty() && reading.evicts_any_key && !mutant!("evicted-policy-means-wait") {
        return false;
    }
    let Some(record) = &reading.record else { return false };
    record.joining.as_ref().is_none_or(|joining| joining.because != RecoveryReason::Missing)
}
