//! Finds the lease that a reentrant request can reuse.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::time::Instant;

use super::{Lease, LeaseHandle};
use crate::command::LockOptions;

/// An index of one client's leases, in which reentrant requests find a lease to reuse.
///
/// The leases are indexed by their lock names (see [`key`]).
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseRegistry(Arc<Mutex<HashMap<String, Entry>>>);

#[derive(Debug)]
struct Entry {
    id: u64,
    handle: Weak<LeaseHandle>,
    is_shared: bool,
    slots: u32,
    /// The acquire calls that have requested a downgrade.
    readers: Vec<Weak<Arc<LeaseHandle>>>,
}

impl Entry {
    fn covers(&self, request: &LockOptions) -> bool {
        let covers_mode = request.is_shared || !self.is_shared;
        covers_mode && self.slots <= request.slots.max(1)
    }
}

/// Returns the lookup key for a lock request. Two requests have the same key if they have the same
/// lock names and the same `subtree` option.
pub(crate) fn key(lock: &LockOptions) -> String {
    // Names cannot contain a newline, so it is a safe separator.
    let mut key = lock.name.clone();
    for name in &lock.more_names {
        key.push('\n');
        key.push_str(name);
    }
    if lock.is_subtree {
        key.push('\n');
    }
    key
}

impl LeaseRegistry {
    fn map(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a valid lease that the reentrant `request` can reuse.
    ///
    /// The lease must be on the same lock names. A shared lease matches only a shared request, and
    /// a semaphore lease matches only a request with at least as many slots. A lease without a
    /// fencing token matches only a request that needs none.
    pub(crate) fn find(&self, request: &LockOptions, now: Instant) -> Option<Arc<LeaseHandle>> {
        // Unlock the mutex before the handle can be dropped, because its `Drop` locks it too.
        let handle = {
            let map = self.map();
            let entry = map.get(&key(request))?;
            if !entry.covers(request) {
                return None;
            }
            entry.handle.upgrade()?
        };

        let lacks_token = handle.state.token().is_none() && !request.best_effort_token;
        if lacks_token || handle.state.is_lost(now) { None } else { Some(handle) }
    }

    pub(crate) fn insert(&self, lock: &LockOptions, handle: &Arc<LeaseHandle>) {
        let entry = Entry {
            id: handle.id,
            handle: Arc::downgrade(handle),
            is_shared: lock.is_shared,
            slots: lock.slots,
            readers: Vec::new(),
        };
        self.map().insert(handle.reentry_key.clone(), entry);
    }

    pub(crate) fn remove(&self, handle: &LeaseHandle) {
        remove(&mut self.map(), handle);
    }

    /// Marks a lease as shared before its downgrade, so that exclusive requests cannot reuse it.
    ///
    /// Returns `false`, and only records the request, if another acquire call uses the lease and
    /// has not requested a downgrade.
    pub(crate) fn begin_downgrade(&self, Lease { handle }: &Lease) -> bool {
        let mut map = self.map();
        // Count these first, so that a reader that is dropped meanwhile cannot hide a writer.
        let acquires = Arc::strong_count(&**handle);
        let Some(entry) = map.get_mut(&handle.reentry_key).filter(|entry| entry.id == handle.id)
        else {
            return acquires == 1;
        };

        let caller = Arc::downgrade(handle);
        entry.readers.retain(|reader| reader.strong_count() > 0 && !reader.ptr_eq(&caller));
        entry.readers.push(caller);

        let has_no_writer = entry.readers.len() == acquires;
        entry.is_shared |= has_no_writer;
        has_no_writer
    }

    /// Unregisters a lease before it passes to another process, so that no request can reuse it.
    ///
    /// Returns `false`, and changes nothing, if a reentrant acquire already uses the lease.
    pub(crate) fn begin_detach(&self, handle: &Arc<LeaseHandle>) -> bool {
        let mut map = self.map();
        let is_only_acquire = Arc::strong_count(handle) == 1;
        if is_only_acquire {
            remove(&mut map, handle);
        }
        is_only_acquire
    }
}

fn remove(map: &mut HashMap<String, Entry>, handle: &LeaseHandle) {
    if map.get(&handle.reentry_key).is_some_and(|entry| entry.id == handle.id) {
        map.remove(&handle.reentry_key);
    }
}
