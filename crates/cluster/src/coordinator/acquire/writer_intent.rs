//! Prevents writer starvation on shared locks
//! (`docs/design/protocol/lock-types.md`, "Preventing writer starvation").
//!
//! A waiting writer stores a marker on the nodes that blocks readers who have waited for less time.
//! Without it, overlapping readers could hold the lock forever.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::HoldMode;
use redlockd_engine::waiting::split_wait::CONTINUATION_TIMEOUT;
use redlockd_redis::node::calls::writer_intent;
use redlockd_redis::node::link::operation_queue::DiscardReplyHandler;
use tokio::time::Instant;

use super::request::{AcquireError, AcquireRequest, request_hash, whole_millis};
use crate::coordinator::Coordinator;

/// The TTL of the marker with which a waiting writer blocks new readers. It limits how long an
/// abandoned marker stays on the nodes.
const MARKER_TTL: Duration = Duration::from_secs(1);

/// The interval at which a waiting writer refreshes the Redis key that blocks new readers.
///
/// It is short enough to tolerate a delayed message.
const REFRESH_INTERVAL: Duration = Duration::from_millis(300);

/// A marker that a waiting writer stores on the nodes to block new readers. Dropping this value
/// removes the marker.
pub(super) struct WaitingWriterMarker<'a> {
    coordinator: &'a Arc<Coordinator>,
    spec: &'a AcquireRequest,
    /// The marker's ID and next refresh time, or `None` while readers are not blocked.
    marker: Option<(Arc<str>, Instant)>,
}

impl<'a> WaitingWriterMarker<'a> {
    /// Creates the state for one waiter. New readers are not blocked yet.
    pub(super) fn new(coordinator: &'a Arc<Coordinator>, spec: &'a AcquireRequest) -> Self {
        Self { coordinator, spec, marker: None }
    }

    /// Starts or stops blocking new readers after a failed acquire attempt.
    ///
    /// Blocking starts when shared holders cause an exclusive request to fail. It stops once the
    /// lock has no shared holders.
    pub(super) fn on_refusal(&mut self, failure: &AcquireError) {
        let AcquireError::Contended { shared_holders, .. } = failure else { return };
        let is_exclusive = self.spec.mode == HoldMode::Exclusive && self.spec.slots == 1;

        match &self.marker {
            None if *shared_holders > 0 && is_exclusive => {
                self.marker = Some((self.waiter_id(), self.coordinator.now()));
                self.refresh();
            }
            Some(_) if *shared_holders == 0 => self.clear(),
            _ => {}
        }
    }

    /// Returns the marker's ID. The attempts of a request share it, so that each takes over the
    /// marker of the previous one.
    fn waiter_id(&self) -> Arc<str> {
        let id = match request_hash(self.spec) {
            Some(hash) => hash as u64,
            None => self.coordinator.env.random(),
        };
        format!("{id:016x}").into()
    }

    /// Returns the time at which to refresh the marker that blocks new readers, or `None` if no
    /// marker is stored.
    pub(super) fn due(&self) -> Option<Instant> {
        self.marker.as_ref().map(|(_, due)| *due)
    }

    /// Rewrites the marker that blocks new readers, if its refresh time has come.
    pub(super) fn refresh(&mut self) {
        let now = self.coordinator.now();
        if let Some((waiter_id, due)) = self.marker.take_if(|(_, due)| *due <= now) {
            self.post(&waiter_id, MARKER_TTL);
            self.marker = Some((waiter_id, due.max(now) + REFRESH_INTERVAL));
        }
    }

    /// Leaves the marker on the nodes for the next request of the same wait.
    pub(super) fn leave_for_next_request(&mut self) {
        if let Some((waiter_id, _)) = self.marker.take() {
            self.post(&waiter_id, CONTINUATION_TIMEOUT);
        }
    }

    fn clear(&mut self) {
        if let Some((waiter_id, _)) = self.marker.take() {
            let clear = writer_intent::clear(self.coordinator.key(&self.spec.name), waiter_id);
            let now = self.coordinator.now();
            self.coordinator.broadcast(&Arc::new(DiscardReplyHandler), now, clear.into());
        }
    }

    fn post(&self, waiter_id: &Arc<str>, ttl: Duration) {
        let now = self.coordinator.now();
        let key = self.coordinator.key(&self.spec.name);
        let waited_ms = whole_millis(self.spec.total_wait(now));
        let set = writer_intent::set(key, waiter_id.clone(), waited_ms, whole_millis(ttl));
        self.coordinator.broadcast(&Arc::new(DiscardReplyHandler), now, set.into());
    }

    /// Waits for `work`, and refreshes the marker whenever that is due.
    pub(super) async fn refresh_during<T>(
        &mut self,
        mut work: impl Future<Output = T> + Unpin,
    ) -> T {
        loop {
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = self.coordinator.deadline(self.due()) => self.refresh(),
            }
        }
    }
}

impl Drop for WaitingWriterMarker<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}
