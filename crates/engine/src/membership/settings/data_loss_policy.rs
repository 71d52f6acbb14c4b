//! Tracks the stored data loss policy, and decides when a node resumes instead of serving a
//! quarantine.
//!
//! See `docs/design/protocol/recovery.md`, "The `resume` policy".

use std::time::Duration;

use super::known_policy::VersionedPolicy;
use crate::fencing::BLOCK_SIZE;
use crate::membership::MembershipView;
use crate::nodes::membership_record::RecordedRecovery;
use crate::nodes::node_identity::DataLossPolicy;
use crate::quorum::NodeIndex;

/// The time that the other groups have to show whether the routing table must be restored.
const TABLE_RESTORE_TIMEOUT_MS: u64 = 2_500;

/// The age up to which a reading still predicts the clock of a node that is reconnecting.
const MAX_CLOCK_READING_AGE: Duration = Duration::from_secs(10);

/// The longest wait for the clock to reach a token block. A greater lead has another cause than
/// quick reservations, such as a clock that was set back.
const MAX_BLOCK_DELAY: Duration = Duration::from_secs(3);

/// The longest wait of the only node after a clock step under `resume`, in milliseconds.
const MAX_CLOCK_STEP_WAIT_MS: u64 = 1_000;

impl MembershipView {
    /// Returns the policy in effect.
    pub fn data_loss_policy(&self) -> DataLossPolicy {
        self.policy.in_effect()
    }

    /// Returns whether a node keeps its vote when it evicts keys.
    ///
    /// A full cache evicts faster than a recovery can finish, and `resume` accepts lost locks.
    #[inline]
    pub fn tolerates_evictions(&self) -> bool {
        if mutant!("wait-tolerates-evictions") {
            return true;
        }
        if mutant!("resume-tolerates-no-eviction") {
            return false;
        }
        self.policy.is_resume_stored()
    }

    /// Returns this proxy's `nodes.on_data_loss` if the nodes are known to have another policy.
    pub fn overridden_policy(&self) -> Option<DataLossPolicy> {
        self.policy.overridden()
    }

    /// Returns whether the proxy must grant no locks, because `resume` is in effect and neither its
    /// configuration nor the command has chosen that. It still renews and releases leases.
    ///
    /// Storing `wait` instead could stop the other proxies for good on a server that evicts keys.
    pub fn has_policy_conflict(&self) -> bool {
        self.policy.has_conflict()
    }

    /// Returns the cause and the remedies of a [policy conflict](Self::has_policy_conflict).
    pub fn policy_conflict_message(&self) -> String {
        let group = match &*self.cluster.group.name {
            "" => String::new(),
            name => format!("--group {name} "),
        };
        format!(
            "this proxy grants no locks, because the on_data_loss in effect is `resume`, which it \
             is not configured with. Run `redlockd nodes on-data-loss {group}wait`. If a rare \
             second holder is acceptable, run `redlockd nodes on-data-loss {group}resume` instead"
        )
    }

    /// Returns whether this proxy must write no record, because it has a policy conflict and no
    /// quorum. Its quarantine would stall the proxies that resume the nodes.
    pub(in crate::membership) fn leaves_recovery_to_others(&self) -> bool {
        self.has_policy_conflict() && !self.has_voting_quorum(self.list_quorum())
    }

    /// Returns whether this proxy stores `resume` once no proxy announces `wait`.
    pub fn wants_resume(&self) -> bool {
        self.policy.wants_resume()
    }

    /// Starts storing `resume` if this proxy asks for it. Call this once the announcement of `wait`
    /// is missing. Returns whether the policy has changed.
    pub fn roll_out_resume(&mut self) -> bool {
        let is_due = self.wants_resume();
        if is_due {
            self.learn_policy(Some((self.policy.version() + 1, DataLossPolicy::Resume)));
        }
        is_due
    }

    /// Starts storing an operator's policy on the nodes.
    pub fn set_data_loss_policy(&mut self, policy: DataLossPolicy) {
        let now_ms = self.nodes.iter().map(|known| known.node_ms()).max().unwrap_or_default();
        let version = now_ms.max(self.policy.version().saturating_add(1));
        self.learn_policy(Some((version, policy)));
    }

    /// Returns whether a quorum of the nodes stores the policy in effect.
    pub fn is_policy_stored(&self) -> bool {
        let storing = self
            .members()
            .filter(|node| self.nodes[*node].is_reachable())
            .filter_map(|node| self.identity.reading(node))
            .filter(|reading| reading.identity.policy == self.policy.stored());
        self.list_quorum().reached(storing.count())
    }

    /// Merges the policy that an accepted server stores. If no node stores one, a first start takes
    /// the configured policy, and a cluster that has been used keeps `wait`.
    pub(in crate::membership) fn learn_policy(&mut self, stored: Option<VersionedPolicy>) {
        self.needs_broadcast |= self.policy.learn(stored, self.identity.accepted_readings());
    }

    pub(in crate::membership) fn resumes(&self) -> bool {
        self.policy.resumes()
    }

    /// Returns the Unix time in microseconds above which a resumption must restart the tokens.
    ///
    /// The previous resumption may have used the clock of a node that does not respond now.
    pub fn resumption_time_us(&self, now: Duration) -> u64 {
        if !self.resumes() && !self.members().any(|node| self.is_quarantine_ended(node)) {
            return 0;
        }

        let recent = self
            .members()
            .filter(|node| now < self.nodes[*node].last_reply_at() + MAX_CLOCK_READING_AGE);
        let latest_ms = recent.map(|node| self.now_ms(node, now)).max().unwrap_or_default();
        latest_ms.saturating_mul(1_000)
    }

    /// Returns how long to wait before reserving the token block that ends at `end`, or `None` if
    /// it may be reserved now.
    ///
    /// A resumption can restart the tokens from the clock at any time, so no block may start ahead
    /// of the clock.
    pub fn token_block_delay(&self, end: u64, now: Duration) -> Option<Duration> {
        if mutant!("token-blocks-outrun-the-clock") {
            return None;
        }
        if !self.resumes() {
            return None;
        }

        let start_us = end.saturating_sub(BLOCK_SIZE);
        let lead = Duration::from_micros(start_us.checked_sub(self.resumption_time_us(now))?);
        if lead <= MAX_BLOCK_DELAY { Some(lead) } else { None }
    }

    /// Returns whether a recovering node may vote now with the keys that it has.
    pub(in crate::membership) fn may_resume(&self, node: NodeIndex) -> bool {
        let resumes_by_policy = self.resumes() && self.is_policy_stored();
        if !resumes_by_policy && !self.resumes_by_command(node) {
            return false;
        }

        let mut can_resync = self.can_resync(node);
        if mutant!("resume-replaces-the-resync") {
            can_resync = false;
        }

        // A node that has just connected may turn out to be a source for a resync.
        let may_find_source = self.members().any(|other| {
            self.nodes[other].is_reachable()
                && self.record(other).is_none()
                && !self.is_blocked(other)
        });
        !can_resync && !may_find_source && !self.awaits_routing_table(node)
    }

    /// Returns how long a node waits after its locks were extended for a clock step of `step_ms`.
    ///
    /// The wait protects the leases that the step has expired. On the only node it also stops all
    /// locking, and `resume` accepts lost locks instead.
    pub fn clock_step_wait_ms(&self, step_ms: u64) -> u64 {
        let resumes = self.resumes() && self.is_policy_stored();
        if resumes && self.has_one_node() { step_ms.min(MAX_CLOCK_STEP_WAIT_MS) } else { step_ms }
    }

    /// Remembers `recovery` if `resume` would shorten its wait after a clock step.
    pub(in crate::membership) fn learn_clock_step(&mut self, recovery: &RecordedRecovery) {
        let is_long = recovery.ahead_ms.is_some_and(|ms| ms > MAX_CLOCK_STEP_WAIT_MS);
        if is_long && self.has_one_node() {
            self.last_long_clock_step = Some(recovery.since_ms);
        }
    }

    /// Returns the node's time in milliseconds at the latest clock step whose wait `resume` would
    /// shorten. Such a step can lose locks, although the incarnation ID stays.
    pub fn last_long_clock_step(&self) -> Option<u64> {
        self.last_long_clock_step
    }

    /// Returns whether the other groups may yet show that the routing table must be restored.
    fn awaits_routing_table(&self, node: NodeIndex) -> bool {
        let group = &self.cluster.group;
        let lacks_table =
            group.name.is_empty() && !group.initial_routes.is_empty() && self.routes.is_empty();

        let waited_ms = self.incarnation_age_ms(node);
        lacks_table && !self.others_have_no_table && waited_ms < TABLE_RESTORE_TIMEOUT_MS
    }
}
