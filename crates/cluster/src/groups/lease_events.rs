//! Passes each lease event to the audit log, the history and the metrics.

use super::NodeGroupRouter;
use crate::coordinator::inspect::history::{LeaseEvent, LeaseObserver, LeaseRecord, LeaseRef};
use crate::coordinator::lock_id::LockId;

impl NodeGroupRouter {
    /// Passes the event of an operation to `observer`, the history and the metrics.
    ///
    /// A grant emits its own event when it is delivered.
    pub fn emit(&self, mut record: LeaseRecord<'_>, observer: &dyn LeaseObserver) {
        let coordinator = self.reporter_for(record.lease.name());

        // A release can overtake a renewal. The renewal then neither extends nor loses the lease.
        let is_loss = matches!(record.event, LeaseEvent::Lost(_));
        let is_overtaken = (is_loss || record.validity.is_some())
            && record.lease.id().is_some_and(|id| coordinator.is_released(id));
        if is_overtaken {
            record.validity = None;
        }

        if !(is_loss && is_overtaken) {
            observer.on_event(&record);
            coordinator.add_to_history(&record);
        }
        self.update_lease_ages(&record);
    }

    /// Returns whether this proxy is releasing the lease for its holder, or has recently done so.
    pub fn is_released(&self, id: &LockId) -> bool {
        self.reporter_for(&id.name).is_released(id)
    }

    fn update_lease_ages(&self, record: &LeaseRecord<'_>) {
        let ages = self.metrics().lease_ages();
        match record.lease {
            LeaseRef::Id(id) => {
                if let Some(ended) = record.ended_id() {
                    ages.on_ended(&ended.value, ended.granted_at, ended.names());
                }
                if let Some(validity) = record.validity {
                    let valid_until = record.at + validity.as_duration();
                    ages.on_renewed(&id.value, id.granted_at, id.names(), valid_until);
                }
            }
            LeaseRef::Key(_, value) => {
                if let LeaseEvent::Revoked(_) | LeaseEvent::ReleasedByToken(_) = record.event {
                    ages.on_revoked(value);
                }
            }
        }
    }
}
