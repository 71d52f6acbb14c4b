//! The old names of renamed methods, kept for source compatibility. Each forwards to the new
//! method.

use std::sync::Arc;
use std::time::Duration;

use crate::clock_step::{ClockCheckResult, ClockSample, ClockStepDetector};
use crate::cluster_clocks::{ClockStep, ClusterClocks};
use crate::deadlock::{DeadlockCycle, DeadlockParticipant};
use crate::lease::{InvalidName, LockName, LockValue, Ttl};
use crate::lease_metadata::LeaseMetadata;
use crate::lock_history::{LockActivity, RecentLockEvents};
use crate::lock_listing::{LockPage, NodeLockPage};
use crate::lock_summary::LockFilter;
use crate::membership::{MembershipRecordChange, MembershipView, RecoveringNode, ServedLockNames};
use crate::membership_record::{IncarnationId, MembershipRecord};
use crate::node_incarnation::IncarnationView;
use crate::permissions::{NamePatterns, PermissionSet};
use crate::quorum::{NodeIndex, Quorum};
use crate::renewal_schedule::{RenewalBlocker, RenewalSchedule};
use crate::reply::StoredLock;
use crate::resync_writes::{HashSeed, ResyncOp, ResyncState, SourceNodeLocks};
use crate::round::{AcquireRound, FencingTokenVerdict, LeaseRound};
use crate::routing_table::{PrefixMigrationError, PrefixPlacement, RoutingTable};
use crate::validity::Validity;
use crate::vote_tally::MembershipProof;
use crate::wait_queue::{WaitQueues, WaiterTicket};

impl AcquireRound {
    #[doc(hidden)]
    #[deprecated = "renamed to `check_token`"]
    pub fn judge_token(&self, end: u64) -> FencingTokenVerdict {
        self.check_token(end)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `on_block_stored`"]
    pub fn on_told(&mut self, node: NodeIndex, end: u64, new_proof: Option<MembershipProof>) {
        self.on_block_stored(node, end, new_proof)
    }
}

impl ClockStepDetector {
    #[doc(hidden)]
    #[deprecated = "renamed to `add_sample`"]
    pub fn take(&mut self, sample: ClockSample) -> ClockCheckResult {
        self.add_sample(sample)
    }
}

impl ClusterClocks {
    #[doc(hidden)]
    #[deprecated = "renamed to `detector`"]
    pub fn guard(&self, node: NodeIndex) -> &ClockStepDetector {
        self.detector(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `step`"]
    pub fn leap(&self, node: NodeIndex) -> Option<ClockStep> {
        self.step(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `suspend_count`"]
    pub fn sleeps(&self) -> u32 {
        self.suspend_count()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `resolve_steps`"]
    pub fn judge(&mut self, now: Duration) {
        self.resolve_steps(now)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `on_recovery_record`"]
    pub fn on_mark(&mut self, node: NodeIndex, written_ms: u64) {
        self.on_recovery_record(node, written_ms)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `is_untrusted`"]
    pub fn is_doubtful(&self, node: NodeIndex) -> bool {
        self.is_untrusted(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `has_unconfirmed_step`"]
    pub fn is_suspect(&self, node: NodeIndex) -> bool {
        self.has_unconfirmed_step(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `needs_samples`"]
    pub fn hearing(&self) -> bool {
        self.needs_samples()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `add_sample`"]
    pub fn take(&mut self, node: NodeIndex, sample: ClockSample) {
        self.add_sample(node, sample)
    }
}

impl DeadlockCycle {
    #[doc(hidden)]
    #[deprecated = "renamed to `victim`"]
    pub fn gives_way(&self) -> Option<&DeadlockParticipant> {
        self.victim()
    }
}

impl IncarnationView {
    #[doc(hidden)]
    #[deprecated = "renamed to `get`"]
    pub fn on(&self, node: NodeIndex) -> u32 {
        self.get(node)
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
    #[doc(hidden)]
    #[deprecated = "renamed to `is_notable`"]
    pub fn is_of_note(&self) -> bool {
        self.is_notable()
    }
}

impl LockFilter {
    #[doc(hidden)]
    #[deprecated = "renamed to `matches`"]
    pub fn has(&self, name: &str, owner: &str) -> bool {
        self.matches(name, owner)
    }
}

impl LockName {
    #[doc(hidden)]
    #[deprecated = "renamed to `subtree_root`"]
    pub fn top(&self) -> Option<&str> {
        self.subtree_root()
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
    #[doc(hidden)]
    #[deprecated = "renamed to `is_for_request`"]
    pub fn is_of(&self, request: u128) -> bool {
        self.is_for_request(request)
    }
}

impl MembershipRecord {
    #[doc(hidden)]
    #[deprecated = "renamed to `incarnation_of`"]
    pub fn seat_of(&self, node: &str) -> Option<IncarnationId> {
        self.incarnation_of(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `update_incarnation`"]
    pub fn name(&mut self, node: &str, id: IncarnationId) {
        self.update_incarnation(node, id)
    }
}

impl MembershipView {
    #[doc(hidden)]
    #[deprecated = "renamed to `served_names`"]
    pub fn serves(&self, node: NodeIndex) -> Option<ServedLockNames> {
        self.served_names(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `count_nodes_with_routes`"]
    pub fn have(&self, routes: &RoutingTable) -> usize {
        self.count_nodes_with_routes(routes)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `propose_routes`"]
    pub fn proposal(
        &self,
        present: &RoutingTable,
        next: &Arc<RoutingTable>,
    ) -> Option<(NodeIndex, MembershipRecordChange)> {
        self.propose_routes(present, next)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `take_needs_broadcast`"]
    pub fn take_news(&mut self) -> bool {
        self.take_needs_broadcast()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `on_reachable`"]
    pub fn on_back(&mut self, node: NodeIndex) {
        self.on_reachable(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `has_unsettled_nodes`"]
    pub fn has_newcomers(&self) -> bool {
        self.has_unsettled_nodes()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `suspend_count`"]
    pub fn sleeps(&self) -> u32 {
        self.suspend_count()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `needs_clock_samples`"]
    pub fn hearing(&self) -> bool {
        self.needs_clock_samples()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `recovering_nodes`"]
    pub fn newcomers(&self, now: Duration) -> Vec<RecoveringNode> {
        self.recovering_nodes(now)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `admission_change`"]
    pub fn admission(
        &self,
        node: NodeIndex,
        recovery_id: &str,
        block_end: Option<Arc<str>>,
    ) -> Option<MembershipRecordChange> {
        self.admission_change(node, recovery_id, block_end)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `on_node_counters`"]
    pub fn on_untouched(&mut self, node: NodeIndex, is_unused: bool) {
        self.on_node_counters(node, is_unused)
    }
}

impl NamePatterns {
    #[doc(hidden)]
    #[deprecated = "renamed to `overlaps_prefix`"]
    pub fn reaches(&self, prefix: &str) -> bool {
        self.overlaps_prefix(prefix)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `overlaps_lock_prefix`"]
    pub fn reaches_locks(&self, prefix: &str) -> bool {
        self.overlaps_lock_prefix(prefix)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `first_overlap`"]
    pub fn meeting(&self, others: &Self) -> Option<&str> {
        self.first_overlap(others)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `as_slice`"]
    pub fn written(&self) -> &[String] {
        self.as_slice()
    }
}

impl NodeLockPage {
    #[doc(hidden)]
    #[deprecated = "renamed to `mark_as_non_voting`"]
    pub fn may_have_forgotten(&mut self) {
        self.mark_as_non_voting()
    }
}

impl PermissionSet {
    #[doc(hidden)]
    #[deprecated = "renamed to `can_see_prefix`"]
    pub fn see_below(&self, prefix: &str) -> bool {
        self.can_see_prefix(prefix)
    }
}

impl PrefixPlacement {
    #[doc(hidden)]
    #[deprecated = "renamed to `destination`"]
    pub fn goal(&self) -> &Arc<str> {
        self.destination()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `involves`"]
    pub fn has(&self, group: &str) -> bool {
        self.involves(group)
    }
}

impl RenewalSchedule {
    #[doc(hidden)]
    #[deprecated = "renamed to `current_ttl`"]
    pub fn lasts(&self) -> Ttl {
        self.current_ttl()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `renew_now`"]
    pub fn begin_again(&mut self, now: Duration) {
        self.renew_now(now)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `request_renewal`"]
    pub fn asked(
        &mut self,
        ttl: Option<Ttl>,
        now: Duration,
        last_message: Duration,
    ) -> Result<Ttl, RenewalBlocker> {
        self.request_renewal(ttl, now, last_message)
    }
}

impl ResyncState {
    #[doc(hidden)]
    #[deprecated = "renamed to `record_existing`"]
    pub fn found(&mut self, key: Arc<str>, stored: &StoredLock) {
        self.record_existing(key, stored)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `record_applied`"]
    pub fn given(&mut self, ops: &[(Arc<str>, ResyncOp)]) {
        self.record_applied(ops)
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
    #[doc(hidden)]
    #[deprecated = "renamed to `placement_of_prefix`"]
    pub fn place_of_rest(&self, name_prefix: &str) -> PrefixPlacement {
        self.placement_of_prefix(name_prefix)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `has_prefix`"]
    pub fn knows(&self, prefix: &str) -> bool {
        self.has_prefix(prefix)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `initial`"]
    pub fn first(places: impl IntoIterator<Item = (Arc<str>, Arc<str>)>) -> Self {
        Self::initial(places)
    }

    #[doc(hidden)]
    #[deprecated = "use `start` with a phase"]
    pub fn begin(&self, prefix: &str, to: &str) -> Result<Self, PrefixMigrationError> {
        self.start(prefix, to, crate::routing_table::MigrationPhase::Paused)
    }
}

impl ServedLockNames {
    #[doc(hidden)]
    #[deprecated = "renamed to `includes`"]
    pub fn has(&self, key: &str, is_migration_copy: bool) -> bool {
        self.includes(key, is_migration_copy)
    }
}

impl SourceNodeLocks {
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

    #[doc(hidden)]
    #[deprecated = "renamed to `replace`"]
    pub fn renew(&mut self, keys: &[Arc<str>], reread: Self) {
        self.replace(keys, reread)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `into_chunks`"]
    pub fn into_parts(self, size: usize) -> impl Iterator<Item = Self> {
        self.into_chunks(size)
    }
}

impl Validity {
    #[doc(hidden)]
    #[deprecated = "renamed to `after`"]
    pub fn less(self, later: Duration) -> Option<Self> {
        self.after(later)
    }
}

impl<W: Clone, N: Clone> WaitQueues<W, N> {
    #[doc(hidden)]
    #[deprecated = "renamed to `last_refusal`"]
    pub fn news(&self, name: &LockName) -> Option<N> {
        self.last_refusal(name)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `position`"]
    pub fn place(&self, name: &LockName, ticket: WaiterTicket) -> Option<usize> {
        self.position(name, ticket)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `eligible_followers`"]
    pub fn companions(&self, name: &LockName) -> Vec<W> {
        self.eligible_followers(name)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `is_eligible`"]
    pub fn has_turn(&self, name: &LockName, ticket: WaiterTicket) -> bool {
        self.is_eligible(name, ticket)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `expected_wait`"]
    pub fn expected(&self, name: &LockName, before: usize) -> Option<Duration> {
        self.expected_wait(name, before)
    }
}

impl RecentLockEvents {
    #[doc(hidden)]
    #[deprecated = "renamed to `MAX_EVENTS`"]
    pub const MOST: usize = Self::MAX_EVENTS;
}
