//! Per-connection memory budget for incomplete requests and unread responses. Without it, a single
//! client could exhaust the proxy's memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;
use tonic::Status;

use redlockd_api::api::error::ApiError;

/// Memory use of one client connection, in bytes, at which its new requests are rejected.
const SOFT_LIMIT: usize = 8 * 1024 * 1024;

/// Memory use of one client connection, in bytes, above which the connection is closed.
///
/// Rejecting requests is not enough, because the error responses also use memory if the client
/// never reads them.
const HARD_LIMIT: usize = 2 * SOFT_LIMIT;

/// Estimated memory use of one pending gRPC call, in bytes, excluding its payload.
pub(crate) const CALL_OVERHEAD: usize = 8_192;

/// Estimated memory use of an unread response, in bytes, excluding its payload.
pub(crate) const RESPONSE_OVERHEAD: usize = 1_024;

/// The memory that one connection's incomplete requests and unread responses occupy.
#[derive(Debug, Default)]
pub struct MemoryBudget {
    reserved: AtomicUsize,
    overrun: Notify,
}

impl MemoryBudget {
    /// Reserves `bytes` until the returned value is dropped. Always succeeds, even over the limit.
    pub fn reserve(self: &Arc<Self>, bytes: usize) -> MemoryReservation {
        let mut reservation = MemoryReservation { budget: self.clone(), bytes: 0 };
        reservation.grow(bytes);
        reservation
    }

    /// Returns a `RESOURCE_EXHAUSTED` status if the connection has used up its budget.
    pub fn check(&self) -> Result<(), Status> {
        let reserved = self.reserved.load(Ordering::Relaxed);
        if reserved < SOFT_LIMIT {
            return Ok(());
        }

        let message = format!(
            "incomplete requests and unread responses use {reserved} bytes on this connection, and \
             the limit is {SOFT_LIMIT}; nothing was done"
        );
        Err(ApiError::exhausted(message).into())
    }

    /// Waits until the connection uses so much memory that it must be closed.
    pub async fn overrun(&self) {
        self.overrun.notified().await;
    }
}

/// A part of a connection's memory budget, which is freed on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl MemoryReservation {
    /// Adds `bytes` to the reservation.
    pub(crate) fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        let reserved = self.budget.reserved.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if reserved > HARD_LIMIT {
            self.budget.overrun.notify_one();
        }
    }

    /// Returns a `RESOURCE_EXHAUSTED` status if the connection has used up its budget.
    pub fn check(&self) -> Result<(), Status> {
        self.budget.check()
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.budget.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_are_limited_and_freed_on_drop() {
        let budget = Arc::new(MemoryBudget::default());
        let mut reservations: Vec<MemoryReservation> =
            (0..7).map(|_| budget.reserve(SOFT_LIMIT / 8)).collect();
        assert!(budget.check().is_ok());
        reservations.iter_mut().for_each(|reservation| reservation.grow(SOFT_LIMIT / 8));
        assert_eq!(budget.check().unwrap_err().code(), tonic::Code::ResourceExhausted);
        drop(reservations);
        assert!(budget.check().is_ok() && budget.reserved.load(Ordering::Relaxed) == 0);
    }
}
