//! Which group of nodes serves which names, as a proxy works by it: what one group tells, all of them learn at once.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::Notify;

use crate::engine::routes::Routes;

/// Has nodes that can be told of a new table.
pub trait Told: Send + Sync {
    /// Has all of them looked at soon.
    fn call_all(&self);
}

/// The table, shared by all groups of one proxy.
#[derive(Default)]
pub struct Routing {
    table: Mutex<Arc<Routes>>,
    /// How often it has changed: 0 while all names are in one group.
    changes: AtomicU64,
    changed: Notify,
    groups: Mutex<Vec<Weak<dyn Told>>>,
}

impl Routing {
    fn table(&self) -> MutexGuard<'_, Arc<Routes>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest that is known.
    pub fn now(&self) -> Arc<Routes> {
        self.table().clone()
    }

    /// How often it has changed.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// From now on this group is told when the table has changed.
    pub fn joins(&self, group: Weak<dyn Told>) {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner).push(group);
    }

    /// Somebody has told of a table. All nodes are told of it if it is later than ours.
    pub fn learn(&self, routes: &Arc<Routes>) {
        {
            let mut table = self.table();
            if !routes.is_later_than(&table) {
                return;
            }
            table.clone_from(routes);
            self.changes.fetch_add(1, Ordering::Release);
        }
        self.changed.notify_waiters();
        let groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        groups.iter().filter_map(Weak::upgrade).for_each(|group| group.call_all());
    }

    /// Ends when the table has changed since it had changed so often.
    pub async fn changes_since(&self, changes: u64) {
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
