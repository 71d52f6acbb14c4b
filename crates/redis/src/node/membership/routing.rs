//! The proxy's current routing table, which maps lock names to groups of Redis nodes.
//!
//! A newer table that one group reports is propagated to all groups immediately.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::keyspace::routing_table::RoutingTable;
use tokio::sync::Notify;

/// A node group that is notified when the routing table changes.
pub trait RoutingTableListener: Send + Sync {
    /// Requests an immediate health check of every Redis node in the group.
    fn call_all(&self);
}

/// The routing table that all node groups of one proxy share.
#[derive(Default)]
pub struct SharedRoutingTable {
    table: Mutex<Arc<RoutingTable>>,
    /// The number of times that the routing table has changed. It stays 0 while all lock names map
    /// to one node group.
    changes: AtomicU64,
    /// The number of requests that nodes have rejected because their routing table differs from the
    /// proxy's.
    mismatches: AtomicU64,
    changed: Notify,
    groups: Mutex<Vec<Weak<dyn RoutingTableListener>>>,
}

impl SharedRoutingTable {
    fn table(&self) -> MutexGuard<'_, Arc<RoutingTable>> {
        self.table.lock()
    }

    /// Returns the newest known routing table.
    pub fn current(&self) -> Arc<RoutingTable> {
        self.table().clone()
    }

    /// Returns how many times the routing table has changed.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Records that a node has rejected a request because its routing table differs from the
    /// proxy's.
    pub(crate) fn on_mismatch(&self) {
        self.mismatches.fetch_add(1, Ordering::Release);
    }

    /// Returns the total number of routing table changes and mismatches.
    ///
    /// A mismatch is a request that a node rejected because its table differs from the proxy's.
    ///
    /// If the counter increased while a request failed, the request is worth retrying, because the
    /// tables converge shortly.
    pub fn disturbances(&self) -> u64 {
        self.changes() + self.mismatches.load(Ordering::Acquire)
    }

    /// Registers a group to be notified of routing table changes.
    pub fn subscribe(&self, group: Weak<dyn RoutingTableListener>) {
        self.groups.lock().push(group);
    }

    /// Replaces the current routing table with `routes` if that is newer, and notifies all node
    /// groups.
    pub fn learn(&self, routes: &Arc<RoutingTable>) {
        {
            let mut table = self.table();
            if !routes.is_later_than(&table) {
                return;
            }
            table.clone_from(routes);
            self.changes.fetch_add(1, Ordering::Release);
        }

        self.changed.notify_waiters();
        let groups = self.groups.lock();
        for group in groups.iter().filter_map(Weak::upgrade) {
            group.call_all();
        }
    }

    /// Waits until the routing table changes. `changes` is the change count that the caller last
    /// saw.
    pub async fn changed_since(&self, changes: u64) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.changes() != changes {
                return;
            }
            changed.await;
        }
    }
}
