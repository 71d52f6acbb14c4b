//! Remembers the latest releases from the moment at which they start.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};

use redlockd_engine::lease::LockValue;
use rustc_hash::FxBuildHasher;

const SLOT_COUNT: usize = 1024;

/// The hashes of the leases whose release has started. A later lease can take a lease's slot.
///
/// The history is not enough to recognize a renewal that a release has overtaken. That renewal
/// often ends first, because a release also waits for the nodes beyond its quorum.
pub(super) struct StartedReleases(Box<[AtomicU64]>);

impl StartedReleases {
    pub(super) fn new() -> Self {
        Self(std::iter::repeat_with(AtomicU64::default).take(SLOT_COUNT).collect())
    }

    pub(super) fn insert(&self, lease: &LockValue) {
        let hash = FxBuildHasher.hash_one(lease);
        self.slot(hash).store(hash, Ordering::Relaxed);
    }

    pub(super) fn contains(&self, lease: &LockValue) -> bool {
        let hash = FxBuildHasher.hash_one(lease);
        self.slot(hash).load(Ordering::Relaxed) == hash
    }

    fn slot(&self, hash: u64) -> &AtomicU64 {
        &self.0[hash as usize % SLOT_COUNT]
    }
}
