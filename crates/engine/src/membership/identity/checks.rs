//! Runs the identity checks of a connection, and computes the identity that its server must store.
//!
//! Every connection passes [`MembershipView::on_identity`] before the view receives its membership
//! record. A start, a reload, a reconnect and a discovery therefore follow the same rules.
//!
//! See `docs/design/protocol/identity.md`, "The cluster ID".

use std::sync::Arc;
use std::time::Duration;

use super::{FollowConditions, IdentityContext, quorum_time, shares_incarnation};
use crate::membership::MembershipView;
use crate::membership::phase::Phase;
use crate::nodes::cluster_clocks::ALL_NODES_TIMEOUT;
use crate::nodes::membership_record::{IncarnationId, STANDBY};
use crate::nodes::node_identity::{
    AddressHash, ClusterId, DataLossPolicy, EndpointStatus, IdentityError, IdentityReading,
    IdentityUpdate, NodeIdentity, StartOptions,
};
use crate::quorum::NodeIndex;

/// The time that running proxies have to restore their ID before a new proxy creates one under the
/// `resume` policy. Under `wait`, the quarantine gives them that time.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);

impl MembershipView {
    /// Applies `nodes.cluster_id` and `nodes.on_data_loss`.
    pub fn configure_identity(&mut self, id: Option<ClusterId>, policy: DataLossPolicy) {
        self.identity.configure(id);
        self.policy.configure(policy);
    }

    /// Applies `options`. Call this before any other method that concerns identities.
    pub fn set_start_options(&mut self, options: StartOptions) {
        self.options = options;
    }

    /// Takes the cluster ID, the policy, the highest token and the incarnation IDs from the view
    /// that this one is to replace after a reload.
    pub fn inherit_identity(&mut self, previous: &Self) {
        if mutant!("reload-forgets-the-cluster") {
            return;
        }

        self.identity.inherit(&previous.identity);
        self.policy.inherit(&previous.policy);
        self.inherit_only_name(previous);
        self.on_token(previous.highest_token.number, Duration::ZERO);

        for (node, name) in self.cluster.nodes.iter().enumerate() {
            let Some(old) = previous.index_of(name) else { continue };
            self.incarnations.reset_to(node, previous.incarnations.latest(old));
            // Without this, the in-use entries on superseded servers would lower that ID again.
            self.nodes[node].displacement.inherit(&previous.nodes[old].displacement);
        }
    }

    /// Returns whether this view reaches a server of the cluster that `previous` uses: the same
    /// server as `previous`, or one that has its node's latest incarnation.
    ///
    /// `has_new_primary` returns whether a node was discovered on a server that `previous` does not
    /// use. The endpoint cannot show that for a slot, which has the same one in every Redis Cluster.
    /// `is_retry` is whether the same configuration was rejected before.
    pub fn continues(
        &self,
        previous: &Self,
        is_retry: bool,
        has_new_primary: impl Fn(NodeIndex) -> bool,
    ) -> bool {
        if self.follows_only_node(previous, is_retry) || !previous.identity.has_accepted_any() {
            return true;
        }

        self.members().filter(|node| self.nodes[*node].is_reachable()).any(|node| {
            let endpoint = self.identity.accepted_endpoint(node);
            let is_same_server = previous.uses_endpoint(endpoint) && !has_new_primary(node);
            is_same_server || self.is_intact_member_of(node, previous)
        })
    }

    /// Returns whether the node's server has taken over from a replica whose `master_replid` is
    /// `replid`.
    pub fn is_primary_of(&self, node: NodeIndex, replid: &str) -> bool {
        // Another database of the same server has the replication ID, but not the cluster ID.
        let has_cluster_id =
            self.cluster_id().is_some() && self.identity.stored_id(node) == self.cluster_id();
        let own = &self.nodes[node].process().replication.current().replid;
        has_cluster_id && !replid.is_empty() && **own == *replid
    }

    fn uses_endpoint(&self, endpoint: Option<&Arc<str>>) -> bool {
        (0..self.nodes.len()).any(|node| {
            // A wrong DNS answer can have led this view to a server that is not the one in use.
            let in_use = self.server_in_use(node, IncarnationId::NONE);
            let is_in_use = in_use.is_none_or(|(entry, _)| endpoint == Some(&entry.endpoint));
            self.identity.accepted_endpoint(node) == endpoint && is_in_use
        })
    }

    /// Returns whether the node has kept its data, and belongs to the cluster of `previous`.
    fn is_intact_member_of(&self, node: NodeIndex, previous: &Self) -> bool {
        let Some(record) = self.record(node) else { return false };
        let is_known = previous.cluster_id().is_some()
            || shares_incarnation(record, previous.incarnations.all_latest());
        is_known && self.is_intact(node)
    }

    /// Returns the cluster ID, or `None` if the proxy has not learned one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.cluster_id()
    }

    /// Returns whether every listed node stores the cluster ID.
    pub fn is_cluster_id_stored(&self) -> bool {
        let Some(id) = self.cluster_id() else { return false };
        self.members().all(|node| self.identity.stored_id(node) == Some(id))
    }

    /// Records that a connection attempt ended before the server's identity was read.
    pub fn on_connect_failed(&mut self, node: NodeIndex) {
        self.needs_broadcast |= self.identity.is_awaited(node);
        self.identity.on_connect_failed(node);
    }

    /// Checks the identity of the server at the node's address. `sent` is the time of the request.
    ///
    /// After `Err`, the caller must neither write to the server nor pass its replies to this view.
    pub fn on_identity(
        &mut self,
        node: NodeIndex,
        reading: &IdentityReading,
        sent: Duration,
    ) -> Result<(), IdentityError> {
        let began = *self.began.get_or_insert(sent);
        self.needs_broadcast |= self.identity.is_awaited(node);
        self.identity.on_reading(node, reading, sent);

        let has_tried_all =
            self.identity.has_tried_all() || sent.saturating_sub(began) >= ALL_NODES_TIMEOUT;
        let checked = self.check_identity(node, reading, has_tried_all, sent);
        self.identity.on_checked(node, reading, checked)?;

        self.nodes[node].in_use.on_read(&reading.in_use, sent);
        self.learn_policy(reading.identity.policy);
        Ok(())
    }

    /// Updates the cluster ID, and checks that the server is this node of this cluster.
    fn check_identity(
        &mut self,
        node: NodeIndex,
        reading: &IdentityReading,
        has_tried_all: bool,
        now: Duration,
    ) -> Result<(), IdentityError> {
        let context = IdentityContext {
            names: &self.cluster.nodes,
            quorum: self.list_quorum(),
            latest: self.incarnations.all_latest(),
            has_tried_all,
        };
        let conditions = FollowConditions {
            takes_any_name: self.options.is_only_node_unnamed && self.resumes(),
            accepts_silence: self.resumes(),
            may_have_valid_leases: self.may_have_valid_leases(now),
        };

        self.needs_broadcast |= self.identity.learn_cluster_id(&context);
        self.needs_broadcast |= self.identity.review_cluster_id(reading, &context, &conditions)?;
        self.identity.check_cluster(node, reading, &context)?;

        self.take_stored_name(reading)?;
        self.identity.check_name(node, reading, &self.cluster.nodes)?;
        self.check_first_start(node, reading, now)
    }

    /// Returns whether `wait` still protects a lease that this proxy granted under its own ID.
    fn may_have_valid_leases(&self, now: Duration) -> bool {
        if mutant!("new-id-is-followed-at-once") {
            return false;
        }

        let replies = self.members().map(|node| self.nodes[node].last_reply_at());
        let last_vote = quorum_time(self.list_quorum(), replies);
        !self.resumes() && now < last_vote + self.quarantine()
    }

    /// Fails if another proxy's first start has stored `resume` and no ID yet, while `wait` still
    /// protects a lease that the node has lost.
    fn check_first_start(
        &self,
        node: NodeIndex,
        reading: &IdentityReading,
        now: Duration,
    ) -> Result<(), IdentityError> {
        if mutant!("first-start-ends-the-wait") {
            return Ok(());
        }

        let known = &self.nodes[node];
        let incarnation = reading.record.as_ref().map(|record| record.id);
        let has_lost_data =
            self.identity.last_voter(node).is_some_and(|id| Some(id) != incarnation);
        let is_first_start = reading.identity.cluster.is_none()
            && reading.identity.policy == Some((0, DataLossPolicy::Resume));
        let must_wait = matches!(self.policy.stored(), Some((_, DataLossPolicy::Wait)))
            && now < known.last_reply_at() + self.quarantine();

        if has_lost_data && is_first_start && must_wait {
            return Err(IdentityError::SkippedQuarantine);
        }
        Ok(())
    }

    /// Returns the node's last endpoint, if the proxy needs to know whether it refuses connections.
    pub fn endpoint_to_test(&self, node: NodeIndex) -> Option<Arc<str>> {
        self.identity.endpoint_to_test(node, &self.cluster.nodes)
    }

    /// Records the result of a connection attempt to [`Self::endpoint_to_test`].
    pub fn on_endpoint_tested(
        &mut self,
        endpoint: Arc<str>,
        status: EndpointStatus,
        now: Duration,
    ) {
        self.identity.on_endpoint_tested(endpoint, status, now);
    }

    /// Returns the write that gives the node's refused server this node's name, if it is due.
    pub fn due_rename(&self, node: NodeIndex) -> Option<IdentityUpdate> {
        self.identity.due_rename(node, &self.cluster.nodes[node])
    }

    /// Returns the writes that the node's accepted server needs, without the in-use entries.
    pub fn due_identity_update(&self, node: NodeIndex, now: Duration) -> IdentityUpdate {
        let Some(reading) = self.identity.reading(node) else { return IdentityUpdate::default() };

        let mut cluster = self.cluster_id();
        if cluster.is_none() && self.may_create_id(node, now) {
            cluster = Some(self.identity.propose_id(self.now_ms(node, now)));
        }

        let new = NodeIdentity {
            cluster,
            policy: self.policy.stored(),
            named_at: self.due_named_at(node, reading),
            node: self.cluster.nodes[node].clone(),
        };

        // A recovery's record names the server, so its hostname is needed before any ID exists.
        let is_recovering = self.recovery_of(node).is_some() && !self.seems_new(node);
        let has_content = new.cluster.is_some()
            || new.policy.unwrap_or_default() != Default::default()
            || !reading.text.is_empty()
            || is_recovering;
        let is_due =
            new != reading.identity && has_content && self.may_write(now) && self.has_claimed(node);

        IdentityUpdate {
            expected: reading.text.clone(),
            new: if is_due { Some(new) } else { None },
            needs_record: self.cluster_id().is_none(),
            ..IdentityUpdate::default()
        }
    }

    /// Returns the hostname that the server must store, or `None` if no proxy may rename it.
    fn due_named_at(&self, node: NodeIndex, reading: &IdentityReading) -> Option<AddressHash> {
        let is_bootstrapped =
            self.incarnation(node).is_some_and(|id| self.bootstrap.has_created(node, id));
        if is_bootstrapped || self.identity.has_established_name(node) {
            return None;
        }

        let is_named = reading.identity.node == self.cluster.nodes[node];
        if is_named { reading.identity.named_at } else { Some(reading.address) }
    }

    /// Returns whether the server has a membership record that this proxy maintains.
    fn has_claimed(&self, node: NodeIndex) -> bool {
        let Some(record) = self.record(node) else { return false };
        if *record.run_id == *STANDBY {
            return self.non_member_record(node).is_some();
        }
        !matches!(self.phase(node), Phase::Unfit(_) | Phase::Standby)
    }

    /// Returns whether the proxy may store a new ID on `node`.
    ///
    /// Racing proxies agree, because only the first node by name accepts a new ID. Every node must
    /// vote, because an unreachable one might have an ID already.
    fn may_create_id(&self, node: NodeIndex, now: Duration) -> bool {
        let settled = self
            .voters_in(self.list_quorum())
            .filter(|node| self.nodes[*node].connection().is_settled);
        let may_be_restored = self.data_loss_policy() == DataLossPolicy::Resume
            && !self.cluster.bootstrap
            && self.began.is_none_or(|began| now < began + RESTORE_TIMEOUT);

        let mut is_first = self.lists.names().iter().min() == Some(&self.cluster.nodes[node]);
        if mutant!("any-node-takes-a-new-id") {
            is_first = true;
        }

        is_first && settled.count() == self.list_quorum().listed() && !may_be_restored
    }
}
