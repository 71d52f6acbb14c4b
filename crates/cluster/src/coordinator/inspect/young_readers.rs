//! Tracks the shared leases whose grant time may not be stored on the nodes yet.
//!
//! The lease cache does this for exclusive leases.

use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::lease::{LockValue, Ttl};
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use crate::coordinator::lease_cache::METADATA_DELAY;
use crate::coordinator::lock_id::LockId;

/// The maximum number of tracked leases. The first renewal stores the grant time of any other.
const MAX_LEASES: usize = 4_096;

struct YoungReader {
    id: LockId,
    granted: Instant,
    ttl: Duration,
}

/// The unreleased shared leases that this proxy granted less than [`METADATA_DELAY`] ago.
#[derive(Default)]
pub(in crate::coordinator) struct YoungReaders(Mutex<FxHashMap<LockValue, YoungReader>>);

impl YoungReaders {
    pub(in crate::coordinator) fn insert(&self, id: &LockId, granted: Instant, ttl: Ttl) {
        let ttl = ttl.as_duration();
        let mut readers = self.0.lock();
        if readers.len() < MAX_LEASES {
            readers.insert(id.value.clone(), YoungReader { id: id.clone(), granted, ttl });
        }
    }

    pub(in crate::coordinator) fn remove(&self, value: &LockValue) {
        self.0.lock().remove(value);
    }

    /// Removes the leases that have reached [`METADATA_DELAY`]. Returns those that have not expired,
    /// each with its remaining TTL.
    pub(super) fn take_due(&self, now: Instant) -> Vec<(LockId, Duration)> {
        let mut readers = self.0.lock();
        let due = readers.extract_if(|_, reader| now - reader.granted >= METADATA_DELAY);
        due.map(|(_, reader)| (reader.id, reader.ttl.saturating_sub(now - reader.granted)))
            .filter(|(_, left)| !left.is_zero())
            .collect()
    }
}
