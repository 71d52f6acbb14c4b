//! Lets a proxy follow the cluster ID that its nodes got after losing all data.
//!
//! A restarted proxy can create a new ID before a running proxy has restored the old one. The
//! running proxy must distinguish that from a wrong address that leads to another cluster.
//!
//! See `docs/design/protocol/identity.md`, "Following a new ID".

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::{Identity, IdentityContext};
use crate::nodes::node_identity::{
    ClusterId, EndpointStatus, IdentityError, IdentityReading, NewIdRemedy,
};
use crate::quorum::{NodeIndex, Quorum};

/// The time after which a silent server counts as stopped under `resume`.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The latest consecutive connection attempts to one endpoint that had the same result.
#[derive(Clone, Copy, Debug)]
struct EndpointTests {
    status: EndpointStatus,
    first_at: Duration,
    last_at: Duration,
}

impl EndpointTests {
    fn show_stopped_server(&self, accepts_silence: bool) -> bool {
        match self.status {
            EndpointStatus::Refusing => true,
            EndpointStatus::Silent if accepts_silence => {
                self.last_at >= self.first_at + SILENCE_TIMEOUT
            }
            EndpointStatus::Silent | EndpointStatus::Accepting => false,
        }
    }
}

/// The facts that decide whether a proxy may change its cluster ID.
#[derive(Debug, Default)]
pub(super) struct ClusterIdHistory {
    is_configured: bool,
    /// The last time at which a majority of the nodes had the proxy's ID.
    confirmed_at: Option<Duration>,
    /// The ID that the proxy had before it followed the current one.
    previous: Option<ClusterId>,
    /// The connection attempts to earlier servers, by endpoint.
    tests: BTreeMap<Arc<str>, EndpointTests>,
}

impl ClusterIdHistory {
    /// Starts the history of a proxy. `is_configured` is whether it has `nodes.cluster_id`.
    pub(super) fn new(is_configured: bool) -> Self {
        Self { is_configured, ..Self::default() }
    }
}

/// The effects of the data loss policy on following a new ID.
pub(crate) struct FollowConditions {
    /// Whether the only node's server may store any name.
    pub takes_any_name: bool,
    /// Whether an old server that stays silent counts as stopped.
    pub accepts_silence: bool,
    /// Whether `wait` still protects a lease that this proxy granted under its own ID.
    pub may_have_valid_leases: bool,
}

/// Returns the latest time that a quorum of `times` has reached.
pub(crate) fn quorum_time(quorum: Quorum, times: impl Iterator<Item = Duration>) -> Duration {
    let mut times = Vec::from_iter(times);
    times.sort_unstable();
    times.into_iter().nth_back(quorum.size() - 1).unwrap_or_default()
}

impl Identity {
    /// Returns the ID that a majority of the listed nodes has.
    fn majority_id(&self, quorum: Quorum) -> Option<ClusterId> {
        let ids = quorum.members().filter_map(|node| self.stored_id(node));
        ids.clone().find(|id| quorum.reached(ids.clone().filter(|other| other == id).count()))
    }

    /// Confirms the proxy's ID or follows a new one, after `reading` has been stored.
    ///
    /// Fails if the server is part of a majority with an ID that the proxy does not follow now.
    /// Otherwise returns whether the proxy's ID has changed.
    pub(in crate::membership) fn review_cluster_id(
        &mut self,
        reading: &IdentityReading,
        context: &IdentityContext<'_>,
        conditions: &FollowConditions,
    ) -> Result<bool, IdentityError> {
        if mutant!("cluster-id-is-ignored") {
            return Ok(false);
        }

        let Some(own) = self.cluster_id else { return Ok(false) };
        let Some(stored) = self.majority_id(context.quorum) else { return Ok(false) };
        if reading.identity.cluster != Some(stored) {
            return Ok(false);
        }
        if stored == own {
            self.confirm_own_id(context.quorum);
            return Ok(false);
        }

        let remedy = if self.history.is_configured {
            NewIdRemedy::Reconfigure
        } else if !self.is_newer(stored, context.names)
            || !self.has_replaced_own_servers(stored, context, conditions)
        {
            NewIdRemedy::Restart
        } else if conditions.may_have_valid_leases {
            NewIdRemedy::Wait
        } else {
            self.history.previous = self.cluster_id.replace(stored);
            return Ok(true);
        };
        Err(IdentityError::OtherMajority { stored, own, remedy })
    }

    fn confirm_own_id(&mut self, quorum: Quorum) {
        // A node that has not been read since may have lost the ID.
        let read = self.readings_with(self.cluster_id).map(|(node, _)| self.servers[node].read_at);
        let confirmed_at = quorum_time(quorum, read);

        self.history.confirmed_at = self.history.confirmed_at.max(Some(confirmed_at));
        self.history.tests.clear();
    }

    /// Returns whether `id` was created after a majority last had the proxy's own ID.
    fn is_newer(&self, id: ClusterId, names: &[Arc<str>]) -> bool {
        if mutant!("new-id-is-refused") {
            return false;
        }
        // The proxy's own ID has lost a race, and has never been the cluster's.
        let Some(confirmed_at) = self.history.confirmed_at else { return true };

        // The creation time is from the clock of the first node by name.
        let first = self.readings_with(Some(id)).min_by_key(|(node, _)| &names[*node]);
        let Some((node, reading)) = first else { return false };
        if mutant!("older-id-is-followed") {
            return true;
        }

        let created_at = self.servers[node].read_at.checked_sub(id.age_at(reading.node_ms));
        created_at > Some(confirmed_at)
    }

    /// Returns whether a quorum has `id` under the right names, and in place of the servers that
    /// the proxy used before.
    fn has_replaced_own_servers(
        &self,
        id: ClusterId,
        context: &IdentityContext<'_>,
        conditions: &FollowConditions,
    ) -> bool {
        let successors = self.readings_with(Some(id)).filter(|(node, reading)| {
            let name = &context.names[*node];
            let has_name = conditions.takes_any_name || reading.identity.node == *name;
            has_name
                && context.quorum.includes(*node)
                && self.is_old_server_gone(*node, name, id, conditions)
        });
        context.quorum.reached(successors.count())
    }

    /// Returns whether the node's last endpoint has a stopped server or one with `id`, or now
    /// belongs to another node.
    fn is_old_server_gone(
        &self,
        node: NodeIndex,
        name: &Arc<str>,
        id: ClusterId,
        conditions: &FollowConditions,
    ) -> bool {
        // The connections of a reload have no last endpoint.
        let Some(endpoint) = &self.servers[node].accepted else { return false };
        if mutant!("new-id-is-followed-anywhere") {
            return true;
        }

        // The proxy can have restored its own ID on the node that has inherited the address.
        let is_other_node = self
            .readings_with(self.cluster_id)
            .any(|(_, reading)| reading.endpoint == *endpoint && reading.identity.node != *name);

        let tests = self.history.tests.get(endpoint);
        is_other_node
            || tests.is_some_and(|tests| tests.show_stopped_server(conditions.accepts_silence))
            || self.readings_with(Some(id)).any(|(_, reading)| reading.endpoint == *endpoint)
    }

    /// Returns the node's last endpoint, if the proxy needs to know whether it refuses connections.
    pub(crate) fn endpoint_to_test(&self, node: NodeIndex, names: &[Arc<str>]) -> Option<Arc<str>> {
        self.history.confirmed_at?;
        let reading = self.reading(node)?;
        let endpoint = self.servers[node].accepted.clone()?;
        let is_new_id = self.is_newer(reading.identity.cluster?, names);
        if is_new_id && endpoint != reading.endpoint { Some(endpoint) } else { None }
    }

    /// Records the result of a connection attempt to [`Self::endpoint_to_test`].
    pub(crate) fn on_endpoint_tested(
        &mut self,
        endpoint: Arc<str>,
        status: EndpointStatus,
        now: Duration,
    ) {
        let earlier = self.history.tests.get(&endpoint).filter(|tests| tests.status == status);
        let first_at = earlier.map_or(now, |tests| tests.first_at);
        self.history.tests.insert(endpoint, EndpointTests { status, first_at, last_at: now });
    }

    /// Returns whether the proxy has used the server, and has stored an ID on it that lost a race.
    ///
    /// That is the proxy's previous ID, or one that it was creating when it read the current ID.
    pub(super) fn has_losing_id(
        &self,
        node: NodeIndex,
        reading: &IdentityReading,
        quorum: Quorum,
    ) -> bool {
        let Some(id) = reading.identity.cluster else { return false };
        let is_own = self.history.previous == Some(id) || id.was_created_from(self.seed);
        is_own
            && self.cluster_id.is_some()
            && self.servers[node].accepted.as_ref() == Some(&reading.endpoint)
            // A restored backup has the record of another process.
            && reading.record.as_ref().is_some_and(|record| record.run_id == reading.run_id)
            && self.majority_id(quorum) == self.cluster_id
    }
}
