//! Aliases that keep the old names of renamed public methods working. Each one calls the method
//! under its new name.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use redlock_types::Token;
use redlockd_engine::admission::permissions::PermissionSet;
use redlockd_engine::forward_renamed;
use redlockd_engine::inspection::lock_listing::LockListingEntry;
use redlockd_engine::inspection::lock_summary::ScannedLock;
use redlockd_engine::keyspace::routing_table::RoutingTable;
use redlockd_engine::lease::metadata::LeaseMetadata;
use redlockd_engine::lease::{LeaseId, LockName, LockSelector, LockValue, Ttl};
use redlockd_engine::membership::{RecoveringNode, VoteStatus};
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_engine::waiting::wait_report::WaitReport;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::background_scan::FirstNodeScanAdapter;
use crate::coordinator::acquire::grant::Grant;
use crate::coordinator::acquire::request::{AcquireFailure, AcquireSpec, LeaseRequestContext};
use crate::coordinator::client_activity::ClientActivity;
use crate::coordinator::hierarchical_locks::RelatedPathLocks;
use crate::coordinator::history::{HistoryQueryResult, LeaseEvent, LeaseObserver};
use crate::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use crate::coordinator::listing::ListedLock;
use crate::coordinator::lock_id::LockId;
use crate::coordinator::node_recovery::NodeRecovery;
use crate::coordinator::token::designated_counter::CounterServerClient;
use crate::coordinator::{Coordinator, NoQuorum};
use crate::groups::prefix_migration::MigrationStartError;
use crate::groups::{NodeGroup, NodeGroupRouter};
use crate::metrics::{Metrics, NodeMetrics, Registry};
use crate::node::connect::redis::RedisNode;
use crate::node::link::NodeLink;
use crate::node::link::operation_queue::{OperationQueue, QueuePermit, QueuedOp, ReplyHandler};
use crate::node::link::subscription::{MessageHandler, Subscription};
use crate::node::membership::routing::{RoutingTableListener, SharedRoutingTable};
use crate::node::membership::{MembershipHandle, SharedMembershipState, VoteEligibility};
use crate::node::operation::Op;
use crate::node::pipeline::PipelinePlanner;
use crate::node::wire::scripts::Scripts;
use crate::node::{BatchReplies, PubSubChannel, ServerInfo};
use crate::tls::server::ServerTls;
use crate::trace::{SpanRecorder, Trace};

impl ClientActivity {
    forward_renamed! {
        fn is_here(&self) -> bool => has_multiple_clients;
        fn joins(&self, client_id: usize) => record_activity;
    }
}

impl Coordinator {
    forward_renamed! {
        fn company(&self) -> &Arc<ClientActivity> => client_activity;
        fn beside(self: Arc<Self>, activity: &Arc<ClientActivity>) -> Arc<Self>
            => with_client_activity;
        fn has_names_of(&self, group: &Arc<str>, routing: &Arc<SharedRoutingTable>) => set_group;
        fn try_until_answered(
            self: Arc<Self>,
            spec: AcquireSpec,
            answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
        ) -> impl Future<Output = ()> => acquire_with_reply;
        fn forget_expired(self: &Arc<Self>) => run_maintenance;
        fn leave(&self) => announce_shutdown;
        fn drain_begins(&self) -> WaitForCancellationFutureOwned => draining_owned;
        fn sleeps(&self) -> u32 => suspend_count;
        async fn described(
            &self,
            leases: impl Iterator<Item = LeaseId>,
        ) -> Vec<Option<(LeaseMetadata, Duration)>> => lease_metadata.await;
        fn tell(
            &self,
            id: &LockId,
            lease_event: LeaseEvent<'_>,
            at: Instant,
            observer: &dyn LeaseObserver,
        ) => record_event;
        fn tell_revoked(&self, name: &LockName, lease: &LockValue, left: Duration, why: &str)
            => record_revocation;
        fn recall(
            &self,
            scope: &LockSelector,
            rights: Option<&PermissionSet>,
            limit: usize,
        ) -> HistoryQueryResult => query_history;
        async fn around(&self, name: &LockName) -> Result<RelatedPathLocks, NoQuorum>
            => related_path_locks.await;
        fn call_it(&self, name: String) => set_name;
        async fn hear(self: Arc<Self>, node: NodeIndex) => run_subscription.await;
        async fn stand(
            self: &Arc<Self>,
            id: &LockId,
            before: &LockId,
            ttl: Ttl,
            received: Instant,
        ) -> Result<Result<Token, NodeErrorKind>, AcquireFailure> => store_migrating_lease.await;
        async fn above_all_tokens(&self) -> Result<u64, NoQuorum> => token_upper_bound.await;
        async fn release_what_stands(
            self: &Arc<Self>,
            id: &LockId,
        ) -> Result<ReleaseOutcome, NoQuorum> => release_unless_revoked.await;
        fn let_go(self: &Arc<Self>, id: &LockId) => release_undelivered;
        async fn let_others_in(
            self: &Arc<Self>,
            id: &LockId,
            ttl: Ttl,
            context: impl Into<LeaseRequestContext>,
        ) -> Result<LeaseStatus, NoQuorum> => downgrade.await;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `scan_in_background`"]
    pub async fn look_through(
        &self,
        rotation: usize,
        started: Instant,
        on_rows: impl FnMut(Vec<ScannedLock>, u64),
    ) -> Result<(), String> {
        self.scan_in_background(rotation, started, &FirstNodeScanAdapter::new(on_rows))
            .await
            .map(drop)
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
}

impl CounterServerClient {
    forward_renamed! {
        async fn keep(self: Arc<Self>, bootstrap: bool) => run.await;
        fn left_behind(&self, later: u64) => on_stale_block;
    }
}

impl Grant {
    forward_renamed! {
        fn witnessed_by(self, observer: impl LeaseObserver + 'static) -> Self => with_observer;
    }
}

impl NodeGroupRouter {
    forward_renamed! {
        fn troubles(&self) -> Vec<(&Arc<str>, Vec<String>)> => problems;
        async fn let_others_in(
            &self,
            id: &LockId,
            ttl: Ttl,
            received: Instant,
        ) -> Result<LeaseStatus, NoQuorum> => downgrade.await;
        async fn release_what_stands(&self, id: &LockId) -> Result<ReleaseOutcome, NoQuorum>
            => release_unless_revoked.await;
        async fn try_until_answered(
            &self,
            spec: AcquireSpec,
            answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
        ) => acquire_with_reply.await;
        async fn around(&self, name: &LockName) -> Result<RelatedPathLocks, NoQuorum>
            => related_path_locks.await;
        fn tell(
            &self,
            id: &LockId,
            event: LeaseEvent<'_>,
            at: Instant,
            observer: &dyn LeaseObserver,
        ) => record_event;
        fn tell_revoked(&self, name: &LockName, lease: &LockValue, left: Duration, why: &str)
            => record_revocation;
        async fn described(
            &self,
            leases: &[(LockName, LeaseId)],
        ) -> Vec<Option<(LeaseMetadata, Duration)>> => lease_metadata.await;
        async fn waits_beside(&self, name: &LockName) -> Arc<[WaitReport]>
            => waits_in_group_of.await;
        fn recall(
            &self,
            scope: &LockSelector,
            rights: Option<&PermissionSet>,
            limit: usize,
        ) -> HistoryQueryResult => query_history;
        fn company(&self) -> &Arc<ClientActivity> => client_activity;
        fn call_it(&self, name: &str) => set_name;
        fn sleeps(&self) -> u32 => suspend_count;
        fn troubles_of(&self, group: &NodeGroup) -> Vec<String> => group_problems;
        fn forget_expired(&self) => run_maintenance;
        fn leave(&self) => announce_shutdown;
        fn drain_begins(&self) -> WaitForCancellationFutureOwned => draining_owned;
        async fn begin_to_move(
            &self,
            prefix: &str,
            to: &str,
        ) -> Result<Arc<RoutingTable>, MigrationStartError> => start_migration.await;
        async fn keep_moving(self: Arc<Self>) => run_migrations.await;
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
    #[deprecated = "renamed to `scan_in_background`"]
    pub async fn look_through(
        &self,
        rotation: usize,
        started: Instant,
        on_rows: impl FnMut(Vec<ScannedLock>, u64),
    ) -> Result<(), String> {
        self.scan_in_background(rotation, started, &FirstNodeScanAdapter::new(on_rows))
            .await
            .map(drop)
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
}

impl LeaseStatus {
    forward_renamed! {
        fn fate(&self) -> LeaseEvent<'static> => to_event;
    }
}

impl LockId {
    forward_renamed! {
        fn with(&self, parts: Vec<Self>) -> Self => with_parts;
        fn asked_for(&self) -> impl Iterator<Item = (&LockName, &LockValue)> => requested_keys;
        fn can_be_shared(&self) -> bool => can_downgrade;
        fn can_be_kept(&self) -> bool => supports_minimum_hold;
    }
}

impl OperationQueue {
    forward_renamed! {
        fn hurry(&self) => flush;
        fn post_in(
            &self,
            permit: QueuePermit,
            op: impl Into<Arc<Op>>,
            reply_to: Arc<dyn ReplyHandler>,
            now: Instant,
        ) => post_reserved;
        fn put_back(&self, releases: Vec<QueuedOp>) => requeue;
        async fn holds(&self, count: usize) => wait_for_len.await;
    }
}

impl SharedMembershipState {
    forward_renamed! {
        fn newcomers(&self, now: Instant) -> Vec<RecoveringNode> => recovering_nodes;
        fn call(&self, node: NodeIndex) => request_probe;
        fn works_by(self: &Arc<Self>, routing: &Arc<SharedRoutingTable>) => attach_routing;
        fn have(&self, routes: &RoutingTable) -> usize => count_with_routes;
    }
}

impl MembershipHandle {
    forward_renamed! {
        fn has_newcomers(&self) -> bool => has_recovering_nodes;
        fn call(&self) => request_probe;
        async fn called(&self) => probe_requested.await;
        fn sleeps(&self) -> u32 => suspend_count;
    }
}

impl Metrics {
    forward_renamed! {
        fn certificate_ends(&self, at: Duration) => certificate_expiry;
    }
}

impl NodeLink {
    forward_renamed! {
        async fn hear(&self, handler: &dyn MessageHandler) => run_subscription.await;
        fn post_in(
            &self,
            permit: QueuePermit,
            op: impl Into<Arc<Op>>,
            reply_to: Arc<dyn ReplyHandler>,
            now: Instant,
        ) => post_reserved;
        fn look_up_again(&self) => request_reconnect;
        fn sleeps(&self) -> u32 => suspend_count;
    }
}

impl NodeMetrics {
    forward_renamed! {
        fn listens(&self, set_subscribed: bool) => set_subscribed;
    }
}

impl NodeRecovery {
    forward_renamed! {
        async fn keep(self: Arc<Self>) => run.await;
    }
}

impl Op {
    forward_renamed! {
        fn grants_for(&self) -> Option<Ttl> => granted_ttl;
        fn goes_before_release_of(&self) -> impl Iterator<Item = &LockValue> => ordered_values;
    }
}

impl PipelinePlanner {
    forward_renamed! {
        fn meet(&self, run_id: Arc<str>) -> Arc<str> => bind_run_id;
    }
}

impl RedisNode {
    forward_renamed! {
        fn for_a_look(self) -> Self => with_small_buffer;
    }
}

impl Registry {
    forward_renamed! {
        fn metrics_of(
            &self,
            nodes: &[Arc<str>],
            fence: Option<&Arc<str>>,
            groups: &[Arc<str>],
        ) -> Metrics => metrics_with_groups;
    }
}

impl ReleaseOutcome {
    forward_renamed! {
        fn fate(self) -> LeaseEvent<'static> => to_event;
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
    forward_renamed! {
        fn unfit(&self) -> Option<String> => unusable_reason;
    }
}

impl ServerTls {
    forward_renamed! {
        fn ends(&self) -> Option<Duration> => expiry;
        fn look(&self) -> Option<Result<(), String>> => reload;
    }
}

impl SharedRoutingTable {
    forward_renamed! {
        fn now(&self) -> Arc<RoutingTable> => current;
        fn joins(&self, group: Weak<dyn RoutingTableListener>) => subscribe;
        async fn changes_since(&self, changes: u64) => changed_since.await;
    }
}

impl Subscription {
    forward_renamed! {
        fn hears(&self, channel: PubSubChannel) -> bool => is_subscribed;
        fn want(&self, channel: PubSubChannel, wanted: bool) => set_wanted;
        fn heard(&self) -> BTreeSet<PubSubChannel> => subscribed_channels;
    }
}

impl Trace {
    forward_renamed! {
        fn is_followed(&self) -> bool => is_enabled;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `new`"]
    pub fn by(recorder: Arc<dyn SpanRecorder>) -> Self {
        Self::new(recorder)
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
    forward_renamed! {
        fn objection(&self, op: &Op, is_migrating: bool) -> Option<&VoteStatus> => rejection;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `for_counter_server`"]
    pub fn unseated(replies: &BatchReplies) -> Self {
        Self::for_counter_server(replies)
    }
}
