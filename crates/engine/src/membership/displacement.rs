//! Keeps a server from displacing one that other proxies use, unless a resync is possible (protocol
//! section 6).
//!
//! A recovery announces a higher incarnation ID, which ends the votes of the node's current server.
//! Without a resync, that can cost the other proxies their quorum. A server whose recovery must wait
//! for this reason is *blocked*.

use std::sync::Arc;
use std::time::Duration;

use super::replaced_server::NOT_STARTED_MS;
use super::servers_in_use::IN_USE_TTL;
use super::{MembershipRecordState, MembershipView};
use crate::cluster_clocks::ALL_NODES_TIMEOUT;
use crate::membership_record::{IncarnationId, MembershipRecord, RecoveryReason};
use crate::node_identity::InUseEntry;
use crate::quorum::NodeIndex;

/// The marker that replaces `run_id` in the record of a server that ran beside the one in use.
const BLOCKED: &str = "blocked";

/// The time for which an in-use entry must keep being refreshed to show that its server still runs.
const OVERLAP_PROOF: Duration = Duration::from_secs(3);

/// The time within which a correction of several hostnames is expected to reach a proxy.
const DNS_SETTLE_TIME: Duration = Duration::from_secs(3);

/// The state of the displacement rule for one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Displacement {
    /// The latest incarnation ID that a server in use has recorded for the node.
    pub confirmed: IncarnationId,
    /// The other server that is in use for the node, while it blocks the connected one.
    rival: Option<RivalServer>,
    /// The ID of a recovery that began while another server was in use, and must start again.
    invalid_recovery: Option<Arc<str>>,
    /// The last time at which the node had a blocked record and no resync was possible.
    last_blocked: Option<Duration>,
}

#[derive(Clone, Debug)]
struct RivalServer {
    endpoint: Arc<str>,
    /// The expiry of the server's in-use entry when it began to block.
    first_expiry: Duration,
    latest_expiry: Duration,
}

impl MembershipView {
    /// Decides which servers are blocked, and which incarnation IDs this proxy may announce.
    ///
    /// A proxy that reached no server in use can have started a recovery. Its incarnation ID is
    /// ignored while the node's server is in use, unless a surviving node has recorded it.
    pub(super) fn review_displacements(&mut self) {
        let (nodes, survivors) = (0..self.nodes.len(), self.survivors());
        let mut displacing = Vec::new();
        for node in nodes.clone() {
            let is_in_use =
                |other: &NodeIndex| self.in_use_on(*other, &self.cluster.nodes[*other]).is_some();
            let confirmed = self.recorded_by(survivors.iter().copied().filter(is_in_use), node);
            let state = &mut self.nodes[node].displacement;
            state.confirmed = state.confirmed.max(confirmed);
            let least = state.confirmed.max(self.recorded_by(survivors.iter().copied(), node));
            let recorded = self.recorded_by(nodes.clone(), node);
            self.latest[node] = self.latest[node].max(recorded);
            let mut rival = None;
            if let Some((entry, expiry)) = self.server_in_use(node, least).cloned() {
                let is_other = !self.has_incarnation(node, entry.incarnation());
                displacing.extend(is_other.then_some(node));
                if !is_other || !self.review_replacement(node) {
                    if !mutant!("unannounced-incarnation-is-merged") {
                        self.latest[node] = entry.incarnation();
                    }
                    rival = is_other.then_some((entry.endpoint, expiry));
                }
            }
            self.set_rival(node, rival);
        }
        for node in displacing {
            let known = &self.nodes[node];
            let has_ignored_id = nodes.clone().any(|it| known.recorded_ids[it].0 > self.latest[it]);
            if let Some(joining) = self.recovery_of(node).filter(|_| has_ignored_id) {
                self.nodes[node].displacement.invalid_recovery = Some(joining.mark.clone());
            }
        }
    }

    /// Returns whether the connected server may replace the one in use by a resync.
    ///
    /// Wrong DNS answers are corrected one hostname at a time, and the first correction makes a
    /// resync possible. A blocked server therefore waits until its hostname is resolved again.
    fn review_replacement(&mut self, node: NodeIndex) -> bool {
        let can_resync = self.can_resync(node);
        if !self.has_blocked_record(node) {
            return can_resync;
        }

        let now = self.last_reply();
        // At a start or a reload, no resync is possible only because the other nodes are unread.
        let is_starting = self.began.is_none_or(|began| now < began + ALL_NODES_TIMEOUT);
        let known = &mut self.nodes[node];
        if !can_resync && !is_starting {
            known.displacement.last_blocked = Some(now);
        }

        let last_blocked = known.displacement.last_blocked;
        can_resync && last_blocked.is_none_or(|at| known.connected >= at + DNS_SETTLE_TIME)
    }

    fn set_rival(&mut self, node: NodeIndex, rival: Option<(Arc<str>, Duration)>) {
        let known = &mut self.nodes[node];
        // The record of an unreachable server does not show that a second server runs.
        let first = known.displacement.rival.take().filter(|_| known.reachable);
        known.displacement.rival = rival.map(|(endpoint, expiry)| RivalServer {
            endpoint,
            first_expiry: first.map_or(expiry, |rival| rival.first_expiry),
            latest_expiry: expiry,
        });
    }

    /// Returns the nodes that have kept their data, and that no other such node has superseded.
    fn survivors(&self) -> Vec<NodeIndex> {
        let intact = self.records().filter(|(node, record)| {
            record.joining.is_none() && !self.may_have_lost_data(*node, record)
        });
        let intact = Vec::from_iter(intact.map(|(node, record)| (node, record.id)));
        let nodes = || intact.iter().map(|(node, _)| *node);
        let current = intact.iter().filter(|(node, id)| *id >= self.recorded_by(nodes(), *node));
        current.map(|(node, _)| *node).collect()
    }

    /// Returns the highest incarnation ID that the records of `others` have for `node`.
    fn recorded_by(
        &self,
        others: impl Iterator<Item = NodeIndex>,
        node: NodeIndex,
    ) -> IncarnationId {
        let others = others.filter(|other| self.record(*other).is_some());
        others.map(|other| self.nodes[other].recorded_ids[node].0).max().unwrap_or_default()
    }

    /// Returns whether the connected server has kept its data since it got the incarnation ID `id`.
    fn has_incarnation(&self, node: NodeIndex, id: IncarnationId) -> bool {
        self.record(node).is_some_and(|it| it.id == id && !self.may_have_lost_data(node, it))
    }

    /// Returns the newest in-use entry for `node`, if its incarnation ID is at least `least`.
    ///
    /// An entry is obsolete if its endpoint now has a server with other data, as after a restart.
    pub(super) fn server_in_use(
        &self,
        node: NodeIndex,
        least: IncarnationId,
    ) -> Option<&(InUseEntry, Duration)> {
        let (known, name) = (&self.nodes[node], &self.cluster.nodes[node]);
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let entries = others.filter_map(|other| self.in_use_on(other, name));
        let newest = entries.max_by_key(|(entry, expiry)| (entry.incarnation(), *expiry))?;
        let id = newest.0.incarnation();
        // The proxy that wrote the entry may reach the same server at another address.
        let is_same_address = known.server.accepted.as_ref() == Some(&newest.0.endpoint)
            || known.server.last_voter == Some(id);
        let is_obsolete = is_same_address
            && !matches!(known.record_state, MembershipRecordState::Unread)
            && !self.has_incarnation(node, id);
        (id >= least && !is_obsolete && !mutant!("server-in-use-is-displaced")).then_some(newest)
    }

    pub(super) fn can_resync(&self, node: NodeIndex) -> bool {
        self.can_scan_locks() && self.has_other_voters(node)
    }

    pub(super) fn has_blocked_record(&self, node: NodeIndex) -> bool {
        self.record(node).is_some_and(|record| *record.run_id == *BLOCKED)
    }

    /// Returns whether the node's recovery must neither start nor advance.
    ///
    /// A blocked record outlasts a restart of the proxy. Silence does not end it: another node must
    /// show that the entry has expired, or an operator must confirm that the other server is stopped.
    pub(super) fn is_blocked(&self, node: NodeIndex) -> bool {
        let known = &self.nodes[node];
        let shows_expiry = |other: NodeIndex| {
            let witness = &self.nodes[other];
            witness.reachable
                && witness.last_reply_at >= witness.connected + IN_USE_TTL
                && !self.has_blocked_record(other)
        };
        let is_released = || {
            let mark = self.recovery_of(node).map(|joining| &joining.mark);
            self.can_resync(node)
                || self.members().any(shows_expiry)
                || known.confirmed_recovery.as_ref() == mark
                || mutant!("silence-unblocks-a-server")
        };
        let is_read = !matches!(known.record_state, MembershipRecordState::Unread);
        (is_read && known.displacement.rival.is_some())
            || (self.has_blocked_record(node) && !is_released())
    }

    /// Returns whether the node's recovery began while another server was in use.
    pub(super) fn must_restart_recovery(&self, node: NodeIndex) -> bool {
        let invalid = self.nodes[node].displacement.invalid_recovery.as_ref();
        self.recovery_of(node).is_some_and(|joining| Some(&joining.mark) == invalid)
    }

    /// Returns the record that keeps a server blocked, once its rival is known to run beside it.
    pub(super) fn due_blocked_record(
        &self,
        node: NodeIndex,
        random: impl FnOnce() -> u128,
    ) -> Option<MembershipRecord> {
        let rival = self.nodes[node].displacement.rival.as_ref()?;
        if rival.latest_expiry < rival.first_expiry + OVERLAP_PROOF || self.has_blocked_record(node)
        {
            return None;
        }
        let mut new = self.recovery_record(node, RecoveryReason::Restarted, random);
        let unused = std::mem::take(&mut new.id);
        new.seats.iter_mut().filter(|id| **id == unused).for_each(|id| *id = self.latest[node]);
        new.joining.iter_mut().for_each(|joining| joining.since_ms = NOT_STARTED_MS);
        Some(MembershipRecord { run_id: BLOCKED.into(), ..new })
    }

    /// Returns the reason why the node's server is blocked, or `None` if it is not.
    #[doc(hidden)]
    pub fn blocked_message(&self, node: NodeIndex) -> Option<String> {
        let name = &self.cluster.nodes[node];
        self.is_blocked(node).then(|| match &self.nodes[node].displacement.rival {
            Some(rival) => format!(
                "the server at {} is still in use as node {name}, and too few nodes vote to \
                 replace it by a resync. Correct nodes.urls, replace one node at a time, or stop \
                 that server and wait 10 s",
                redlock_types::text::visible(&rival.endpoint)
            ),
            None => format!(
                "another server was in use as node {name}, and no node has shown yet that it has \
                 stopped. Correct nodes.urls, or stop that server and run `redlockd nodes \
                 confirm-stopped {name}`"
            ),
        })
    }
}
