//! The part of a request that an attempt keeps.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::OwnerLabel;
use tokio::time::Instant;

use super::request::{AcquireRequest, CallerInfo, whole_millis};

/// The fields of a request that an attempt copies, because its grant outlives the request.
pub(super) struct Requester {
    pub(super) owner: Option<OwnerLabel>,
    pub(super) caller_info: Arc<CallerInfo>,
    pub(super) min_validity_ms: u64,
    pub(super) received: Instant,
    /// The time that the client had already waited before it resent this request.
    pub(super) waited: Duration,
    /// Whether the lock is one key of a multi-key request.
    pub(super) is_part: bool,
    passes_writers: bool,
}

impl Requester {
    pub(super) fn of(spec: &AcquireRequest) -> Self {
        Self {
            owner: spec.owner.clone(),
            caller_info: spec.caller.clone(),
            min_validity_ms: spec.min_validity_ms,
            received: spec.received,
            waited: spec.options.waited,
            is_part: spec.is_part,
            passes_writers: spec.passes_writers(),
        }
    }

    /// Returns how long this request for a shared lock has waited at `now`, in milliseconds.
    ///
    /// The nodes refuse the request if a writer has waited longer. Returns `u32::MAX` if the
    /// request is allowed to skip waiting writers.
    pub(super) fn waited_ms(&self, now: Instant) -> u64 {
        if self.passes_writers {
            u32::MAX.into()
        } else {
            whole_millis(now - self.received + self.waited)
        }
    }
}
