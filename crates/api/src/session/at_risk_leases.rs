//! Tracks the session leases that are at risk of expiring because they have not been renewed. The
//! `Overview` RPC and the status page show them.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::LeaseNumber;
use super::state::{LeaseAtRisk, SharedSessionState};

/// Maximum number of at-risk leases to track.
///
/// A limit is needed because losing the quorum puts every lease at risk.
const MAX_TRACKED: usize = 100;

/// A bounded list of the leases that recently came close to expiring without a renewal.
///
/// A lease is added when the proxy warns its client. Some of the leases might have been renewed
/// since.
#[derive(Default)]
pub(super) struct AtRiskLeaseTracker(
    Mutex<VecDeque<(Weak<SharedSessionState>, LeaseNumber, String)>>,
);

impl AtRiskLeaseTracker {
    /// Records that a lease is at risk of expiring. Evicts the oldest entry if the tracker is full.
    pub(super) fn add(&self, shared: &Arc<SharedSessionState>, lease: LeaseNumber, why: &str) {
        let mut entries = self.0.lock();
        if entries.len() == MAX_TRACKED {
            entries.pop_front();
        }
        entries.push_back((Arc::downgrade(shared), lease, why.to_owned()));
    }

    /// Returns the tracked leases that are still at risk of expiring, newest first.
    pub(super) fn current(&self) -> Vec<LeaseAtRisk> {
        let entries: Vec<_> = self.0.lock().iter().rev().cloned().collect();

        let mut seen = Vec::new();
        let mut at_risk = Vec::new();
        for (shared, lease, why) in entries {
            let key = (shared.as_ptr(), lease);
            if seen.contains(&key) {
                continue;
            }
            seen.push(key);
            if let Some(shared) = shared.upgrade() {
                at_risk.extend(shared.at_risk(lease, why));
            }
        }
        at_risk
    }
}
