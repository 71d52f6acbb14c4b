//! The old names of renamed methods, kept for source compatibility. Each forwards to the new
//! method.

use std::sync::Arc;
use std::time::Duration;

use crate::admission::permissions::{NamePatterns, PermissionSet};
use crate::forward_renamed;
use crate::inspection::lock_history::{LockActivity, RecentLockEvents};
use crate::inspection::lock_listing::{LockPage, NodeLockPage};
use crate::inspection::lock_summary::LockFilter;
use crate::keyspace::routing_table::{PrefixMigrationError, PrefixPlacement, RoutingTable};
use crate::lease::metadata::LeaseMetadata;
use crate::lease::renewal_schedule::{RenewalBlocker, RenewalSchedule};
use crate::lease::validity::Validity;
use crate::lease::{InvalidName, LockName, LockValue, Ttl};
use crate::membership::{MembershipRecordChange, MembershipView, RecoveringNode, ServedLockNames};
use crate::nodes::clock_step::{ClockCheckResult, ClockSample, ClockStepDetector};
use crate::nodes::cluster_clocks::{ClockStep, ClusterClocks};
use crate::nodes::membership_record::{IncarnationId, MembershipRecord};
use crate::quorum::node_incarnation::KnownIncarnations;
use crate::quorum::vote_tally::MembershipProof;
use crate::quorum::{NodeIndex, Quorum};
use crate::recovery::resync_writes::{HashSeed, ResyncOp, ResyncState, SourceNodeLocks};
use crate::voting::reply::StoredLock;
use crate::voting::round::{AcquireRound, FencingTokenVerdict, LeaseRound};
use crate::waiting::deadlock::{DeadlockCycle, DeadlockParticipant};
use crate::waiting::wait_queue::{WaitQueues, WaiterTicket};

impl AcquireRound {
    forward_renamed! {
        fn judge_token(&self, end: u64) -> FencingTokenVerdict => check_token;
        fn on_told(&mut self, node: NodeIndex, end: u64, new_proof: Option<MembershipProof>)
            => on_block_stored;
    }
}

impl ClockStepDetector {
    forward_renamed! {
        fn take(&mut self, sample: ClockSample) -> ClockCheckResult => add_sample;
    }
}

impl ClusterClocks {
    forward_renamed! {
        fn guard(&self, node: NodeIndex) -> &ClockStepDetector => detector;
        fn leap(&self, node: NodeIndex) -> Option<ClockStep> => step;
        fn sleeps(&self) -> u32 => suspend_count;
        fn judge(&mut self, now: Duration) => resolve_steps;
        fn on_mark(&mut self, node: NodeIndex, written_ms: u64) => on_recovery_record;
        fn is_doubtful(&self, node: NodeIndex) -> bool => is_untrusted;
        fn is_suspect(&self, node: NodeIndex) -> bool => has_unconfirmed_step;
        fn hearing(&self) -> bool => needs_samples;
        fn take(&mut self, node: NodeIndex, sample: ClockSample) => add_sample;
    }
}

impl DeadlockCycle {
    forward_renamed! {
        fn gives_way(&self) -> Option<&DeadlockParticipant> => victim;
    }
}

impl KnownIncarnations {
    forward_renamed! {
        fn on(&self, node: NodeIndex) -> u32 => get;
    }
}

impl LeaseMetadata {
    #[doc(hidden)]
    #[deprecated = "renamed to `key_ttl`"]
    pub fn stands(ttl: Duration) -> Duration {
        Self::key_ttl(ttl)
    }
}

impl LeaseRound {
    #[doc(hidden)]
    #[deprecated = "renamed to `any_other_value`"]
    pub fn found(&self, matches: impl Fn(&[u8]) -> bool) -> bool {
        self.any_other_value(matches)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `other_value_left_ms`"]
    pub fn kept_ms(&self, matches: impl Fn(&[u8]) -> bool) -> Option<u64> {
        self.other_value_left_ms(matches)
    }
}

impl LockActivity {
    forward_renamed! {
        fn is_of_note(&self) -> bool => is_notable;
    }
}

impl LockFilter {
    forward_renamed! {
        fn has(&self, name: &str, owner: &str) -> bool => matches;
    }
}

impl LockName {
    forward_renamed! {
        fn top(&self) -> Option<&str> => subtree_root;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `parse_stored`"]
    pub fn stored(text: &str) -> Result<Self, InvalidName> {
        Self::parse_stored(text)
    }
}

impl LockPage {
    #[doc(hidden)]
    #[deprecated = "renamed to `merge`"]
    pub fn of(pages: &[NodeLockPage], size: usize, quorum: Quorum) -> Self {
        Self::merge(pages, size, quorum)
    }
}

impl LockValue {
    forward_renamed! {
        fn is_of(&self, request: u128) -> bool => is_for_request;
    }
}

impl MembershipRecord {
    forward_renamed! {
        fn seat_of(&self, node: &str) -> Option<IncarnationId> => incarnation_of;
        fn name(&mut self, node: &str, id: IncarnationId) => update_incarnation;
    }
}

impl MembershipView {
    forward_renamed! {
        fn serves(&self, node: NodeIndex) -> Option<ServedLockNames> => served_names;
        fn have(&self, routes: &RoutingTable) -> usize => count_nodes_with_routes;
        fn proposal(
            &self,
            present: &RoutingTable,
            next: &Arc<RoutingTable>,
        ) -> Option<(NodeIndex, MembershipRecordChange)> => propose_routes;
        fn take_news(&mut self) -> bool => take_needs_broadcast;
        fn on_back(&mut self, node: NodeIndex) => on_reachable;
        fn has_newcomers(&self) -> bool => has_unsettled_nodes;
        fn sleeps(&self) -> u32 => suspend_count;
        fn hearing(&self) -> bool => needs_clock_samples;
        fn newcomers(&self, now: Duration) -> Vec<RecoveringNode> => recovering_nodes;
        fn admission(
            &self,
            node: NodeIndex,
            recovery_id: &str,
            block_end: Option<Arc<str>>,
        ) -> Option<MembershipRecordChange> => admission_change;
        fn on_untouched(&mut self, node: NodeIndex, is_unused: bool) => on_node_counters;
    }
}

impl NamePatterns {
    forward_renamed! {
        fn reaches(&self, prefix: &str) -> bool => overlaps_prefix;
        fn reaches_locks(&self, prefix: &str) -> bool => overlaps_lock_prefix;
        fn meeting(&self, others: &Self) -> Option<&str> => first_overlap;
        fn written(&self) -> &[String] => as_slice;
    }
}

impl NodeLockPage {
    forward_renamed! {
        fn may_have_forgotten(&mut self) => mark_as_non_voting;
    }
}

impl PermissionSet {
    forward_renamed! {
        fn see_below(&self, prefix: &str) -> bool => can_see_prefix;
    }
}

impl PrefixPlacement {
    forward_renamed! {
        fn goal(&self) -> &Arc<str> => destination;
        fn has(&self, group: &str) -> bool => involves;
    }
}

impl RenewalSchedule {
    forward_renamed! {
        fn lasts(&self) -> Ttl => current_ttl;
        fn begin_again(&mut self, now: Duration) => renew_now;
        fn asked(
            &mut self,
            ttl: Option<Ttl>,
            now: Duration,
            last_message: Duration,
        ) -> Result<Ttl, RenewalBlocker> => request_renewal;
    }
}

impl ResyncState {
    forward_renamed! {
        fn found(&mut self, key: Arc<str>, stored: &StoredLock) => record_existing;
        fn given(&mut self, ops: &[(Arc<str>, ResyncOp)]) => record_applied;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `next_writes`"]
    pub fn next(
        &self,
        held: &SourceNodeLocks,
        random_suffix: impl FnMut() -> Arc<str>,
    ) -> Vec<(Arc<str>, ResyncOp)> {
        self.next_writes(held, random_suffix)
    }
}

impl RoutingTable {
    forward_renamed! {
        fn place_of_rest(&self, name_prefix: &str) -> PrefixPlacement => placement_of_prefix;
        fn knows(&self, prefix: &str) -> bool => has_prefix;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `initial`"]
    pub fn first(places: impl IntoIterator<Item = (Arc<str>, Arc<str>)>) -> Self {
        Self::initial(places)
    }

    #[doc(hidden)]
    #[deprecated = "use `start` with a phase"]
    pub fn begin(&self, prefix: &str, to: &str) -> Result<Self, PrefixMigrationError> {
        self.start(prefix, to, crate::keyspace::routing_table::MigrationPhase::Paused)
    }
}

impl ServedLockNames {
    forward_renamed! {
        fn has(&self, key: &str, is_migration_copy: bool) -> bool => includes;
    }
}

impl SourceNodeLocks {
    forward_renamed! {
        fn renew(&mut self, keys: &[Arc<str>], reread: Self) => replace;
        fn into_parts(self, size: usize) -> impl Iterator<Item = Self> => into_chunks;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `new`"]
    pub fn by(sources: usize, quorum: Quorum, seed: HashSeed) -> Self {
        Self::new(sources, quorum, seed)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `include_names`"]
    pub fn mention<'a>(&mut self, names: impl Iterator<Item = &'a Arc<str>>) {
        self.include_names(names)
    }
}

impl Validity {
    forward_renamed! {
        fn less(self, later: Duration) -> Option<Self> => after;
    }
}

impl<W: Clone, N: Clone> WaitQueues<W, N> {
    forward_renamed! {
        fn news(&self, name: &LockName) -> Option<N> => last_refusal;
        fn place(&self, name: &LockName, ticket: WaiterTicket) -> Option<usize> => position;
        fn companions(&self, name: &LockName) -> Vec<W> => eligible_followers;
        fn has_turn(&self, name: &LockName, ticket: WaiterTicket) -> bool => is_eligible;
        fn expected(&self, name: &LockName, before: usize) -> Option<Duration> => expected_wait;
    }
}

impl RecentLockEvents {
    #[doc(hidden)]
    #[deprecated = "renamed to `MAX_EVENTS`"]
    pub const MOST: usize = Self::MAX_EVENTS;
}
