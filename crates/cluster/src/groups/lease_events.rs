//! Records lease events in the history, the metrics and the audit log.

use std::time::Duration;

use redlockd_engine::lease::{LockName, LockValue};
use tokio::time::Instant;

use super::NodeGroupRouter;
use crate::coordinator::Coordinator;
use crate::coordinator::inspect::history::{LeaseEvent, LeaseObserver};
use crate::coordinator::lease::LeaseStatus;
use crate::coordinator::lock_id::LockId;

impl NodeGroupRouter {
    /// Returns the coordinator that has the history of `name`.
    fn recorder_for(&self, name: &LockName) -> &Coordinator {
        self.reporter_for(name)
    }

    /// Passes a lease event to `observer` and records it in the history.
    pub fn record_event(
        &self,
        id: &LockId,
        event: LeaseEvent<'_>,
        at: Instant,
        observer: &dyn LeaseObserver,
    ) {
        let coordinator = self.recorder_for(&id.name);
        coordinator.record_event(id, event, at, observer);

        if let Some(ended) = event.ended_id(id) {
            coordinator.metrics().lease_ages().on_ended(
                &ended.value,
                ended.granted_at,
                ended.names(),
            );
        }
    }

    /// Reports the result of a renewal or adoption to `observer` and the metrics, if it has extended
    /// the lease.
    pub fn record_renewal(&self, id: &LockId, status: &LeaseStatus, observer: &dyn LeaseObserver) {
        let Some(validity) = status.validity.filter(|_| status.held) else { return };
        // A release can overtake the renewal's response.
        if self.is_released(id) {
            return;
        }

        let valid_until = self.now() + validity.as_duration();
        self.metrics().lease_ages().on_renewed(&id.value, id.granted_at, id.names(), valid_until);
        observer.sees_renewal(id, validity.as_duration());
    }

    /// Returns whether this proxy is releasing the lease for its holder, or has recently done so.
    pub fn is_released(&self, id: &LockId) -> bool {
        self.recorder_for(&id.name).is_released(id)
    }

    /// Records a revocation in the history. `why` states who revoked the lease and why.
    pub fn record_revocation(&self, name: &LockName, lease: &LockValue, left: Duration, why: &str) {
        self.recorder_for(name).record_revocation(name, lease, left, why);
        self.metrics().lease_ages().on_revoked(lease);
    }

    /// Records in the history that a drop-in has released a lease without its lock ID.
    pub fn record_release_by_token(&self, name: &LockName, lease: &LockValue) {
        self.recorder_for(name).record_release_by_token(name, lease);
        self.metrics().lease_ages().on_revoked(lease);
    }
}
