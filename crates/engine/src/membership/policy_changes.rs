//! Reconciles the stored data loss policy with the policies that the proxies are configured with
//! (protocol section 6).

use super::MembershipView;
use crate::node_identity::DataLossPolicy;

/// The lowest policy version that is a Unix time in milliseconds, as the command stores it.
const MIN_COMMAND_VERSION: u64 = 1_000_000_000_000;

/// The way in which the stored policy was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PolicySource {
    FirstStart,
    Rollout,
    Command,
}

impl MembershipView {
    fn policy_source(&self) -> PolicySource {
        match self.policy.unwrap_or_default().0 {
            0 => PolicySource::FirstStart,
            1..MIN_COMMAND_VERSION => PolicySource::Rollout,
            _ => PolicySource::Command,
        }
    }

    /// Returns whether `source` has stored `resume`, although this proxy does not ask for it.
    fn has_unwanted_resume_from(&self, source: PolicySource) -> bool {
        self.data_loss_policy() == DataLossPolicy::Resume
            && self.configured_policy == DataLossPolicy::Wait
            && self.policy_source() == source
    }

    /// Returns whether the proxy must grant no locks, because it requires `wait` and a first start
    /// has stored `resume`.
    ///
    /// Storing `wait` instead could stop the other proxies for good on a server that evicts keys.
    #[doc(hidden)]
    pub fn has_policy_conflict(&self) -> bool {
        self.options.is_policy_explicit
            && self.has_unwanted_resume_from(PolicySource::FirstStart)
            && !mutant!("explicit-wait-is-ignored")
    }

    pub(super) fn policy_conflict_message(&self) -> String {
        let group = match &*self.cluster.group.name {
            "" => String::new(),
            name => format!("--group {name} "),
        };
        format!(
            "unfit: this proxy's nodes.on_data_loss is `wait`, but the nodes store `resume`. \
             Restart this proxy with `--nodes-on-data-loss resume`, or change the policy of every \
             proxy with `redlockd nodes on-data-loss {group}wait`"
        )
    }

    /// Returns whether the stored `resume` may come from a snapshot that precedes a change to `wait`.
    pub(super) fn may_have_outdated_policy(&self) -> bool {
        !self.has_read_voter && self.has_unwanted_resume_from(PolicySource::FirstStart)
    }

    /// Returns whether this proxy must keep other proxies from storing `resume` by a rollout.
    #[doc(hidden)]
    pub fn opposes_resume(&self) -> bool {
        self.configured_policy == DataLossPolicy::Wait
            && self.may_roll_out()
            && !mutant!("wait-is-not-announced")
    }

    /// Returns whether this proxy stores `resume` once no other proxy opposes it.
    #[doc(hidden)]
    pub fn wants_resume(&self) -> bool {
        self.configured_policy == DataLossPolicy::Resume
            && self.may_roll_out()
            && !mutant!("resume-is-not-rolled-out")
    }

    fn may_roll_out(&self) -> bool {
        self.data_loss_policy() == DataLossPolicy::Wait
            && self.policy_source() != PolicySource::Command
    }

    /// Starts storing `resume`, because every running proxy asks for it.
    #[doc(hidden)]
    pub fn roll_out_resume(&mut self) {
        if self.wants_resume() {
            self.advance_policy(DataLossPolicy::Resume);
        }
    }

    /// Starts storing `wait` again if a rollout has stored `resume` without this proxy's consent.
    #[doc(hidden)]
    pub fn revert_unwanted_rollout(&mut self) {
        if self.has_unwanted_resume_from(PolicySource::Rollout) && !mutant!("rollout-is-final") {
            self.advance_policy(DataLossPolicy::Wait);
        }
    }

    fn advance_policy(&mut self, policy: DataLossPolicy) {
        let version = self.policy.unwrap_or_default().0 + 1;
        self.learn_policy(Some((version, policy)));
    }
}
