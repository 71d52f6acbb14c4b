//! Lets a proxy follow the cluster ID that its nodes got after losing all data (protocol section 6).
//!
//! A restarted proxy can create a new ID before a running proxy has restored the old one. The running
//! proxy must tell that from a wrong address that leads to another cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::MembershipView;
use crate::node_identity::{
    ClusterId, DataLossPolicy, IdentityError, IdentityReading, NewIdRemedy,
};
use crate::quorum::NodeIndex;

/// The facts that decide whether a proxy may change its cluster ID.
#[derive(Debug, Default)]
pub(super) struct ClusterIdHistory {
    is_configured: bool,
    /// The last time at which a majority of the nodes had the proxy's ID.
    confirmed_at: Option<Duration>,
    /// The ID that the proxy had before it followed the current one.
    previous: Option<ClusterId>,
    /// The endpoints of earlier servers that refuse connections.
    stopped: BTreeSet<Arc<str>>,
}

impl ClusterIdHistory {
    /// Starts the history of a proxy. `is_configured` is whether it has `nodes.cluster_id`.
    pub(super) fn new(is_configured: bool) -> Self {
        Self { is_configured, ..Self::default() }
    }
}

impl MembershipView {
    /// Returns the ID that a majority of the listed nodes has.
    fn majority_id(&self) -> Option<ClusterId> {
        let ids = self.members().filter_map(|node| self.reading(node)?.identity.cluster);
        ids.clone().find(|id| self.list_quorum().reached(ids.clone().filter(|it| it == id).count()))
    }

    /// Returns the latest time that a quorum of `times` has reached.
    fn quorum_time(&self, times: impl Iterator<Item = Duration>) -> Duration {
        let mut times = Vec::from_iter(times);
        times.sort_unstable();
        times.into_iter().nth_back(self.list_quorum().size() - 1).unwrap_or_default()
    }

    /// Confirms the proxy's ID or follows a new one, after `reading` has been stored.
    ///
    /// Fails if the server is part of a majority with an ID that the proxy does not follow now.
    pub(super) fn review_cluster_id(
        &mut self,
        reading: &IdentityReading,
        now: Duration,
    ) -> Result<(), IdentityError> {
        let Some((own, stored)) = self.cluster_id.zip(self.majority_id()) else { return Ok(()) };
        if reading.identity.cluster != Some(stored) || mutant!("cluster-id-is-ignored") {
            return Ok(());
        }
        if stored == own {
            // A node that has not been read since may have lost the ID.
            let read =
                self.readings_with(Some(own)).map(|(node, _)| self.nodes[node].server.read_at);
            let confirmed_at = self.quorum_time(read);
            self.id_history.confirmed_at = self.id_history.confirmed_at.max(Some(confirmed_at));
            self.id_history.stopped.clear();
            return Ok(());
        }

        let remedy = if self.id_history.is_configured {
            NewIdRemedy::Reconfigure
        } else if !self.is_newer(stored) || !self.has_replaced_own_servers(stored) {
            NewIdRemedy::Restart
        } else if self.may_have_valid_leases(now) {
            NewIdRemedy::Wait
        } else {
            self.id_history.previous = self.cluster_id.replace(stored);
            self.needs_broadcast = true;
            return Ok(());
        };
        Err(IdentityError::OtherMajority { stored, own, remedy })
    }

    /// Returns whether `id` was created after a majority last had the proxy's own ID.
    fn is_newer(&self, id: ClusterId) -> bool {
        if mutant!("new-id-is-refused") {
            return false;
        }
        // The proxy's own ID has lost a race, and has never been the cluster's.
        let Some(confirmed_at) = self.id_history.confirmed_at else { return true };

        // The creation time is from the clock of the first node by name.
        let first = self.readings_with(Some(id)).min_by_key(|(node, _)| &self.cluster.nodes[*node]);
        let Some((node, reading)) = first else { return false };
        let created_at = self.nodes[node].server.read_at.checked_sub(id.age_at(reading.node_ms));
        created_at > Some(confirmed_at) || mutant!("older-id-is-followed")
    }

    /// Returns whether a quorum has `id` under the right names, and in place of the servers that the
    /// proxy used before.
    fn has_replaced_own_servers(&self, id: ClusterId) -> bool {
        let takes_any_name = self.options.is_only_node_unnamed && self.resumes();
        let successors = self.readings_with(Some(id)).filter(|(node, reading)| {
            let has_name = takes_any_name || reading.identity.node == self.cluster.nodes[*node];
            has_name && self.list_quorum().includes(*node) && self.is_old_server_gone(*node, id)
        });
        self.list_quorum().reached(successors.count())
    }

    /// Returns whether the node's last endpoint refuses connections, has a server with `id`, or now
    /// belongs to another node.
    fn is_old_server_gone(&self, node: NodeIndex, id: ClusterId) -> bool {
        // The connections of a reload have no last endpoint.
        let Some(endpoint) = &self.nodes[node].server.accepted else { return false };
        // The proxy can have restored its own ID on the node that has inherited the address.
        let is_other_node = self.readings_with(self.cluster_id).any(|(_, reading)| {
            reading.endpoint == *endpoint && reading.identity.node != self.cluster.nodes[node]
        });

        is_other_node
            || self.id_history.stopped.contains(endpoint)
            || self.readings_with(Some(id)).any(|(_, reading)| reading.endpoint == *endpoint)
            || mutant!("new-id-is-followed-anywhere")
    }

    /// Returns whether `wait` still protects a lease that this proxy granted under its own ID.
    fn may_have_valid_leases(&self, now: Duration) -> bool {
        let last_vote = self.quorum_time(self.members().map(|node| self.nodes[node].last_reply_at));
        !self.resumes()
            && now < last_vote + self.quarantine()
            && !mutant!("new-id-is-followed-at-once")
    }

    /// Fails if another proxy's first start has stored `resume` and no ID yet, while `wait` still
    /// protects a lease that the node has lost.
    pub(super) fn check_first_start(
        &self,
        node: NodeIndex,
        reading: &IdentityReading,
        now: Duration,
    ) -> Result<(), IdentityError> {
        let known = &self.nodes[node];
        let incarnation = reading.record.as_ref().map(|record| record.id);
        let has_lost_data = known.server.last_voter.is_some_and(|id| Some(id) != incarnation);
        let is_first_start = reading.identity.cluster.is_none()
            && reading.identity.policy == Some((0, DataLossPolicy::Resume));
        let must_wait = matches!(self.policy, Some((_, DataLossPolicy::Wait)))
            && now < known.last_reply_at + self.quarantine();

        if has_lost_data && is_first_start && must_wait && !mutant!("first-start-ends-the-wait") {
            return Err(IdentityError::SkippedQuarantine);
        }
        Ok(())
    }

    /// Returns the node's last endpoint, if the proxy needs to know whether it refuses connections.
    #[doc(hidden)]
    pub fn endpoint_to_test(&self, node: NodeIndex) -> Option<Arc<str>> {
        self.id_history.confirmed_at?;
        let reading = self.reading(node)?;
        let endpoint = self.nodes[node].server.accepted.clone()?;
        let is_new_id = self.is_newer(reading.identity.cluster?);
        (is_new_id && endpoint != reading.endpoint).then_some(endpoint)
    }

    /// Records whether the result of [`Self::endpoint_to_test`] refuses connections.
    #[doc(hidden)]
    pub fn on_endpoint_tested(&mut self, endpoint: Arc<str>, is_refused: bool) {
        if is_refused {
            self.id_history.stopped.insert(endpoint);
        } else {
            self.id_history.stopped.remove(&endpoint);
        }
    }

    /// Returns whether the proxy has used the server, and has stored an ID on it that lost a race.
    ///
    /// That is the proxy's previous ID, or one that it was creating when it read the current ID.
    pub(super) fn has_losing_id(&self, node: NodeIndex, reading: &IdentityReading) -> bool {
        let Some(id) = reading.identity.cluster else { return false };
        let is_own = self.id_history.previous == Some(id) || id.was_created_from(self.jitter_seed);
        is_own
            && self.cluster_id.is_some()
            && self.nodes[node].server.accepted.as_ref() == Some(&reading.endpoint)
            // A restored backup has the record of another process.
            && reading.record.as_ref().is_some_and(|record| record.run_id == reading.run_id)
            && self.majority_id() == self.cluster_id
    }
}
