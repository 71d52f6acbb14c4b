//! Defines a group of Redis nodes, and the per-thread sets of connections through which a proxy
//! accesses it.
//!
//! Each set of connections is called a shard (unrelated to Redis Cluster shards). Each lock name
//! belongs to one shard, which owns its wait queue and history and sends all its operations over
//! the same connections. Shards interact like separate proxies, so safety does not depend on which
//! shard handles a request.

use std::sync::Arc;

use redlockd_engine::keyspace::routing_table::affinity_key;
use redlockd_engine::lease::LockName;
use redlockd_engine::quorum::Quorum;
use redlockd_redis::node::link::LossHistory;
use redlockd_redis::node::membership::SharedMembershipState;
use redlockd_redis::node::membership::routing::SharedRoutingTable;

use crate::coordinator::{Coordinator, ServerHealth, ServerStatusSnapshot};

/// A set of Redis nodes that form quorums together and share a fencing counter.
pub struct NodeGroup {
    /// The name of the group.
    pub name: Arc<str>,
    /// The connections to the group's servers, one set per worker thread. Never empty.
    pub workers: Vec<WorkerConnections>,
}

/// One worker thread's connections to all servers of a group.
pub struct WorkerConnections {
    /// The coordinator that runs the locking protocol over this worker thread's connections.
    pub coordinator: Arc<Coordinator>,
    /// The state of the group's node membership, which also stores the routing table on the nodes.
    pub membership: Arc<SharedMembershipState>,
}

impl NodeGroup {
    /// Returns the first worker thread's coordinator, for operations that are not tied to one lock
    /// name.
    pub(super) fn first(&self) -> &Arc<Coordinator> {
        &self.workers[0].coordinator
    }

    /// Returns the first worker thread's membership state.
    pub(super) fn membership(&self) -> &SharedMembershipState {
        &self.workers[0].membership
    }

    /// Returns the coordinator of the worker thread that handles the lock `name`.
    pub(super) fn shard_for(&self, name: &LockName) -> &Arc<Coordinator> {
        match &self.workers[..] {
            [only] => &only.coordinator,
            all => {
                let hash = crc32fast::hash(affinity_key(name.as_str()).as_bytes());
                &all[hash as usize % all.len()].coordinator
            }
        }
    }

    pub(super) fn coordinators(&self) -> impl Iterator<Item = &Arc<Coordinator>> {
        self.workers.iter().map(|shard| &shard.coordinator)
    }

    /// Makes this group follow the proxy's routing table.
    pub(super) fn attach_routing(&self, routing: &Arc<SharedRoutingTable>) {
        for WorkerConnections { coordinator, membership } in &self.workers {
            membership.attach_routing(routing);
            coordinator.set_group(&self.name, routing);
        }
    }

    /// Updates the gauges of each worker thread, and returns the lowest quorum margin.
    pub(super) fn observe(&self) -> i64 {
        self.coordinators().map(|coordinator| coordinator.observe()).min().unwrap_or_default()
    }

    /// Returns the name of each node, in configuration order.
    pub fn node_names(&self) -> Vec<Arc<str>> {
        self.membership().node_names()
    }

    /// Returns the quorum of the group's nodes.
    pub fn quorum(&self) -> Quorum {
        self.first().quorum()
    }

    /// Returns the number of nodes that can currently vote. If worker threads disagree, returns the
    /// lowest count.
    pub fn voting(&self) -> usize {
        self.coordinators().map(|coordinator| coordinator.voting()).min().unwrap_or_default()
    }

    /// Returns the `host:port` of each node's current Redis Cluster or Sentinel primary, as last
    /// discovered. The entry is `None` for a node with a fixed address.
    pub fn primaries(&self) -> Vec<Option<Arc<str>>> {
        self.coordinators().next().map(|first| first.primaries().collect()).unwrap_or_default()
    }

    /// Returns the latest events in which the node at index `node` may have lost locks.
    pub fn loss_history(&self, node: usize) -> LossHistory {
        self.first().loss_history(node)
    }

    /// Returns the status of each node in configuration order, merged over the connections of all
    /// worker threads.
    pub fn nodes(&self) -> Vec<ServerStatusSnapshot> {
        let views = self.coordinators().map(|coordinator| coordinator.nodes());
        views
            .reduce(|all, more| {
                all.into_iter().zip(more).map(|(one, other)| merge_views(one, other)).collect()
            })
            .unwrap_or_default()
    }

    /// Returns the status of the counter server, or `None` if the lock nodes issue the fencing
    /// tokens themselves.
    pub fn fence(&self) -> Option<ServerStatusSnapshot> {
        self.coordinators().filter_map(|coordinator| coordinator.fence()).reduce(merge_views)
    }
}

/// Merges the statuses that two worker threads report for one server. The server is up only if both
/// report it as up, and their statistics are summed.
fn merge_views(one: ServerStatusSnapshot, other: ServerStatusSnapshot) -> ServerStatusSnapshot {
    let (mut worse, better) =
        if one.condition().0 == ServerHealth::Up { (other, one) } else { (one, other) };
    worse.status.queued += better.status.queued;
    worse.status.in_flight += better.status.in_flight;
    worse.status.votes_lost += better.status.votes_lost;
    worse
}
