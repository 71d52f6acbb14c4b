//! Learns the cluster ID, and decides which servers the proxy may use.
//!
//! See `docs/design/protocol/identity.md`, "The cluster ID".

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::nodes::membership_record::{IncarnationId, MembershipRecord};
use crate::nodes::node_identity::{ClusterId, IdentityError, IdentityReading};
use crate::quorum::{NodeIndex, Quorum};

pub(super) mod anonymous_server;
mod checks;
pub(super) mod displacement;
mod misnamed_servers;
mod new_cluster_id;
mod only_node;
pub(super) mod replaced_server;
pub(super) mod servers_in_use;

use new_cluster_id::ClusterIdHistory;
pub(super) use new_cluster_id::{FollowConditions, quorum_time};

/// The time that the proxies of a refused server's own cluster have to claim it after a data loss.
const VACANCY_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity checks of the servers at one node's address.
#[derive(Clone, Debug, Default)]
struct ServerIdentity {
    /// The latest reading, or `None` if the last connection attempt failed.
    reading: Option<IdentityReading>,
    /// The time at which the latest reading was requested.
    read_at: Duration,
    /// The time since which every reading has shown a misnamed server.
    misnamed_since: Option<Duration>,
    /// Whether a connection attempt has finished.
    was_tried: bool,
    /// The endpoint of the last server that passed the checks.
    accepted: Option<Arc<str>>,
    /// The incarnation ID that last voted at that endpoint.
    last_voter: Option<IncarnationId>,
    /// The time since which every accepted reading has shown that incarnation as a voter.
    voting_since: Option<Duration>,
    /// The endpoint of the last refused server, and the time at which it lost its identity.
    refused: Option<(Arc<str>, Option<Duration>)>,
}

impl ServerIdentity {
    /// Remembers the result of the checks of `reading`, and returns whether it is accepted.
    fn on_checked(
        &mut self,
        reading: &IdentityReading,
        checked: Result<(), IdentityError>,
    ) -> Result<(), IdentityError> {
        self.misnamed_since = match checked {
            Err(IdentityError::Misnamed { .. }) => self.misnamed_since.or(Some(self.read_at)),
            _ => None,
        };
        if checked.as_ref().is_err_and(IdentityError::is_wrong_server) {
            let has_owner = !reading.text.is_empty() || voting_record(reading).is_some();
            self.refused = if has_owner { Some((reading.endpoint.clone(), None)) } else { None };
        }

        checked?;
        self.check_vacancy(reading)?;

        let voter = voting_record(reading).map(|record| record.id);
        if voter != self.last_voter || self.voting_since.is_none() {
            self.voting_since = voter.and(Some(self.read_at));
        }
        if voter.is_some() || !self.has_accepted(reading) {
            self.last_voter = voter;
        }
        self.accepted = Some(reading.endpoint.clone());
        self.refused = None;
        Ok(())
    }

    /// Fails if a refused server has lost its data, and its own cluster may still claim it.
    fn check_vacancy(&mut self, reading: &IdentityReading) -> Result<(), IdentityError> {
        if mutant!("vacated-server-is-claimed") {
            return Ok(());
        }

        let Some((endpoint, vacant_since)) = &mut self.refused else { return Ok(()) };
        if *endpoint != reading.endpoint || !reading.text.is_empty() {
            return Ok(());
        }

        let vacant_since = *vacant_since.get_or_insert(self.read_at);
        if self.read_at < vacant_since + VACANCY_TIMEOUT {
            return Err(IdentityError::Vacated);
        }
        Ok(())
    }

    fn has_accepted(&self, reading: &IdentityReading) -> bool {
        self.accepted.as_ref() == Some(&reading.endpoint)
    }
}

/// Returns the server's record if that record lets it vote in some cluster.
fn voting_record(reading: &IdentityReading) -> Option<&MembershipRecord> {
    let record = reading.record.as_ref();
    record.filter(|record| record.recovery.is_none() && record.run_id == reading.run_id)
}

/// Returns whether `record` contains one of `ids`. Incarnation IDs are random, so that shows that
/// both are from one cluster.
pub(super) fn shares_incarnation(record: &MembershipRecord, ids: &[IncarnationId]) -> bool {
    record.incarnations.iter().any(|id| *id != IncarnationId::NONE && ids.contains(id))
}

/// The facts about the nodes that the identity checks depend on.
pub(super) struct IdentityContext<'a> {
    /// The configured names, by node index.
    pub names: &'a [Arc<str>],
    /// The quorum of the current node list.
    pub quorum: Quorum,
    /// The latest known incarnation IDs, by node index.
    pub latest: &'a [IncarnationId],
    /// Whether a connection attempt to every node has finished, or the wait has timed out.
    pub has_tried_all: bool,
}

/// The proxy's cluster ID, and the identity of the server at each node's address.
#[derive(Debug)]
pub(super) struct Identity {
    /// The cluster ID, or `None` until it is known.
    cluster_id: Option<ClusterId>,
    history: ClusterIdHistory,
    servers: Vec<ServerIdentity>,
    /// Whether the proxy has read the identity of a server that had kept its data.
    has_read_voter: bool,
    /// The random part of the IDs that this proxy proposes for a new cluster.
    seed: u64,
}

impl Identity {
    pub(super) fn new(nodes: usize, seed: u64) -> Self {
        Self {
            cluster_id: None,
            history: ClusterIdHistory::default(),
            servers: vec![ServerIdentity::default(); nodes],
            has_read_voter: false,
            seed,
        }
    }

    /// Applies `nodes.cluster_id`.
    pub(super) fn configure(&mut self, id: Option<ClusterId>) {
        self.cluster_id = id;
        self.history = ClusterIdHistory::new(id.is_some());
    }

    /// Takes over the state that outlasts a reload.
    pub(super) fn inherit(&mut self, previous: &Self) {
        self.cluster_id = previous.cluster_id;
        self.has_read_voter = previous.has_read_voter;
    }

    pub(super) fn on_connect_failed(&mut self, node: NodeIndex) {
        let server = &mut self.servers[node];
        server.was_tried = true;
        server.reading = None;
        server.misnamed_since = None;
    }

    /// Stores an unchecked reading that was requested at `sent`.
    pub(super) fn on_reading(
        &mut self,
        node: NodeIndex,
        reading: &IdentityReading,
        sent: Duration,
    ) {
        let server = &mut self.servers[node];
        server.was_tried = true;
        server.reading = Some(reading.clone());
        server.read_at = sent;
    }

    /// Accepts or refuses the server of the node's latest `reading`, given its checks' result.
    pub(super) fn on_checked(
        &mut self,
        node: NodeIndex,
        reading: &IdentityReading,
        checked: Result<(), IdentityError>,
    ) -> Result<(), IdentityError> {
        self.servers[node].on_checked(reading, checked)?;
        self.has_read_voter |= voting_record(reading).is_some();
        Ok(())
    }

    pub(super) fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Returns the ID that this proxy would give a new cluster at the Unix time `now_ms`.
    pub(super) fn propose_id(&self, now_ms: u64) -> ClusterId {
        ClusterId::created_at(now_ms, self.seed)
    }

    pub(super) fn has_read_voter(&self) -> bool {
        self.has_read_voter
    }

    /// Returns whether the other connections may be waiting for the node's first result.
    pub(super) fn is_awaited(&self, node: NodeIndex) -> bool {
        self.cluster_id.is_none() && !self.servers[node].was_tried
    }

    pub(super) fn has_tried_all(&self) -> bool {
        self.servers.iter().all(|server| server.was_tried)
    }

    pub(super) fn has_accepted_any(&self) -> bool {
        self.servers.iter().any(|server| server.accepted.is_some())
    }

    pub(super) fn accepted_endpoint(&self, node: NodeIndex) -> Option<&Arc<str>> {
        self.servers[node].accepted.as_ref()
    }

    /// Returns the incarnation ID that last voted at the node's accepted endpoint.
    pub(super) fn last_voter(&self, node: NodeIndex) -> Option<IncarnationId> {
        self.servers[node].last_voter
    }

    pub(super) fn reading(&self, node: NodeIndex) -> Option<&IdentityReading> {
        self.servers[node].reading.as_ref()
    }

    /// Returns each node's latest reading, or `None` unless it is from the accepted endpoint.
    pub(super) fn accepted_readings(&self) -> impl Iterator<Item = Option<&IdentityReading>> {
        self.servers
            .iter()
            .map(|server| server.reading.as_ref().filter(|reading| server.has_accepted(reading)))
    }

    /// Returns the cluster ID in the node's latest reading.
    pub(super) fn stored_id(&self, node: NodeIndex) -> Option<ClusterId> {
        self.reading(node)?.identity.cluster
    }

    fn stored_ids(&self) -> BTreeSet<ClusterId> {
        (0..self.servers.len()).filter_map(|node| self.stored_id(node)).collect()
    }

    /// Returns the latest readings of the servers that store `id`, or no ID for `None`.
    fn readings_with(
        &self,
        id: Option<ClusterId>,
    ) -> impl Iterator<Item = (NodeIndex, &IdentityReading)> + Clone {
        let readings = (0..self.servers.len()).filter_map(|node| Some((node, self.reading(node)?)));
        readings.filter(move |(_, reading)| reading.identity.cluster == id)
    }

    fn records_with(&self, id: Option<ClusterId>) -> impl Iterator<Item = &MembershipRecord> {
        self.readings_with(id).filter_map(|(_, reading)| reading.record.as_ref())
    }

    /// Returns whether `nodes` are a majority of the configured list, or of a list that a server
    /// with `id` stores.
    fn is_majority(&self, nodes: &[NodeIndex], id: Option<ClusterId>, names: &[Arc<str>]) -> bool {
        let stored = self
            .records_with(id)
            .flat_map(|record| [&record.nodes[..], &record.previous_nodes[..]]);
        stored.chain([names]).any(|list| {
            let listed = nodes.iter().filter(|node| list.contains(&names[**node]));
            2 * listed.count() > list.len()
        })
    }

    /// Takes the servers' cluster ID if the proxy has none. Returns whether its ID has changed.
    pub(super) fn learn_cluster_id(&mut self, context: &IdentityContext<'_>) -> bool {
        let previous = self.cluster_id;
        if previous.is_none() {
            self.cluster_id = self.choose_cluster_id(context);
        } else if mutant!("cluster-id-follows-the-nodes") {
            self.cluster_id = self.choose_cluster_id(context).or(previous);
        }
        self.cluster_id != previous
    }

    /// Returns the ID of a quorum, or else the only ID that can get a quorum together with the
    /// servers that have none.
    fn choose_cluster_id(&self, context: &IdentityContext<'_>) -> Option<ClusterId> {
        let mut ids = self.stored_ids();
        if mutant!("one-server-decides-the-cluster") {
            return ids.pop_first();
        }

        for &id in &ids {
            if 2 * self.readings_with(Some(id)).count() > self.servers.len() {
                return Some(id);
            }
        }
        if !context.has_tried_all {
            return None;
        }

        ids.retain(|id| self.can_get_quorum(*id, context.names));
        if ids.len() == 1 { ids.pop_first() } else { None }
    }

    fn can_get_quorum(&self, id: ClusterId, names: &[Arc<str>]) -> bool {
        let recovery = self
            .readings_with(None)
            .filter(|(node, reading)| self.may_join(id, &names[*node], reading));
        let nodes = recovery.chain(self.readings_with(Some(id))).map(|(node, _)| node);
        self.is_majority(&Vec::from_iter(nodes), Some(id), names)
    }

    /// Returns whether a server without an ID votes nowhere, or in the cluster `id`.
    fn may_join(&self, id: ClusterId, name: &str, reading: &IdentityReading) -> bool {
        let Some(record) = voting_record(reading) else { return true };
        self.records_with(Some(id)).any(|known| {
            shares_incarnation(record, &known.incarnations)
                || known.incarnation_of(name) == Some(record.id)
        })
    }

    /// Fails if the server belongs to another cluster, or if that cannot be decided yet.
    pub(super) fn check_cluster(
        &self,
        node: NodeIndex,
        reading: &IdentityReading,
        context: &IdentityContext<'_>,
    ) -> Result<(), IdentityError> {
        let stored = reading.identity.cluster;
        let own = self.cluster_id;
        if own.is_none() {
            self.check_without_id(stored, context)?;
        }
        if mutant!("cluster-id-is-ignored") {
            return Ok(());
        }

        let is_ours = stored == own
            || self.has_losing_id(node, reading, context.quorum)
            || (stored.is_none() && !self.votes_elsewhere(node, reading, context.latest));
        if is_ours {
            return Ok(());
        }

        if stored.is_none() && !context.has_tried_all {
            return Err(IdentityError::Starting);
        }
        Err(IdentityError::OtherCluster { node: context.names[node].clone(), stored, own })
    }

    /// Checks that the proxy may go on without a cluster ID. `stored` is the checked server's ID.
    fn check_without_id(
        &self,
        stored: Option<ClusterId>,
        context: &IdentityContext<'_>,
    ) -> Result<(), IdentityError> {
        let voters: Vec<NodeIndex> = self
            .readings_with(None)
            .filter(|(_, reading)| voting_record(reading).is_some())
            .map(|(node, _)| node)
            .collect();
        let votes_without_id = self.is_majority(&voters, None, context.names);
        if votes_without_id && (stored.is_none() || context.has_tried_all) {
            return Ok(());
        }
        if !context.has_tried_all {
            return Err(IdentityError::Starting);
        }

        let ids = Vec::from_iter(self.stored_ids());
        match ids[..] {
            [] => Ok(()),
            [id] => Err(IdentityError::TooFewNodes(id)),
            _ => Err(IdentityError::MixedClusters(ids)),
        }
    }

    /// Returns whether a server without an ID votes in another cluster, which has no ID yet.
    fn votes_elsewhere(
        &self,
        node: NodeIndex,
        reading: &IdentityReading,
        latest: &[IncarnationId],
    ) -> bool {
        let Some(record) = voting_record(reading) else { return false };

        // After a loss of all data, a proxy that knew no ID may have recovered our own servers.
        let is_recovered = self.accepted_endpoint(node).is_some_and(|endpoint| {
            *endpoint == reading.endpoint || self.readings_with(self.cluster_id).next().is_none()
        });
        let known = self.records_with(self.cluster_id).map(|known| &known.incarnations[..]);
        let is_related = known.chain([latest]).any(|ids| shares_incarnation(record, ids));

        record.id != IncarnationId::NONE && !is_recovered && !is_related
    }

    /// Fails if the server stores the name of another listed node.
    pub(super) fn check_name(
        &self,
        node: NodeIndex,
        reading: &IdentityReading,
        names: &[Arc<str>],
    ) -> Result<(), IdentityError> {
        if mutant!("node-name-is-ignored") {
            return Ok(());
        }

        let Some(stored) = reading.stored_name() else { return Ok(()) };
        let name = &names[node];
        let listed = reading.record.as_ref().map_or(names, |record| &record.nodes[..]);
        if stored == name || !listed.contains(stored) {
            return Ok(());
        }

        if self.is_misnamed(reading, names) {
            Err(IdentityError::Misnamed { node: name.clone(), stored: stored.clone() })
        } else {
            Err(IdentityError::OtherNode { node: name.clone(), stored: stored.clone() })
        }
    }
}
