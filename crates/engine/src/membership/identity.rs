//! Learns the cluster ID, and decides which servers the proxy may use (protocol section 6).
//!
//! Every connection passes [`MembershipView::on_identity`] before the view receives its membership
//! record. A start, a reload, a reconnect and a discovery therefore follow the same rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::new_cluster_id::ClusterIdHistory;
use super::{MembershipView, VoteStatus};
use crate::cluster_clocks::ALL_NODES_TIMEOUT;
use crate::membership_record::{IncarnationId, MembershipRecord, STANDBY};
use crate::node_identity::{
    ClusterId, DataLossPolicy, IdentityError, IdentityReading, IdentityUpdate, NodeIdentity,
    StartOptions,
};
use crate::quorum::NodeIndex;

/// The time that the proxies of a refused server's own cluster have to claim it after a data loss.
const VACANCY_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that running proxies have to restore their ID before a new proxy creates one under the
/// `resume` policy. Under `wait`, the quarantine gives them that time.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);

/// The identity checks of the servers at one node's address.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerIdentity {
    /// The latest reading, or `None` if the last connection attempt failed.
    pub reading: Option<IdentityReading>,
    /// The time at which the latest reading was requested.
    pub read_at: Duration,
    /// The time since which every reading has shown a misnamed server.
    pub misnamed_since: Option<Duration>,
    /// Whether a connection attempt has finished.
    was_tried: bool,
    /// The endpoint of the last server that passed the checks.
    pub accepted: Option<Arc<str>>,
    /// The incarnation ID that last voted at that endpoint.
    pub last_voter: Option<IncarnationId>,
    /// The endpoint of the last refused server, and the time at which it lost its identity.
    refused: Option<(Arc<str>, Option<Duration>)>,
}

/// Returns the server's record if that record lets it vote in some cluster.
fn voting_record(reading: &IdentityReading) -> Option<&MembershipRecord> {
    let record = reading.record.as_ref();
    record.filter(|record| record.joining.is_none() && record.run_id == reading.run_id)
}

/// Returns whether `record` contains one of `ids`. Incarnation IDs are random, so that shows that
/// both are from one cluster.
fn shares_incarnation(record: &MembershipRecord, ids: &[IncarnationId]) -> bool {
    record.seats.iter().any(|id| *id != IncarnationId::NONE && ids.contains(id))
}

impl MembershipView {
    /// Applies `nodes.cluster_id` and `nodes.on_data_loss`.
    #[doc(hidden)]
    pub fn configure_identity(&mut self, id: Option<ClusterId>, policy: DataLossPolicy) {
        (self.cluster_id, self.configured_policy) = (id, policy);
        self.id_history = ClusterIdHistory::new(id.is_some());
    }

    /// Applies `options`. Call this before any other method that concerns identities.
    #[doc(hidden)]
    pub fn set_start_options(&mut self, options: StartOptions) {
        self.options = options;
    }

    /// Takes the cluster ID, the policy and the incarnation IDs from the view that this one is to
    /// replace after a reload.
    #[doc(hidden)]
    pub fn inherit_identity(&mut self, previous: &Self) {
        if mutant!("reload-forgets-the-cluster") {
            return;
        }
        (self.cluster_id, self.policy) = (previous.cluster_id, previous.policy);
        self.has_read_voter = previous.has_read_voter;
        self.inherit_only_name(previous);
        for (node, name) in self.cluster.nodes.iter().enumerate() {
            let Some(old) = previous.index_of(name) else { continue };
            self.latest[node] = previous.latest[old];
            // Without this, the in-use entries on superseded servers would lower `latest` again.
            self.nodes[node].displacement.confirmed = previous.nodes[old].displacement.confirmed;
        }
    }

    /// Returns whether this view reaches a server of the cluster that `previous` uses: the same
    /// server as `previous`, or one that has its node's latest incarnation.
    #[doc(hidden)]
    pub fn continues(&self, previous: &Self) -> bool {
        if self.follows_only_node(previous) {
            return true;
        }
        self.members().filter(|node| self.nodes[*node].reachable).any(|node| {
            let accepted = &self.nodes[node].server.accepted;
            let is_known = |record: &MembershipRecord| {
                previous.cluster_id.is_some() || shares_incarnation(record, &previous.latest)
            };
            // A wrong DNS answer can have led `previous` to a server that is not the one in use.
            let is_same = |old: NodeIndex| {
                let in_use = previous.server_in_use(old, IncarnationId::NONE);
                previous.nodes[old].server.accepted == *accepted
                    && in_use.is_none_or(|(entry, _)| accepted.as_ref() == Some(&entry.endpoint))
            };
            (0..previous.nodes.len()).any(is_same)
                || (self.is_intact(node) && self.record(node).is_some_and(is_known))
        }) || previous.nodes.iter().all(|old| old.server.accepted.is_none())
    }

    /// Returns the cluster ID, or `None` if the proxy has not learned one.
    #[doc(hidden)]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Returns whether every listed node stores the cluster ID.
    #[doc(hidden)]
    pub fn is_cluster_id_stored(&self) -> bool {
        let stored = |node| self.reading(node).and_then(|reading| reading.identity.cluster);
        self.cluster_id.is_some() && self.members().all(|node| stored(node) == self.cluster_id)
    }

    /// Records that a connection attempt ended before the server's identity was read.
    #[doc(hidden)]
    pub fn on_connect_failed(&mut self, node: NodeIndex) {
        self.store_reading(node, None);
        self.nodes[node].server.misnamed_since = None;
    }

    fn store_reading(&mut self, node: NodeIndex, reading: Option<IdentityReading>) {
        let server = &mut self.nodes[node].server;
        // The other connections may be waiting for this result.
        self.needs_broadcast |= self.cluster_id.is_none() && !server.was_tried;
        (server.reading, server.was_tried) = (reading, true);
    }

    /// Checks the identity of the server at the node's address. `sent` is the time of the request.
    ///
    /// After `Err`, the caller must neither write to the server nor pass its replies to this view.
    #[doc(hidden)]
    pub fn on_identity(
        &mut self,
        node: NodeIndex,
        reading: &IdentityReading,
        sent: Duration,
    ) -> Result<(), IdentityError> {
        let began = *self.began.get_or_insert(sent);
        self.store_reading(node, Some(reading.clone()));
        self.nodes[node].server.read_at = sent;
        let has_tried_all = self.nodes.iter().all(|known| known.server.was_tried)
            || sent.saturating_sub(began) >= ALL_NODES_TIMEOUT;
        if self.cluster_id.is_none() || mutant!("cluster-id-follows-the-nodes") {
            let id = self.choose_cluster_id(has_tried_all).or(self.cluster_id);
            self.needs_broadcast |= id != self.cluster_id;
            self.cluster_id = id;
        }

        let checked = self
            .review_cluster_id(reading, sent)
            .and_then(|()| self.check_cluster(node, reading, has_tried_all))
            .and_then(|()| self.take_stored_name(reading))
            .and_then(|()| self.check_name(node, reading))
            .and_then(|()| self.check_first_start(node, reading, sent));
        let server = &mut self.nodes[node].server;
        server.misnamed_since = match checked {
            Err(IdentityError::Misnamed { .. }) => server.misnamed_since.or(Some(sent)),
            _ => None,
        };
        if checked.as_ref().is_err_and(IdentityError::is_wrong_server) {
            let has_owner = !reading.text.is_empty() || voting_record(reading).is_some();
            server.refused = has_owner.then(|| (reading.endpoint.clone(), None));
        }
        checked?;
        if let Some((endpoint, vacant_since)) = &mut server.refused
            && *endpoint == reading.endpoint
            && reading.text.is_empty()
            && sent < *vacant_since.get_or_insert(sent) + VACANCY_TIMEOUT
            && !mutant!("vacated-server-is-claimed")
        {
            return Err(IdentityError::Vacated);
        }
        let has_moved = server.accepted.as_ref() != Some(&reading.endpoint);
        let earlier = server.last_voter.filter(|_| !has_moved);
        server.last_voter = voting_record(reading).map(|record| record.id).or(earlier);
        (server.accepted, server.refused) = (Some(reading.endpoint.clone()), None);
        self.nodes[node].in_use.on_read(&reading.in_use, sent);
        self.has_read_voter |= voting_record(reading).is_some();
        self.learn_policy(reading.identity.policy);
        Ok(())
    }

    pub(super) fn reading(&self, node: NodeIndex) -> Option<&IdentityReading> {
        self.nodes[node].server.reading.as_ref()
    }

    /// Returns the latest readings of the servers that store `id`, or no ID for `None`.
    pub(super) fn readings_with(
        &self,
        id: Option<ClusterId>,
    ) -> impl Iterator<Item = (NodeIndex, &IdentityReading)> + Clone {
        let readings = (0..self.nodes.len()).filter_map(|node| Some((node, self.reading(node)?)));
        readings.filter(move |(_, reading)| reading.identity.cluster == id)
    }

    fn records_with(&self, id: Option<ClusterId>) -> impl Iterator<Item = &MembershipRecord> {
        self.readings_with(id).filter_map(|(_, reading)| reading.record.as_ref())
    }

    fn stored_ids(&self) -> BTreeSet<ClusterId> {
        (0..self.nodes.len()).filter_map(|node| self.reading(node)?.identity.cluster).collect()
    }

    /// Returns whether `nodes` are a majority of the configured list, or of a list that a server
    /// with `id` stores.
    fn is_majority(&self, nodes: &[NodeIndex], id: Option<ClusterId>) -> bool {
        let stored = self.records_with(id).flat_map(|record| [&record.nodes, &record.before]);
        stored.chain([&self.cluster.nodes]).any(|list| {
            2 * nodes.iter().filter(|node| list.contains(&self.cluster.nodes[**node])).count()
                > list.len()
        })
    }

    /// Returns the ID of a quorum, or else the only ID that can get a quorum together with the
    /// servers that have none.
    fn choose_cluster_id(&self, has_tried_all: bool) -> Option<ClusterId> {
        let has_quorum = |id: &ClusterId| {
            2 * self.readings_with(Some(*id)).count() > self.nodes.len()
                || mutant!("one-server-decides-the-cluster")
        };
        let can_get_quorum = |id: &ClusterId| {
            let may_join = |(node, reading): &(NodeIndex, &IdentityReading)| {
                voting_record(reading).is_none_or(|record| {
                    self.records_with(Some(*id)).any(|known| {
                        shares_incarnation(record, &known.seats)
                            || known.incarnation_of(&self.cluster.nodes[*node]) == Some(record.id)
                    })
                })
            };
            let nodes = self.readings_with(None).filter(may_join);
            let nodes = nodes.chain(self.readings_with(Some(*id))).map(|(node, _)| node);
            self.is_majority(&Vec::from_iter(nodes), Some(*id))
        };
        self.stored_ids().into_iter().find(has_quorum).or_else(|| {
            let mut possible = self.stored_ids().into_iter().filter(can_get_quorum);
            possible.next().filter(|_| has_tried_all && possible.next().is_none())
        })
    }

    fn check_cluster(
        &self,
        node: NodeIndex,
        reading: &IdentityReading,
        has_tried_all: bool,
    ) -> Result<(), IdentityError> {
        let (stored, own) = (reading.identity.cluster, self.cluster_id);
        if own.is_none() {
            let voters = self.readings_with(None).filter(|(_, it)| voting_record(it).is_some());
            let votes_without_id = self.is_majority(&Vec::from_iter(voters.map(|it| it.0)), None);
            match Vec::from_iter(self.stored_ids()) {
                _ if votes_without_id && (stored.is_none() || has_tried_all) => {}
                _ if !has_tried_all => return Err(IdentityError::Starting),
                ids if ids.is_empty() => {}
                ids if ids.len() == 1 => return Err(IdentityError::TooFewNodes(ids[0])),
                ids => return Err(IdentityError::MixedClusters(ids)),
            }
        }
        let is_ours = stored == own
            || self.has_losing_id(node, reading)
            || (stored.is_none() && !self.votes_elsewhere(node, reading));
        match is_ours || mutant!("cluster-id-is-ignored") {
            true => Ok(()),
            false if stored.is_none() && !has_tried_all => Err(IdentityError::Starting),
            false => {
                let node = self.cluster.nodes[node].clone();
                Err(IdentityError::OtherCluster { node, stored, own })
            }
        }
    }

    /// Returns whether a server without an ID votes in another cluster, which has only older
    /// proxies.
    fn votes_elsewhere(&self, node: NodeIndex, reading: &IdentityReading) -> bool {
        let Some(record) = voting_record(reading) else { return false };
        // After a loss of all data, a proxy that knew no ID may have recovered our own servers.
        let is_recovered = self.nodes[node].server.accepted.as_ref().is_some_and(|endpoint| {
            *endpoint == reading.endpoint || self.readings_with(self.cluster_id).next().is_none()
        });
        let known = self.records_with(self.cluster_id).map(|known| &known.seats);
        let is_related = known.chain([&self.latest]).any(|ids| shares_incarnation(record, ids));
        record.id != IncarnationId::NONE && !is_recovered && !is_related
    }

    fn check_name(&self, node: NodeIndex, reading: &IdentityReading) -> Result<(), IdentityError> {
        let (name, record) = (&self.cluster.nodes[node], reading.record.as_ref());
        let listed = record.map_or(&self.cluster.nodes, |record| &record.nodes);
        match reading.stored_name().filter(|stored| *stored != name && listed.contains(stored)) {
            None => Ok(()),
            Some(_) if mutant!("node-name-is-ignored") => Ok(()),
            Some(stored) if self.is_misnamed(reading) => {
                Err(IdentityError::Misnamed { node: name.clone(), stored: stored.clone() })
            }
            Some(stored) => {
                Err(IdentityError::OtherNode { node: name.clone(), stored: stored.clone() })
            }
        }
    }

    /// Returns the writes that the node's accepted server needs, without the in-use entries.
    #[doc(hidden)]
    pub fn due_identity_update(&self, node: NodeIndex, now: Duration) -> IdentityUpdate {
        let Some(reading) = self.reading(node) else { return IdentityUpdate::default() };
        let new_id = ClusterId::created_at(self.now_ms(node, now), self.jitter_seed);
        let created = || self.may_create_id(node, now).then_some(new_id);
        let name = &self.cluster.nodes[node];
        let is_named = reading.identity.node == *name;
        let new = NodeIdentity {
            cluster: self.cluster_id.or_else(created),
            policy: self.policy,
            named_at: if is_named { reading.identity.named_at } else { Some(reading.address) },
            node: name.clone(),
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
            new: is_due.then_some(new),
            needs_record: self.cluster_id.is_none(),
            ..IdentityUpdate::default()
        }
    }

    /// Returns whether the server has a membership record that this proxy maintains.
    fn has_claimed(&self, node: NodeIndex) -> bool {
        self.record(node).is_some_and(|record| match *record.run_id == *STANDBY {
            true => self.non_member_record(node).is_some(),
            false => !matches!(self.status_by_record(node), VoteStatus::Foreign(_)),
        })
    }

    /// Returns whether the proxy may store a new ID on `node`.
    ///
    /// Racing proxies agree, because only the first node by name accepts a new ID. Every node must
    /// vote, because an unreachable one might have an ID already.
    fn may_create_id(&self, node: NodeIndex, now: Duration) -> bool {
        let settled = self.voters_in(self.list_quorum()).filter(|node| self.nodes[*node].settled);
        let may_be_restored = self.data_loss_policy() == DataLossPolicy::Resume
            && !self.cluster.bootstrap
            && self.began.is_none_or(|began| now < began + RESTORE_TIMEOUT);
        let is_first = self.lists.current.names.iter().min() == Some(&self.cluster.nodes[node]);
        (is_first || mutant!("any-node-takes-a-new-id"))
            && settled.count() == self.list_quorum().listed()
            && !may_be_restored
    }
}
