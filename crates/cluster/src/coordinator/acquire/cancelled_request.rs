//! Cleans up after an acquire request that the client has cancelled
//! (`docs/design/protocol/wait-queues.md`, "Queueing at the proxy").
//!
//! A load balancer can keep an earlier attempt of the request running, or can drop the response
//! that grants the lock.

use std::time::Duration;

use redlockd_engine::operations::semaphore::SlotAvailability;

use super::multi_key::request_of_keys;
use super::request::{AcquireError, AcquireRequest};
use super::semaphore::query_slots;
use crate::coordinator::Coordinator;

/// Removes a cancelled request from this proxy's wait queues.
///
/// Returns whether one of its earlier attempts might hold the lock. If so, the request continues as
/// an ordinary retry, which takes over that lease.
pub(super) async fn run(coordinator: &Coordinator, spec: &AcquireRequest) -> bool {
    let keys = spec.keys.as_deref().unwrap_or_default();
    let request =
        if keys.is_empty() { spec.request_id.clone() } else { request_of_keys(spec, keys) };
    let Some(request) = request else { return false };

    if keys.is_empty() {
        coordinator.wait_queues.abandon(&spec.name, &request);
    }
    for key in keys {
        coordinator.wait_queues.abandon(&key.name, &request);
    }

    let key = AcquireRequest { request_id: Some(request), ..spec.clone() };
    matches!(
        query_slots(coordinator, &key).await,
        SlotAvailability::Ours(_) | SlotAvailability::NoQuorum(_)
    )
}

/// Returns the failure to report when no earlier attempt of the cancelled request holds the lock.
pub(super) fn not_granted() -> AcquireError {
    AcquireError::contended_without_holder(Duration::ZERO)
}
