//! Keeps a server from displacing one that other proxies use, unless a resync is possible.
//!
//! A recovery announces a higher incarnation ID, which ends the votes of the node's current server.
//! Without a resync, that can cost the other proxies their quorum. A server whose recovery must
//! wait for this reason is *blocked*.
//!
//! See `docs/design/protocol/identity.md`, "Servers in use".

use std::sync::Arc;
use std::time::Duration;

use super::replaced_server::NOT_STARTED_MS;
use super::servers_in_use::IN_USE_TTL;
use crate::membership::MembershipView;
use crate::nodes::cluster_clocks::ALL_NODES_TIMEOUT;
use crate::nodes::membership_record::{IncarnationId, MembershipRecord, RecoveryReason};
use crate::nodes::node_identity::InUseEntry;
use crate::quorum::NodeIndex;

/// The marker that replaces `run_id` in the record of a server that ran beside the one in use.
const BLOCKED: &str = "blocked";

/// The time for which an in-use entry must keep being refreshed to show that its server still runs.
const OVERLAP_PROOF: Duration = Duration::from_secs(3);

/// The time within which a correction of several hostnames is expected to reach a proxy.
const DNS_SETTLE_TIME: Duration = Duration::from_secs(3);

/// The state of the displacement rule for one node.
#[derive(Clone, Debug, Default)]
pub(in crate::membership) struct Displacement {
    /// The latest incarnation ID that a server in use has recorded for the node.
    confirmed: IncarnationId,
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

impl Displacement {
    /// Takes over the state that outlasts a reload.
    pub(in crate::membership) fn inherit(&mut self, previous: &Self) {
        self.confirmed = previous.confirmed;
    }

    /// Notes that a server in use has recorded `id`, and returns the highest such ID.
    fn confirm(&mut self, id: IncarnationId) -> IncarnationId {
        self.confirmed = self.confirmed.max(id);
        self.confirmed
    }

    /// Sets the endpoint of the blocking server and the expiry of its in-use entry, if any.
    fn set_rival(&mut self, rival: Option<(Arc<str>, Duration)>, is_reachable: bool) {
        // The record of an unreachable server does not show that a second server runs.
        if !is_reachable {
            self.rival = None;
        }

        let first_expiry = self.rival.as_ref().map(|rival| rival.first_expiry);
        self.rival = rival.map(|(endpoint, expiry)| RivalServer {
            endpoint,
            first_expiry: first_expiry.unwrap_or(expiry),
            latest_expiry: expiry,
        });
    }
}

impl MembershipView {
    /// Decides which servers are blocked, and which incarnation IDs this proxy may announce.
    ///
    /// A proxy that reached no server in use can have started a recovery. Its incarnation ID is
    /// ignored while the node's server is in use, unless a surviving node has recorded it.
    pub(in crate::membership) fn review_displacements(&mut self) {
        let survivors = self.survivors();
        let mut displacing = Vec::new();
        for node in 0..self.nodes.len() {
            let least = self.review_announced_id(node, &survivors);
            if self.review_server_in_use(node, least) {
                displacing.push(node);
            }
        }

        for node in displacing {
            let has_ignored_id = (0..self.nodes.len())
                .any(|other| self.nodes[node].recorded_id(other) > self.incarnations.latest(other));
            if has_ignored_id && let Some(recovery) = self.recovery_of(node) {
                self.nodes[node].displacement.invalid_recovery = Some(recovery.recovery_id.clone());
            }
        }
    }

    /// Returns the node's highest incarnation ID that a survivor has, or a server in use has had.
    fn review_announced_id(&mut self, node: NodeIndex, survivors: &[NodeIndex]) -> IncarnationId {
        let survivors = survivors.iter().copied();
        let in_use = survivors
            .clone()
            .filter(|other| self.in_use_on(*other, &self.cluster.nodes[*other]).is_some());
        let recorded = self.recorded_by(in_use, node);

        let confirmed = self.nodes[node].displacement.confirm(recorded);
        confirmed.max(self.recorded_by(survivors, node))
    }

    /// Updates the node's latest incarnation ID and its rival, ignoring in-use entries below
    /// `least`.
    ///
    /// Returns whether another server than the connected one is in use.
    fn review_server_in_use(&mut self, node: NodeIndex, least: IncarnationId) -> bool {
        let recorded = self.recorded_by(0..self.nodes.len(), node);
        self.incarnations.raise(node, recorded);

        let is_reachable = self.nodes[node].is_reachable();
        let Some((entry, expiry)) = self.server_in_use(node, least).cloned() else {
            self.nodes[node].displacement.set_rival(None, is_reachable);
            return false;
        };

        let is_other = !self.has_incarnation(node, entry.incarnation());
        let is_replaced = is_other && self.review_replacement(node);
        let mut rival = None;
        if !is_replaced {
            if !mutant!("unannounced-incarnation-is-merged") {
                self.incarnations.reset_to(node, entry.incarnation());
            }
            if is_other {
                rival = Some((entry.endpoint, expiry));
            }
        }

        self.nodes[node].displacement.set_rival(rival, is_reachable);
        is_other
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
        can_resync && last_blocked.is_none_or(|at| known.connected_at() >= at + DNS_SETTLE_TIME)
    }

    /// Returns the nodes that have kept their data, and that no other such node has superseded.
    fn survivors(&self) -> Vec<NodeIndex> {
        let intact: Vec<_> = self
            .records()
            .filter(|(node, record)| {
                record.recovery.is_none() && !self.may_have_lost_data(*node, record)
            })
            .collect();

        let mut survivors = Vec::new();
        for &(node, record) in &intact {
            let witnesses = intact.iter().map(|(other, _)| *other);
            if record.id >= self.recorded_by(witnesses, node) {
                survivors.push(node);
            }
        }
        survivors
    }

    /// Returns the highest incarnation ID that the records of `others` have for `node`.
    fn recorded_by(
        &self,
        others: impl Iterator<Item = NodeIndex>,
        node: NodeIndex,
    ) -> IncarnationId {
        let others = others.filter(|other| self.record(*other).is_some());
        others.map(|other| self.nodes[other].recorded_id(node)).max().unwrap_or_default()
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
        if mutant!("server-in-use-is-displaced") {
            return None;
        }

        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let entries = others.filter_map(|other| self.in_use_on(other, &self.cluster.nodes[node]));
        let newest = entries.max_by_key(|(entry, expiry)| (entry.incarnation(), *expiry))?;
        let (entry, _) = newest;
        let id = entry.incarnation();

        // The proxy that wrote the entry may reach the same server at another address.
        let is_same_address = self.identity.accepted_endpoint(node) == Some(&entry.endpoint)
            || self.identity.last_voter(node) == Some(id);
        let is_obsolete =
            is_same_address && self.nodes[node].is_read() && !self.has_incarnation(node, id);

        if id >= least && !is_obsolete { Some(newest) } else { None }
    }

    pub(in crate::membership) fn can_resync(&self, node: NodeIndex) -> bool {
        self.can_scan_locks() && self.has_other_voters(node)
    }

    pub(in crate::membership) fn has_blocked_record(&self, node: NodeIndex) -> bool {
        self.record(node).is_some_and(|record| *record.run_id == *BLOCKED)
    }

    /// Returns whether the node's recovery must neither start nor advance.
    ///
    /// A blocked record outlasts a restart of the proxy. Silence does not end it: another node must
    /// show that the entry has expired, or an operator must confirm that the other server is
    /// stopped.
    pub(in crate::membership) fn is_blocked(&self, node: NodeIndex) -> bool {
        let known = &self.nodes[node];
        let has_rival = known.is_read() && known.displacement.rival.is_some();
        has_rival || (self.has_blocked_record(node) && !self.may_unblock(node))
    }

    fn may_unblock(&self, node: NodeIndex) -> bool {
        if mutant!("silence-unblocks-a-server") {
            return true;
        }

        let recovery_id = self.recovery_of(node).map(|recovery| &recovery.recovery_id);
        self.can_resync(node)
            || self.members().any(|witness| self.shows_expiry(witness))
            || self.nodes[node].recovery.confirmed_id() == recovery_id
    }

    /// Returns whether the lack of an in-use entry on `witness` shows that the entry has expired.
    fn shows_expiry(&self, witness: NodeIndex) -> bool {
        let known = &self.nodes[witness];
        known.is_reachable()
            && known.last_reply_at() >= known.connected_at() + IN_USE_TTL
            && !self.has_blocked_record(witness)
    }

    /// Returns whether the node's recovery began while another server was in use.
    pub(in crate::membership) fn must_restart_recovery(&self, node: NodeIndex) -> bool {
        let invalid = self.nodes[node].displacement.invalid_recovery.as_ref();
        self.recovery_of(node).is_some_and(|recovery| Some(&recovery.recovery_id) == invalid)
    }

    /// Returns the record that keeps a server blocked, once its rival is known to run beside it.
    pub(in crate::membership) fn due_blocked_record(
        &self,
        node: NodeIndex,
        random: impl FnOnce() -> u128,
    ) -> Option<MembershipRecord> {
        let rival = self.nodes[node].displacement.rival.as_ref()?;
        let is_running = rival.latest_expiry >= rival.first_expiry + OVERLAP_PROOF;
        if !is_running || self.has_blocked_record(node) {
            return None;
        }

        let mut new = self.recovery_record(node, RecoveryReason::Restarted, random);
        new.run_id = BLOCKED.into();
        if let Some(recovery) = &mut new.recovery {
            recovery.since_ms = NOT_STARTED_MS;
        }

        // A new incarnation ID would end the votes of the server in use.
        let unused = std::mem::take(&mut new.id);
        for id in &mut new.incarnations {
            if *id == unused {
                *id = self.incarnations.latest(node);
            }
        }
        Some(new)
    }

    /// Returns the reason why the node's server is blocked, or `None` if it is not.
    pub fn blocked_message(&self, node: NodeIndex) -> Option<String> {
        if !self.is_blocked(node) {
            return None;
        }

        let name = &self.cluster.nodes[node];
        Some(match &self.nodes[node].displacement.rival {
            Some(rival) => format!(
                "the server at {} is still in use as node {name}, and too few nodes vote to \
                 replace it by a resync. Correct nodes.urls, replace one node at a time, or stop \
                 that server and wait 10s",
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
