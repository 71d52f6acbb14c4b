//! Aliases that keep the old names of renamed public methods working. Each one calls the method
//! under its new name.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use redlock_types::Token;
use redlockd_engine::lease::{LeaseId, LockName, LockSelector, LockValue, Ttl};
use redlockd_engine::lease_metadata::LeaseMetadata;
use redlockd_engine::lock_listing::LockListingEntry;
use redlockd_engine::lock_summary::ScannedLock;
use redlockd_engine::membership::{RecoveringNode, VoteStatus};
use redlockd_engine::permissions::PermissionSet;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::reply::NodeErrorKind;
use redlockd_engine::routing_table::RoutingTable;
use redlockd_engine::wait_report::WaitReport;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::background_scan::FirstNodeRows;
use crate::coordinator::acquire::grant::Grant;
use crate::coordinator::acquire::request::{AcquireFailure, AcquireSpec, LeaseRequestContext};
use crate::coordinator::client_activity::ClientActivity;
use crate::coordinator::hierarchical_locks::RelatedPathLocks;
use crate::coordinator::history::{HistoryQueryResult, LeaseEvent, LeaseObserver};
use crate::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use crate::coordinator::listing::ListedLock;
use crate::coordinator::lock_id::LockId;
use crate::coordinator::node_recovery::NodeRecovery;
use crate::coordinator::token::designated_counter::DesignatedCounter;
use crate::coordinator::{Coordinator, NoQuorum};
use crate::groups::prefix_migration::MigrationStartError;
use crate::groups::{NodeGroup, NodeGroupRouter};
use crate::metrics::{Metrics, NodeMetrics, Registry};
use crate::node::link::NodeLink;
use crate::node::lua_scripts::Scripts;
use crate::node::membership::{MembershipHandle, SharedMembershipState, VoteEligibility};
use crate::node::operation::Op;
use crate::node::operation_queue::{OperationQueue, QueuePermit, QueuedOp, ReplyHandler};
use crate::node::pipeline::PipelinePlanner;
use crate::node::redis::RedisNode;
use crate::node::routing::{RoutingTableListener, SharedRoutingTable};
use crate::node::subscription::{MessageHandler, Subscription};
use crate::node::{BatchReplies, PubSubChannel, ServerInfo};
use crate::tls::server::ServerTls;
use crate::trace::{SpanRecorder, Trace};

impl ClientActivity {
    #[doc(hidden)]
    #[deprecated = "renamed to `has_multiple_clients`"]
    pub fn is_here(&self) -> bool {
        self.has_multiple_clients()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `record_activity`"]
    pub fn joins(&self, client_id: usize) {
        self.record_activity(client_id)
    }
}

impl Coordinator {
    #[doc(hidden)]
    #[deprecated = "renamed to `client_activity`"]
    pub fn company(&self) -> &Arc<ClientActivity> {
        self.client_activity()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `with_client_activity`"]
    pub fn beside(self: Arc<Self>, activity: &Arc<ClientActivity>) -> Arc<Self> {
        self.with_client_activity(activity)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `set_group`"]
    pub fn has_names_of(&self, group: &Arc<str>, routing: &Arc<SharedRoutingTable>) {
        self.set_group(group, routing)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `acquire_with_reply`"]
    pub fn try_until_answered(
        self: Arc<Self>,
        spec: AcquireSpec,
        answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
    ) -> impl Future<Output = ()> {
        self.acquire_with_reply(spec, answer)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `run_maintenance`"]
    pub fn forget_expired(self: &Arc<Self>) {
        self.run_maintenance()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `announce_shutdown`"]
    pub fn leave(&self) {
        self.announce_shutdown()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `draining_owned`"]
    pub fn drain_begins(&self) -> WaitForCancellationFutureOwned {
        self.draining_owned()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `suspend_count`"]
    pub fn sleeps(&self) -> u32 {
        self.suspend_count()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `lease_metadata`"]
    pub async fn described(
        &self,
        leases: impl Iterator<Item = LeaseId>,
    ) -> Vec<Option<(LeaseMetadata, Duration)>> {
        self.lease_metadata(leases).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `record_event`"]
    pub fn tell(
        &self,
        id: &LockId,
        lease_event: LeaseEvent<'_>,
        at: Instant,
        observer: &dyn LeaseObserver,
    ) {
        self.record_event(id, lease_event, at, observer)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `record_revocation`"]
    pub fn tell_revoked(&self, name: &LockName, lease: &LockValue, left: Duration, why: &str) {
        self.record_revocation(name, lease, left, why)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `query_history`"]
    pub fn recall(
        &self,
        scope: &LockSelector,
        rights: Option<&PermissionSet>,
        limit: usize,
    ) -> HistoryQueryResult {
        self.query_history(scope, rights, limit)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `scan_in_background`"]
    pub async fn look_through(
        &self,
        rotation: usize,
        started: Instant,
        on_rows: impl FnMut(Vec<ScannedLock>, u64),
    ) -> Result<(), String> {
        self.scan_in_background(rotation, started, &FirstNodeRows::new(on_rows)).await.map(drop)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `to_listed_locks`"]
    pub fn as_held<'a>(
        &self,
        locks: impl Iterator<Item = &'a LockListingEntry>,
        started: Instant,
    ) -> Vec<ListedLock> {
        self.to_listed_locks(locks, started)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `related_path_locks`"]
    pub async fn around(&self, name: &LockName) -> Result<RelatedPathLocks, NoQuorum> {
        self.related_path_locks(name).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `set_name`"]
    pub fn call_it(&self, name: String) {
        self.set_name(name)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `run_subscription`"]
    pub async fn hear(self: Arc<Self>, node: NodeIndex) {
        self.run_subscription(node).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `store_migrating_lease`"]
    pub async fn stand(
        self: &Arc<Self>,
        id: &LockId,
        before: &LockId,
        ttl: Ttl,
        received: Instant,
    ) -> Result<Result<Token, NodeErrorKind>, AcquireFailure> {
        self.store_migrating_lease(id, before, ttl, received).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `token_upper_bound`"]
    pub async fn above_all_tokens(&self) -> Result<u64, NoQuorum> {
        self.token_upper_bound().await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `release_unless_revoked`"]
    pub async fn release_what_stands(
        self: &Arc<Self>,
        id: &LockId,
    ) -> Result<ReleaseOutcome, NoQuorum> {
        self.release_unless_revoked(id).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `release_undelivered`"]
    pub fn let_go(self: &Arc<Self>, id: &LockId) {
        self.release_undelivered(id)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `downgrade`"]
    pub async fn let_others_in(
        self: &Arc<Self>,
        id: &LockId,
        ttl: Ttl,
        context: impl Into<LeaseRequestContext>,
    ) -> Result<LeaseStatus, NoQuorum> {
        self.downgrade(id, ttl, context).await
    }
}

impl DesignatedCounter {
    #[doc(hidden)]
    #[deprecated = "renamed to `run`"]
    pub async fn keep(self: Arc<Self>, bootstrap: bool) {
        self.run(bootstrap).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `on_stale_block`"]
    pub fn left_behind(&self, later: u64) {
        self.on_stale_block(later)
    }
}

impl Grant {
    #[doc(hidden)]
    #[deprecated = "renamed to `with_observer`"]
    pub fn witnessed_by(self, observer: impl LeaseObserver + 'static) -> Self {
        self.with_observer(observer)
    }
}

impl NodeGroupRouter {
    #[doc(hidden)]
    #[deprecated = "renamed to `problems`"]
    pub fn troubles(&self) -> Vec<(&Arc<str>, Vec<String>)> {
        self.problems()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `downgrade`"]
    pub async fn let_others_in(
        &self,
        id: &LockId,
        ttl: Ttl,
        received: Instant,
    ) -> Result<LeaseStatus, NoQuorum> {
        self.downgrade(id, ttl, received).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `release_unless_revoked`"]
    pub async fn release_what_stands(&self, id: &LockId) -> Result<ReleaseOutcome, NoQuorum> {
        self.release_unless_revoked(id).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `find_split_names`"]
    pub fn apart<'a>(
        &self,
        names: impl Iterator<Item = &'a LockName>,
    ) -> Option<(&'a LockName, &'a LockName)> {
        self.find_split_names(names)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `acquire_with_reply`"]
    pub async fn try_until_answered(
        &self,
        spec: AcquireSpec,
        answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
    ) {
        self.acquire_with_reply(spec, answer).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `related_path_locks`"]
    pub async fn around(&self, name: &LockName) -> Result<RelatedPathLocks, NoQuorum> {
        self.related_path_locks(name).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `record_event`"]
    pub fn tell(
        &self,
        id: &LockId,
        event: LeaseEvent<'_>,
        at: Instant,
        observer: &dyn LeaseObserver,
    ) {
        self.record_event(id, event, at, observer)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `record_revocation`"]
    pub fn tell_revoked(&self, name: &LockName, lease: &LockValue, left: Duration, why: &str) {
        self.record_revocation(name, lease, left, why)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `scan_in_background`"]
    pub async fn look_through(
        &self,
        rotation: usize,
        started: Instant,
        on_rows: impl FnMut(Vec<ScannedLock>, u64),
    ) -> Result<(), String> {
        self.scan_in_background(rotation, started, &FirstNodeRows::new(on_rows)).await.map(drop)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `to_listed_locks`"]
    pub fn as_held<'a>(
        &self,
        locks: impl Iterator<Item = &'a LockListingEntry>,
        started: Instant,
    ) -> Vec<ListedLock> {
        self.to_listed_locks(locks, started)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `lease_metadata`"]
    pub async fn described(
        &self,
        leases: &[(LockName, LeaseId)],
    ) -> Vec<Option<(LeaseMetadata, Duration)>> {
        self.lease_metadata(leases).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `waits_in_group_of`"]
    pub async fn waits_beside(&self, name: &LockName) -> Arc<[WaitReport]> {
        self.waits_in_group_of(name).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `query_history`"]
    pub fn recall(
        &self,
        scope: &LockSelector,
        rights: Option<&PermissionSet>,
        limit: usize,
    ) -> HistoryQueryResult {
        self.query_history(scope, rights, limit)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `client_activity`"]
    pub fn company(&self) -> &Arc<ClientActivity> {
        self.client_activity()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `set_name`"]
    pub fn call_it(&self, name: &str) {
        self.set_name(name)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `suspend_count`"]
    pub fn sleeps(&self) -> u32 {
        self.suspend_count()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `group_problems`"]
    pub fn troubles_of(&self, group: &NodeGroup) -> Vec<String> {
        self.group_problems(group)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `run_maintenance`"]
    pub fn forget_expired(&self) {
        self.run_maintenance()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `announce_shutdown`"]
    pub fn leave(&self) {
        self.announce_shutdown()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `draining_owned`"]
    pub fn drain_begins(&self) -> WaitForCancellationFutureOwned {
        self.draining_owned()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `start_migration`"]
    pub async fn begin_to_move(
        &self,
        prefix: &str,
        to: &str,
    ) -> Result<Arc<RoutingTable>, MigrationStartError> {
        self.start_migration(prefix, to).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `run_migrations`"]
    pub async fn keep_moving(self: Arc<Self>) {
        self.run_migrations().await
    }
}

impl LeaseStatus {
    #[doc(hidden)]
    #[deprecated = "renamed to `to_event`"]
    pub fn fate(&self) -> LeaseEvent<'static> {
        self.to_event()
    }
}

impl LockId {
    #[doc(hidden)]
    #[deprecated = "renamed to `with_parts`"]
    pub fn with(&self, parts: Vec<Self>) -> Self {
        self.with_parts(parts)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `requested_keys`"]
    pub fn asked_for(&self) -> impl Iterator<Item = (&LockName, &LockValue)> {
        self.requested_keys()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `can_downgrade`"]
    pub fn can_be_shared(&self) -> bool {
        self.can_downgrade()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `supports_minimum_hold`"]
    pub fn can_be_kept(&self) -> bool {
        self.supports_minimum_hold()
    }
}

impl OperationQueue {
    #[doc(hidden)]
    #[deprecated = "renamed to `flush`"]
    pub fn hurry(&self) {
        self.flush()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `post_reserved`"]
    pub fn post_in(
        &self,
        permit: QueuePermit,
        op: impl Into<Arc<Op>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        self.post_reserved(permit, op, reply_to, now)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `requeue`"]
    pub fn put_back(&self, releases: Vec<QueuedOp>) {
        self.requeue(releases)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `wait_for_len`"]
    pub async fn holds(&self, count: usize) {
        self.wait_for_len(count).await
    }
}

impl SharedMembershipState {
    #[doc(hidden)]
    #[deprecated = "renamed to `recovering_nodes`"]
    pub fn newcomers(&self, now: Instant) -> Vec<RecoveringNode> {
        self.recovering_nodes(now)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `request_probe`"]
    pub fn call(&self, node: NodeIndex) {
        self.request_probe(node)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `attach_routing`"]
    pub fn works_by(self: &Arc<Self>, routing: &Arc<SharedRoutingTable>) {
        self.attach_routing(routing)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `count_with_routes`"]
    pub fn have(&self, routes: &RoutingTable) -> usize {
        self.count_with_routes(routes)
    }
}

impl MembershipHandle {
    #[doc(hidden)]
    #[deprecated = "renamed to `has_recovering_nodes`"]
    pub fn has_newcomers(&self) -> bool {
        self.has_recovering_nodes()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `request_probe`"]
    pub fn call(&self) {
        self.request_probe()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `probe_requested`"]
    pub async fn called(&self) {
        self.probe_requested().await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `suspend_count`"]
    pub fn sleeps(&self) -> u32 {
        self.suspend_count()
    }
}

impl Metrics {
    #[doc(hidden)]
    #[deprecated = "renamed to `certificate_expiry`"]
    pub fn certificate_ends(&self, at: Duration) {
        self.certificate_expiry(at)
    }
}

impl NodeLink {
    #[doc(hidden)]
    #[deprecated = "renamed to `run_subscription`"]
    pub async fn hear(&self, handler: &dyn MessageHandler) {
        self.run_subscription(handler).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `post_reserved`"]
    pub fn post_in(
        &self,
        permit: QueuePermit,
        op: impl Into<Arc<Op>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        self.post_reserved(permit, op, reply_to, now)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `request_reconnect`"]
    pub fn look_up_again(&self) {
        self.request_reconnect()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `suspend_count`"]
    pub fn sleeps(&self) -> u32 {
        self.suspend_count()
    }
}

impl NodeMetrics {
    #[doc(hidden)]
    #[deprecated = "renamed to `set_subscribed`"]
    pub fn listens(&self, set_subscribed: bool) {
        self.set_subscribed(set_subscribed)
    }
}

impl NodeRecovery {
    #[doc(hidden)]
    #[deprecated = "renamed to `run`"]
    pub async fn keep(self: Arc<Self>) {
        self.run().await
    }
}

impl Op {
    #[doc(hidden)]
    #[deprecated = "renamed to `granted_ttl`"]
    pub fn grants_for(&self) -> Option<Ttl> {
        self.granted_ttl()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `ordered_values`"]
    pub fn goes_before_release_of(&self) -> impl Iterator<Item = &LockValue> {
        self.ordered_values()
    }
}

impl PipelinePlanner {
    #[doc(hidden)]
    #[deprecated = "renamed to `bind_run_id`"]
    pub fn meet(&self, run_id: Arc<str>) -> Arc<str> {
        self.bind_run_id(run_id)
    }
}

impl RedisNode {
    #[doc(hidden)]
    #[deprecated = "renamed to `with_small_buffer`"]
    pub fn for_a_look(self) -> Self {
        self.with_small_buffer()
    }
}

impl Registry {
    #[doc(hidden)]
    #[deprecated = "renamed to `metrics_with_groups`"]
    pub fn metrics_of(
        &self,
        nodes: &[Arc<str>],
        fence: Option<&Arc<str>>,
        groups: &[Arc<str>],
    ) -> Metrics {
        self.metrics_with_groups(nodes, fence, groups)
    }
}

impl ReleaseOutcome {
    #[doc(hidden)]
    #[deprecated = "renamed to `to_event`"]
    pub fn fate(self) -> LeaseEvent<'static> {
        self.to_event()
    }
}

impl Scripts {
    #[doc(hidden)]
    #[deprecated = "renamed to `with_hasher`"]
    pub fn hashed_by(sha1: impl Fn(&str) -> String) -> Self {
        Self::with_hasher(sha1)
    }
}

impl ServerInfo {
    #[doc(hidden)]
    #[deprecated = "renamed to `unusable_reason`"]
    pub fn unfit(&self) -> Option<String> {
        self.unusable_reason()
    }
}

impl ServerTls {
    #[doc(hidden)]
    #[deprecated = "renamed to `expiry`"]
    pub fn ends(&self) -> Option<Duration> {
        self.expiry()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `reload`"]
    pub fn look(&self) -> Option<Result<(), String>> {
        self.reload()
    }
}

impl SharedRoutingTable {
    #[doc(hidden)]
    #[deprecated = "renamed to `current`"]
    pub fn now(&self) -> Arc<RoutingTable> {
        self.current()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `subscribe`"]
    pub fn joins(&self, group: Weak<dyn RoutingTableListener>) {
        self.subscribe(group)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `changed_since`"]
    pub async fn changes_since(&self, changes: u64) {
        self.changed_since(changes).await
    }
}

impl Subscription {
    #[doc(hidden)]
    #[deprecated = "renamed to `is_subscribed`"]
    pub fn hears(&self, channel: PubSubChannel) -> bool {
        self.is_subscribed(channel)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `set_wanted`"]
    pub fn want(&self, channel: PubSubChannel, wanted: bool) {
        self.set_wanted(channel, wanted)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `subscribed_channels`"]
    pub fn heard(&self) -> BTreeSet<PubSubChannel> {
        self.subscribed_channels()
    }
}

impl Trace {
    #[doc(hidden)]
    #[deprecated = "renamed to `new`"]
    pub fn by(recorder: Arc<dyn SpanRecorder>) -> Self {
        Self::new(recorder)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `is_enabled`"]
    pub fn is_followed(&self) -> bool {
        self.is_enabled()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `scope`"]
    pub async fn over<T>(&self, work: impl Future<Output = T>) -> T {
        self.scope(work).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `current`"]
    pub fn present() -> Self {
        Self::current()
    }
}

impl VoteEligibility {
    #[doc(hidden)]
    #[deprecated = "renamed to `for_counter_server`"]
    pub fn unseated(replies: &BatchReplies) -> Self {
        Self::for_counter_server(replies)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `rejection`"]
    pub fn objection(&self, op: &Op, is_migrating: bool) -> Option<&VoteStatus> {
        self.rejection(op, is_migrating)
    }
}
