//! Decides which nodes may vote, and how a node that might have lost data rejoins (protocol section
//! 6).
//!
//! A node votes while its membership record matches its server process and no other node has
//! recorded a later incarnation for it. Any other node might have lost locks, regardless of its
//! persistence settings. It gets a new incarnation ID, the other nodes record that ID, and it is
//! resynced from them before it votes again. If too few nodes can act as sources, it is quarantined
//! until every lease that it might have lost has expired.
//!
//! Every batch of replies includes the node's record and clock, so there is no gap between checking
//! a node and counting its vote. The state here is one proxy's view. Decisions that affect all
//! proxies are made by a compare-and-swap of a membership record.
//!
//! Terms in this module and its submodules:
//!
//! - The *membership record*, or *record*, is the value of `redlockd:member` on a node.
//! - A *resync* copies the locks from healthy *source nodes* to a recovering node.
//! - A *quarantine* is the time for which a node must not vote if it cannot be resynced.
//! - The *stored* node list and `max_ttl` are those in the records, not in the configuration.
//! - A *pinned* setting is one that an operator has set with `nodes set` or `limits set`.
//! - A new node list is *committed* once enough nodes of the previous list store it.

use std::sync::Arc;
use std::time::Duration;

use crate::clock_step::{ClockSample, ClockStepDetector};
use crate::cluster_clocks::ClusterClocks;
use crate::fencing::TokenBlockEnd;
use crate::lease::Ttl;
use crate::membership_record::{IncarnationId, MembershipRecord};
use crate::node_identity::{ClusterId, DataLossPolicy, StartOptions};
use crate::node_incarnation::{KnownIncarnations, NodeSet};
use crate::operator_overrides::OperatorOverrides;
use crate::quorum::{NodeIndex, Quorum};
use crate::reconfiguration::{self, NodeListMatch};
use crate::routing_table::RoutingTable;
use crate::validity::{DriftFactor, ceil_millis};

mod anonymous_server;
mod data_loss_policy;
mod displacement;
mod identity;
mod incarnation_numbers;
mod key_prefixes;
mod lossless_failover;
mod misnamed_servers;
mod new_cluster_id;
mod next_node_list;
mod node_groups;
mod node_list_change;
mod only_node;
mod policy_changes;
mod record_updates;
mod recovery;
mod redis_failover;
mod replaced_server;
mod resumption_detector;
mod servers_in_use;
mod settings;
mod standby;
mod stored_list;
mod stored_max_ttl;
mod vote_status;

#[doc(hidden)]
pub use anonymous_server::AnonymousServerConflict;
use key_prefixes::KeyPrefixes;
#[doc(hidden)]
pub use key_prefixes::listed_key_prefixes;
#[doc(hidden)]
pub use lossless_failover::ReplicationReport;
pub use node_groups::{NodeGroupConfig, ServedLockNames};
pub use node_list_change::FencingCounterHandoff;
pub use redis_failover::ReplicationInfo;
use redis_failover::{MAX_PROBE_GAP, ReplicationHistory};
#[doc(hidden)]
pub use replaced_server::DEFAULT_FAILOVER_MARGIN;
#[doc(hidden)]
pub use resumption_detector::ResumptionDetector;
pub use settings::{SettingChangeBlocker, SettingFlags, SettingsError, StoredSettings};
use stored_list::NodeLists;
pub use vote_status::VoteStatus;

pub use crate::membership_record::{FencingCounterKind, RecoveryReason};
pub use crate::vote_tally::MembershipProof;

/// The initial and maximum delay before a Redis server may rejoin after another took its place.
///
/// The server rejoins only if the node's hostname still resolves to that server.
const SUPERSEDED_REJOIN_DELAY: (Duration, Duration) =
    (Duration::from_secs(5), Duration::from_secs(300));

/// The cluster settings of a proxy. All proxies of a cluster must use compatible settings.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The addresses of the nodes, in configuration order.
    pub nodes: Vec<Arc<str>>,
    /// The source of fencing tokens.
    pub counter: FencingCounterKind,
    /// The longest TTL that this proxy grants.
    pub max_ttl: Ttl,
    /// The maximum difference in rate between any two clocks.
    pub drift: DriftFactor,
    /// Whether the operator has declared the cluster new, so that empty nodes may vote without
    /// first waiting for old leases to expire.
    pub bootstrap: bool,
    /// Whether a node that lost data may recover by copying the locks from the other nodes.
    ///
    /// This requires a key prefix that distinguishes locks from the keys of other programs.
    pub teaches: bool,
    /// The cluster's group name, initial routing table and key prefix.
    pub group: NodeGroupConfig,
}

/// A compare-and-swap of a node's membership record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipRecordChange {
    /// The membership record that the node must currently store for the swap to succeed. Empty if
    /// it must have none.
    pub expected: Arc<str>,
    /// The new membership record to store on the node.
    pub new: Arc<str>,
    /// The highest reserved fencing token, or `None` if the node already stores it.
    ///
    /// It must be written to the node before the membership record changes.
    pub lift: Option<Arc<str>>,
}

/// A node whose recovery this proxy is running, with the next action to take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveringNode {
    /// The index of the recovering node.
    pub node: NodeIndex,
    /// The unique ID of this recovery, as stored in the node's membership record.
    pub mark: Arc<str>,
    /// A number that changes whenever the node might have lost data.
    ///
    /// It identifies the node's incarnation, and is local to this proxy. Locks are copied only from
    /// nodes that have recorded this incarnation.
    pub number: u32,
    /// The action that the recovery needs now.
    pub care: RecoveryAction,
}

/// The action that a recovering node needs before it can vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryAction {
    /// Extend all locks on the node by `ms` milliseconds, because its clock jumped forward. The
    /// node votes again after `ms` milliseconds.
    Lengthen {
        /// The extension in milliseconds.
        ms: u64,
        /// Whether `ms` milliseconds have passed since the recovery began.
        over: bool,
    },
    /// Copy the locks to the recovering node from these healthy nodes.
    Teach(NodeSet),
    /// Let the node vote without copying any locks to it, because the cluster is new.
    Nothing,
    /// Restore the node's fencing counters, but not its locks: every lease that it might have lost
    /// has expired by now, or the data loss policy is `resume`.
    ///
    /// This applies when the locks could not be copied from other nodes.
    Counters,
}

/// The result of the last read of a node's membership record.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "there are at most nine nodes, and nearly all have a record"
)]
enum MembershipRecordState {
    Unread,
    Absent,
    Unreadable,
    Record(MembershipRecord),
}

/// The membership state of one node, as seen by this proxy.
#[derive(Clone, Debug)]
struct NodeMembership {
    /// The Redis `run_id` of the connected server process.
    run_id: Arc<str>,
    /// The time at which the current connection was established.
    connected: Duration,
    replication: ReplicationHistory,
    /// The longest time between two probes that still guarantees that a failover is detected.
    ///
    /// After a longer gap, the server might have been demoted and promoted again unnoticed.
    max_probe_gap: Duration,
    kind: replaced_server::NodeKind,
    server: identity::ServerIdentity,
    in_use: servers_in_use::InUseEntries,
    displacement: displacement::Displacement,
    reachable: bool,
    text: Arc<str>,
    record_state: MembershipRecordState,
    /// The settings that an operator has set by command, as this node's record stores them.
    pins: OperatorOverrides,
    /// The key prefixes in the node's record.
    prefixes: KeyPrefixes,
    /// Whether the node's membership record was written during an unfinished node list change.
    ///
    /// Such a record has the field `uncommitted=1`, because too few nodes had stored the new list.
    is_uncommitted: bool,
    /// The node's clock in its last reply, in Unix milliseconds.
    node_ms: u64,
    last_reply_at: Duration,
    /// The time at which the proxy sent the request of the last reply.
    last_request_at: Duration,
    /// This node's copy of every node's incarnation ID, used to detect data loss.
    ///
    /// Each ID is paired with the time at which the proxy first saw it on this node.
    recorded_ids: Vec<(IncarnationId, Duration)>,
    /// The incarnation IDs that accompany this node's votes, or `None` if it may not vote.
    ///
    /// They come from the node's membership record, one for each node. Two votes count together
    /// only if the voters agree on each other's IDs. Even if this is set, the node cannot vote
    /// while its clock might have jumped.
    incarnations: Option<KnownIncarnations>,
    /// Set if the node can vote and its membership record needs no update.
    settled: bool,
    /// The last membership record that this proxy wrote for the node's recovery.
    ///
    /// Such a write starts, takes over or continues the recovery.
    last_written: Option<Arc<str>>,
    /// The ID of the node's current recovery, if this proxy runs that recovery.
    ///
    /// Set once the proxy has read its own membership record update back from the node.
    owned_recovery: Option<Arc<str>>,
    /// The ID of the recovery during which an operator ran `nodes confirm-stopped`.
    ///
    /// That command confirms that the node's old server is stopped.
    confirmed_recovery: Option<Arc<str>>,
    /// The number of locks read so far from healthy nodes for this node's recovery.
    progress: u64,
    /// The time at which this Redis server was found to have been replaced by a newer one at the
    /// same address.
    superseded_since: Option<Duration>,
    /// The number of times that this server has rejoined the cluster after being replaced.
    ///
    /// Each rejoin doubles the delay before the next one.
    rejoin_count: u32,
    /// Set once the node has been seen to store the node list that this proxy now uses.
    had_our_list: bool,
    /// The last complete membership record read from this server process.
    ///
    /// Proxies of an older release (format 1) drop fields such as the incarnation IDs when they
    /// rewrite a record. This copy is used to restore those fields.
    last_full_record: Option<MembershipRecord>,
    block_text: Arc<str>,
    block_end: u64,
    /// Whether the node stores no fencing counters from earlier use. `None` until it has been
    /// checked.
    has_no_counters: Option<bool>,
}

/// The progress of verifying that the cluster is new.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BootstrapState {
    /// The operator has declared the cluster new, and the proxy has yet to verify it.
    Requested,
    /// The cluster was verified to be empty, so its nodes can vote without copying any locks.
    ///
    /// Contains the ID of each node's initial recovery. Any later recovery must copy the locks.
    Confirmed(Vec<Arc<str>>),
    /// No bootstrap was requested, or the cluster has been used before.
    NotNew,
}

/// One proxy's view of which nodes may vote and which must recover.
#[derive(Debug)]
pub struct MembershipView {
    cluster: ClusterConfig,
    lists: NodeLists,
    options: StartOptions,
    /// Whether the proxy has read the identity of a server that had kept its data.
    has_read_voter: bool,
    /// The cluster ID, or `None` until it is known.
    cluster_id: Option<ClusterId>,
    id_history: new_cluster_id::ClusterIdHistory,
    /// The latest known data loss policy, after its version. `None` means `wait`.
    policy: Option<(u64, DataLossPolicy)>,
    configured_policy: DataLossPolicy,
    /// The configured address and the `run_id` of the counter server that this proxy relies on.
    counter_in_use: Option<(Arc<str>, Arc<str>)>,
    /// The latest known settings that an operator has set with `nodes set` or `limits set`.
    pins: OperatorOverrides,
    /// The key prefixes that any proxy uses.
    prefixes: KeyPrefixes,
    /// The time for which an old primary may stay writable after its replica was promoted.
    failover_margin: Duration,
    /// The stored settings whose value no running proxy is configured with.
    unused: SettingFlags,
    nodes: Vec<NodeMembership>,
    clocks: ClusterClocks,
    /// The latest known incarnation ID of each node. A node gets a new ID whenever it might have
    /// lost data.
    latest: Vec<IncarnationId>,
    /// Every incarnation ID that each node has had. A node gets a new ID whenever it might have
    /// lost data.
    ///
    /// An ID's index is the number that represents it in an `KnownIncarnations`.
    numbers: Vec<Vec<IncarnationId>>,
    /// The largest `max_ttl` of any node, in milliseconds.
    ///
    /// This includes a value that a node might have stored before it lost data.
    largest_ms: u64,
    /// Whether a quorum has kept its data. If so, no valid lease is longer than `largest_ms`.
    has_intact_quorum: bool,
    /// The time since which all nodes are known to store the operator's `max_ttl` (`limits set`).
    limit_stored_since: Option<Duration>,
    /// The latest known routing table.
    routes: Arc<RoutingTable>,
    /// Whether all nodes of the other node groups have reported that they store no routing table.
    others_have_no_table: bool,
    /// Whether the fencing counter has never been used. `None` until it has been checked.
    counter_is_unused: Option<bool>,
    bootstrap: BootstrapState,
    began: Option<Duration>,
    /// Set when the proxy has learned of a change that requires contacting all nodes.
    ///
    /// This is a later incarnation ID, a changed setting, a later routing table or a new
    /// replication ID.
    needs_broadcast: bool,
    /// The cached result of [`MembershipView::longest_lease_ms`].
    recorded_ms: u64,
    /// The start time of this proxy's last successful copy of the fencing counters to a quorum.
    ///
    /// Such a copy precedes a change of the node list.
    handed_off: Option<Duration>,
    /// The highest reserved fencing token that any node has reported.
    ///
    /// The pair is the number and its stored text. It is kept even if that node has since lost it.
    latest_block: (u64, Arc<str>),
    /// A random seed that staggers this proxy's recovery delays against those of other proxies.
    /// It is also part of the ID that this proxy proposes for a new cluster.
    jitter_seed: u64,
}

impl MembershipView {
    /// Creates the membership state of a proxy that is not yet connected to any node. `jitter_seed`
    /// must be random.
    pub fn new(cluster: ClusterConfig, quorum: Quorum, jitter_seed: u64) -> Self {
        let nodes = quorum.nodes();
        let unknown = NodeMembership {
            run_id: "".into(),
            connected: Duration::ZERO,
            replication: ReplicationHistory::default(),
            max_probe_gap: MAX_PROBE_GAP,
            kind: Default::default(),
            server: Default::default(),
            in_use: Default::default(),
            displacement: Default::default(),
            reachable: false,
            text: "".into(),
            record_state: MembershipRecordState::Unread,
            pins: OperatorOverrides::default(),
            prefixes: KeyPrefixes::default(),
            is_uncommitted: false,
            node_ms: 0,
            last_reply_at: Duration::ZERO,
            last_request_at: Duration::ZERO,
            recorded_ids: vec![(IncarnationId::NONE, Duration::MAX); nodes],
            incarnations: None,
            settled: false,
            last_written: None,
            owned_recovery: None,
            confirmed_recovery: None,
            progress: 0,
            superseded_since: None,
            rejoin_count: 0,
            had_our_list: false,
            last_full_record: None,
            block_text: "".into(),
            block_end: 0,
            has_no_counters: None,
        };
        let bootstrap =
            if cluster.bootstrap { BootstrapState::Requested } else { BootstrapState::NotNew };
        Self {
            clocks: ClusterClocks::new(cluster.drift, quorum),
            lists: NodeLists::new(&cluster.nodes, quorum),
            options: StartOptions::default(),
            has_read_voter: false,
            cluster_id: None,
            id_history: Default::default(),
            policy: None,
            configured_policy: DataLossPolicy::Wait,
            counter_in_use: None,
            pins: OperatorOverrides::default(),
            prefixes: KeyPrefixes::default(),
            failover_margin: DEFAULT_FAILOVER_MARGIN,
            unused: SettingFlags::default(),
            nodes: vec![unknown; nodes],
            latest: vec![IncarnationId::NONE; nodes],
            numbers: vec![vec![IncarnationId::NONE]; nodes],
            largest_ms: 0,
            has_intact_quorum: false,
            limit_stored_since: None,
            routes: Arc::default(),
            others_have_no_table: false,
            cluster,
            counter_is_unused: None,
            bootstrap,
            began: None,
            needs_broadcast: false,
            recorded_ms: 0,
            handed_off: None,
            latest_block: (0, "".into()),
            jitter_seed,
        }
    }

    /// Registers a new connection to a node. The node cannot vote until its membership record has
    /// been read again.
    pub fn on_connected(
        &mut self,
        node: NodeIndex,
        run_id: Arc<str>,
        replication: ReplicationInfo,
        now: Duration,
    ) {
        self.began.get_or_insert(now);
        let known = &mut self.nodes[node];
        if known.run_id != run_id {
            (
                known.superseded_since,
                known.has_no_counters,
                known.last_full_record,
                known.owned_recovery,
            ) = (None, None, None, None);
            (known.block_text, known.block_end, known.replication) =
                ("".into(), 0, ReplicationHistory::default());
            self.clocks.on_new_process(node);
        }
        let known = &mut self.nodes[node];
        known.replication.on_probe(replication, now, known.max_probe_gap);
        (known.run_id, known.reachable, known.connected) = (run_id, true, now);
        (known.record_state, known.incarnations, known.settled, known.text) =
            (MembershipRecordState::Unread, None, false, "".into());
    }

    /// Records the node's replication state from a probe, and re-evaluates the votes if it has
    /// changed.
    pub fn on_replication(&mut self, node: NodeIndex, replication: ReplicationInfo) {
        let known = &mut self.nodes[node];
        let has_changed =
            known.replication.awaits_probe || known.replication.current != replication;
        known.replication.on_probe(replication, known.last_reply_at, known.max_probe_gap);
        if has_changed {
            self.review();
        }
    }

    /// Marks a node as unreachable after a lost connection or a timeout.
    pub fn on_lost(&mut self, node: NodeIndex, now: Duration) {
        self.nodes[node].reachable = false;
        self.clocks.resolve_steps(now);
    }

    /// Marks a node as reachable again.
    pub fn on_reachable(&mut self, node: NodeIndex) {
        self.nodes[node].reachable = true;
    }

    /// Updates a node's state from the status data that it returns with every batch of replies.
    ///
    /// Returns evidence that the node may vote, or `None` if the replies must not count as votes.
    ///
    /// The status data consists of the node's membership record, the end of its latest token block
    /// and a clock sample.
    pub fn on_batch(
        &mut self,
        node: NodeIndex,
        record: &str,
        block: &str,
        sample: ClockSample,
    ) -> Option<MembershipProof> {
        self.clocks.add_sample(node, sample);
        let known = &mut self.nodes[node];
        (known.node_ms, known.last_reply_at) = (sample.node_us / 1_000, sample.received);
        known.last_request_at = sample.sent;
        if *known.block_text != *block {
            known.block_text = block.into();
            known.block_end = TokenBlockEnd::parse(block).map_or(0, |end| end.number);
            if known.block_end >= self.latest_block.0 {
                self.latest_block = (known.block_end, known.block_text.clone());
            }
        }
        if matches!(known.record_state, MembershipRecordState::Unread) || *known.text != *record {
            self.on_record(node, record, sample.received);
        }
        self.vote(node)
    }

    /// Returns the membership state to attach to the node's votes, or `None` if it cannot vote now.
    pub fn vote(&self, node: NodeIndex) -> Option<MembershipProof> {
        let known = &self.nodes[node];
        let names = if mutant!("quarantine-ignored") {
            Some(self.view_of(&self.latest))
        } else {
            known.incarnations
        };
        let block_end = known.block_end;
        names
            .filter(|_| !self.clocks.is_untrusted(node))
            .map(|names| MembershipProof { names, block_end })
    }

    fn on_record(&mut self, node: NodeIndex, text: &str, now: Duration) {
        let known = &mut self.nodes[node];
        (known.text, known.pins, known.prefixes) =
            (text.into(), OperatorOverrides::parse(text), KeyPrefixes::parse(text));
        known.is_uncommitted = stored_list::is_marked_uncommitted(text);
        let record = MembershipRecord::parse(text);
        if let (MembershipRecordState::Record(old), Some(new)) = (&known.record_state, &record)
            && old.replid != new.replid
            && !known.replication.includes(&new.replid)
        {
            (known.replication.awaits_probe, self.needs_broadcast) = (true, true);
        }
        if let (MembershipRecordState::Record(old), Some(new)) = (&known.record_state, &record) {
            // The next node can be written only after this one, so do not wait for its probe.
            self.needs_broadcast |= old.nodes != new.nodes;
        }
        known.record_state = match record {
            _ if text.is_empty() => MembershipRecordState::Absent,
            Some(record) => MembershipRecordState::Record(record),
            None => MembershipRecordState::Unreadable,
        };
        self.choose_and_learn(Some(node), now);
        self.review();
        self.verify_bootstrap();
    }

    /// Chooses the node lists to use, then processes the membership record of `node`.
    ///
    /// If the list has changed, processes all cached records again, because some might have become
    /// compatible.
    fn choose_and_learn(&mut self, node: Option<NodeIndex>, now: Duration) {
        let has_changed = self.choose_lists();
        for node in (0..self.nodes.len()).filter(|other| has_changed || node == Some(*other)) {
            if let Some(record) = self.record(node).cloned() {
                self.learn_from_record(node, &record, now);
            }
        }
    }

    /// Updates this proxy's knowledge of the cluster from the membership record that a node stores.
    ///
    /// This covers the owner of the node's recovery, the incarnation IDs, the maximum TTL, the
    /// pinned settings, the key prefixes and the routing table.
    fn learn_from_record(&mut self, node: NodeIndex, record: &MembershipRecord, now: Duration) {
        let is_compatible = self.is_of_our_group(record)
            && self.has_enough_addresses()
            && (!matches!(self.match_node_list(node, record), NodeListMatch::Not(_))
                || self
                    .lists
                    .previous
                    .as_ref()
                    .is_some_and(|list| reconfiguration::is_same(&list.names, &record.nodes)))
            && record.counter == self.cluster.counter;
        let known = &mut self.nodes[node];
        known.had_our_list |= reconfiguration::is_same(&self.lists.current.names, &record.nodes);
        if let Some(joining) = &record.joining {
            self.clocks.on_recovery_record(node, joining.seen_ms);
            let written_by_us = known.last_written.as_deref() == Some(&*known.text);
            // A later heartbeat means that another proxy has taken over the recovery.
            let still_ours = known.owned_recovery.as_ref() == Some(&joining.mark)
                && known.last_written.as_ref().is_some_and(|wrote| {
                    MembershipRecord::parse(wrote)
                        .and_then(|wrote| wrote.joining)
                        .is_some_and(|ours| ours.seen_ms >= joining.seen_ms)
                });
            known.owned_recovery = (written_by_us || still_ours).then(|| joining.mark.clone());
        } else {
            (known.owned_recovery, known.progress) = (None, 0);
            if record.run_id == known.run_id && record.id != IncarnationId::NONE {
                known.last_full_record = Some(record.clone());
            }
        }
        if !is_compatible {
            return;
        }
        self.learn_routes(&record.routes);
        let known = &mut self.nodes[node];
        self.prefixes.merge(&known.prefixes);
        let limit = self.pins.max_ttl_ms.clone();
        self.needs_broadcast |= self.pins.merge(&known.pins);
        self.limit_stored_since.take_if(|_| limit != self.pins.max_ttl_ms);
        if !mutant!("longest-ttl-is-not-read") {
            // This includes the first record, after which the proxy can announce what it uses.
            self.needs_broadcast |= record.max_ttl_ms > self.largest_ms;
            self.largest_ms = self.largest_ms.max(record.max_ttl_ms);
        }
        for (index, name) in self.cluster.nodes.iter().enumerate() {
            let Some(id) = record.incarnation_of(name) else { continue };
            if known.recorded_ids[index].0 != id || known.recorded_ids[index].1 == Duration::MAX {
                known.recorded_ids[index] = (id, now);
            }
            self.needs_broadcast |= id > self.latest[index];
            self.latest[index] = self.latest[index].max(id);
        }
    }

    /// Recomputes which nodes may vote and which need an update of their membership record.
    ///
    /// Call this after reading a record, and periodically, because the result also depends on time.
    pub fn review(&mut self) {
        self.review_max_ttl();
        self.choose_and_learn(None, self.last_reply());
        self.review_displacements();
        self.review_max_ttl();
        self.review_prefixes();
        for node in 0..self.nodes.len() {
            let status = self.status_by_record(node);
            let previous = self
                .lists
                .previous
                .as_ref()
                .filter(|list| self.status_in(list, node) == VoteStatus::Votes);
            let lists = [
                (status == VoteStatus::Votes).then(|| self.list_quorum()),
                previous.map(|list| list.quorum),
            ];
            let names = if lists == [None; 2] {
                None
            } else {
                self.recorded_view(node).map(|view| view.for_lists(lists))
            };
            let known = &mut self.nodes[node];
            known.incarnations = names;
            known.superseded_since = match status {
                VoteStatus::OutNamed => known.superseded_since.or(Some(known.last_reply_at)),
                // The node has just reconnected, so keep the earlier state.
                VoteStatus::Unread => known.superseded_since,
                _ => None,
            };
            let is_stored = |new: MembershipRecord| {
                let known = &self.nodes[node];
                self.record(node) == Some(&new)
                    && known.pins == self.pins
                    && known.is_uncommitted == self.needs_mark(node, &new)
            };
            self.nodes[node].settled = match self.record(node) {
                _ if !self.list_quorum().includes(node) => {
                    self.non_member_record(node).is_none_or(is_stored)
                }
                Some(record) if status == VoteStatus::Votes => {
                    is_stored(self.updated_record(node, record))
                        && self.nodes[node].prefixes.covers(&self.prefixes)
                }
                _ => false,
            };
        }
    }

    /// Returns whether the proxy has learned of a cluster change that must be sent to all nodes,
    /// and resets that flag.
    pub fn take_needs_broadcast(&mut self) -> bool {
        std::mem::take(&mut self.needs_broadcast)
    }

    fn longest_ms(&self) -> u64 {
        ceil_millis(self.quarantine())
    }

    fn now_ms(&self, node: NodeIndex, now: Duration) -> u64 {
        let known = &self.nodes[node];
        known.node_ms
            + u64::try_from(now.saturating_sub(known.last_reply_at).as_millis()).unwrap_or_default()
    }
    /// Returns whether the node has restarted, failed over, evicted keys or been renamed since
    /// `record` was written.
    fn may_have_lost_data(&self, node: NodeIndex, record: &MembershipRecord) -> bool {
        let known = &self.nodes[node];
        record.run_id != known.run_id
            || self.is_record_of_other_node(node, record)
            || !(known.replication.includes(&record.replid) || mutant!("replicas-are-trusted"))
    }

    /// Returns how long a node that lost data must wait to vote if its locks cannot be restored.
    ///
    /// This is the largest `max_ttl` plus clock drift. After that time, no holder relies on any
    /// lease that the node lost.
    pub fn quarantine(&self) -> Duration {
        let ms = self.stored_max_ttl_ms() / if mutant!("quarantine-ends-early") { 4 } else { 1 };
        Duration::from_millis(ms.saturating_add(self.cluster.drift.drift_ms(ms)))
    }

    /// Returns whether any reachable node cannot vote or has an outdated membership record. Such
    /// nodes should be polled more often.
    pub fn has_unsettled_nodes(&self) -> bool {
        self.nodes.iter().any(|known| {
            known.reachable
                && !known.settled
                && !matches!(known.record_state, MembershipRecordState::Unread)
        })
    }

    /// Returns whether the node had replicas, or was one, at its last probe.
    pub fn has_replicas(&self, node: NodeIndex) -> bool {
        self.nodes[node].replication.current.has_others
    }

    /// Returns the number of detected suspends of the proxy's host. Operations in flight during a
    /// suspend must be abandoned.
    pub fn suspend_count(&self) -> u32 {
        self.clocks.suspend_count()
    }

    /// Returns whether the clocks of all nodes must be read immediately, to confirm or rule out an
    /// apparent clock jump.
    pub fn needs_clock_samples(&self) -> bool {
        self.clocks.needs_samples()
    }

    /// Returns the detector of jumps in a node's clock, for status output and metrics.
    pub fn clock(&self, node: NodeIndex) -> &ClockStepDetector {
        self.clocks.detector(node)
    }
}

#[cfg(test)]
mod tests;
