//! Deletes the metadata of released leases, which would otherwise remain for minutes
//! (`docs/design/protocol/sessions.md`, "Lease metadata").
//!
//! Most leases are released before they have metadata, and need no deletion. A *young* lease, one
//! of less than a second, has metadata only if it has a reason or a long hold, or was renewed or
//! reserved.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::lease::{LeaseId, LockValue};
use redlockd_redis::node::calls::notes;
use redlockd_redis::node::link::operation_queue::DiscardReplyHandler;
use rustc_hash::FxHashSet;

use super::lease_metadata::{metadata_key, renewal_key};
use super::reservation_notes::reservation_key;
use crate::coordinator::Coordinator;
use crate::coordinator::fanout::post_to_all;

/// The interval between deletions, and the age up to which a lease is young.
pub(crate) const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of leases that are recorded per interval. The metadata of others expires.
const MAX_LEASES: usize = 20_000;

/// The number of leases per operation. Lua limits the number of arguments of one `DEL`.
const BATCH_SIZE: usize = 500;

/// The leases that were recorded during one [`CLEANUP_INTERVAL`].
#[derive(Default)]
struct Interval {
    /// The young leases whose metadata this proxy has written.
    written: FxHashSet<LockValue>,
    released: Vec<LeaseId>,
}

/// The records of the current interval and of the previous one.
#[derive(Default)]
pub(in crate::coordinator) struct MetadataCleanup(Mutex<[Interval; 2]>);

impl MetadataCleanup {
    /// Records that this proxy has written the metadata of a lease of the given age.
    pub(super) fn on_written(&self, value: &LockValue, age: Duration) {
        let [current, _] = &mut *self.0.lock();
        if age < CLEANUP_INTERVAL && current.written.len() < MAX_LEASES {
            current.written.insert(value.clone());
        }
    }

    /// Schedules the deletion of a released lease's metadata, if it is likely to have any.
    ///
    /// `is_local` means that this proxy is known to have granted or renewed the lease.
    pub(in crate::coordinator) fn on_released(
        &self,
        value: &LockValue,
        age: Duration,
        is_local: bool,
    ) {
        let [current, previous] = &mut *self.0.lock();
        let has_metadata = if age >= CLEANUP_INTERVAL {
            true
        } else if is_local {
            current.written.contains(value) || previous.written.contains(value)
        } else {
            // Behind a load balancer, the other proxies grant the same kinds of lease as this one.
            !current.written.is_empty() || !previous.written.is_empty()
        };

        if has_metadata && current.released.len() < MAX_LEASES {
            current.released.push(lease_id(value.as_str().as_bytes()));
        }
    }

    /// Starts the next interval. Returns the leases that were released at least one interval ago.
    ///
    /// The delay lets a renewal or a repair that overlapped the release finish its write.
    fn advance(&self) -> Vec<LeaseId> {
        let [current, previous] = &mut *self.0.lock();
        mem::replace(previous, mem::take(current)).released
    }
}

impl Coordinator {
    /// Queues the deletions that are due. Call this once per [`CLEANUP_INTERVAL`].
    pub(crate) fn clean_up_metadata(&self) {
        for leases in self.metadata_cleanup.advance().chunks(BATCH_SIZE) {
            let keys = leases.iter().flat_map(|lease| {
                [metadata_key(*lease), renewal_key(*lease), reservation_key(*lease)]
            });
            let op = notes::delete(&Vec::from_iter(keys)).into();
            post_to_all(&self.links, &Arc::new(DiscardReplyHandler), self.now(), op);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lease_that_may_have_metadata_is_deleted_after_a_whole_interval() {
        let [lease, other] = [1, 2].map(|nonce| LockValue::with_head(nonce, None, None));
        let (young, old) = (Duration::ZERO, CLEANUP_INTERVAL);
        let (local, remote) = (true, false);

        for (written, age, is_local, deletions) in [
            (None, young, local, 0),
            (None, young, remote, 0),
            (None, old, remote, 1),
            (Some(&lease), young, local, 1),
            (Some(&other), young, local, 0),
            (Some(&other), young, remote, 1),
        ] {
            let cleanup = MetadataCleanup::default();
            if let Some(value) = written {
                cleanup.on_written(value, young);
            }
            cleanup.advance();
            cleanup.on_released(&lease, age, is_local);

            assert_eq!(cleanup.advance().len(), 0);
            assert_eq!(cleanup.advance().len(), deletions);
        }
    }
}
