//! Probes whether a server accepts writes. A server that is out of memory, read-only, unable to
//! persist or missing a permission still responds, but rejects every lock.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::lease::LockValue;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use tokio::time::Instant;

use super::operation_queue::ReplyHandler;
use crate::node::reserved_keys::PROBE_KEY;
use crate::node::{NodeTimestamp, Operation, ReplyMetadata};

/// The interval between test writes on a healthy server.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(10);

/// The interval between test writes while a server is known or suspected to reject writes.
///
/// A server is suspected after any error reply, although the error might have another cause, such
/// as a forbidden key.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The schedule and the latest result of the test writes to one server.
#[derive(Debug, Default)]
pub(crate) struct WriteProbe(Mutex<WriteProbeState>);

#[derive(Debug, Default)]
struct WriteProbeState {
    /// The operation that tests every command that an acquire, a renewal and a release need. If
    /// `None`, only `SET` is tested.
    acquire_test: Option<Operation>,
    refused: Option<Arc<str>>,
    /// Whether any test write has succeeded.
    has_succeeded: bool,
    /// Whether the server refused writes at the last call of [`WriteProbe::take_change`].
    was_refusing: bool,
    suspected: bool,
    last_probe: Option<Instant>,
}

impl WriteProbe {
    fn state(&self) -> MutexGuard<'_, WriteProbeState> {
        self.0.lock()
    }

    /// Makes the write check use the same Redis commands and key prefix as a lock acquire.
    pub(super) fn test_acquires(&self, key_prefix: &str, has_quorum_counter: bool) {
        self.state().acquire_test =
            Some(Operation::probe_writes(key_prefix, PROBE_KEY, has_quorum_counter));
    }

    /// Returns whether [`Self::test_acquires`] has been called.
    pub(super) fn tests_acquires(&self) -> bool {
        self.state().acquire_test.is_some()
    }

    /// Returns the server's error if it rejected the last test write.
    pub(crate) fn refused(&self) -> Option<Arc<str>> {
        self.state().refused.clone()
    }

    /// Returns whether any test write has succeeded.
    pub(super) fn has_succeeded(&self) -> bool {
        self.state().has_succeeded
    }

    /// Returns whether the server rejected the last test write because it is out of memory.
    pub(super) fn is_full(&self) -> bool {
        self.state().refused.as_deref().is_some_and(is_out_of_memory)
    }

    /// Returns whether the server has begun or ceased to reject writes since the last call.
    pub(super) fn take_change(&self) -> bool {
        let mut state = self.state();
        let is_refusing = state.refused.is_some();
        std::mem::replace(&mut state.was_refusing, is_refusing) != is_refusing
    }

    /// Schedules an early test write, after an operation failed with a server error.
    pub(crate) fn suspect(&self) {
        self.state().suspected = true;
    }

    /// Returns an operation that tests whether the server accepts writes, if such a test is due.
    ///
    /// The write leaves no key behind. If `periodic` is set, healthy servers are tested too.
    pub(crate) fn due_operation(
        &self,
        now: Instant,
        periodic: bool,
        secret: impl FnOnce() -> u128,
    ) -> Option<Operation> {
        let mut state = self.state();
        let is_failing = state.suspected || state.refused.is_some();
        if !periodic && !is_failing {
            return None;
        }

        let pause = if is_failing { RETRY_INTERVAL } else { HEALTHY_INTERVAL };
        if state.last_probe.is_some_and(|last| now < last + pause) {
            return None;
        }

        state.last_probe = Some(now);
        state.suspected = false;
        if let Some(test) = &state.acquire_test {
            return Some(test.clone());
        }

        // The expiry is in the past, so the key is deleted immediately.
        Some(Operation::Repair {
            key: PROBE_KEY.into(),
            value: LockValue::new(secret(), None, None),
            ends_at: NodeTimestamp { micros: 1_000 },
        })
    }
}

/// Returns whether a server's error means that it has reached `maxmemory`.
pub fn is_out_of_memory(error: &str) -> bool {
    error.contains("OOM ")
}

impl ReplyHandler for WriteProbe {
    fn on_reply(&self, _: NodeIndex, reply: Reply, _: Option<ReplyMetadata>) {
        match reply {
            Reply::Yes | Reply::Absent => {
                let mut state = self.state();
                state.refused = None;
                state.has_succeeded = true;
            }
            Reply::Unknown(NodeError { kind: NodeErrorKind::ServerError(why), .. }) => {
                self.state().refused = Some(why)
            }
            // A timeout or a lost connection does not show whether the server accepts writes.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_server_is_probed_often_until_a_write_succeeds() {
        let (writes, begin) = (WriteProbe::default(), Instant::now());
        let due =
            |ms| writes.due_operation(begin + Duration::from_millis(ms), true, || 7).is_some();
        assert!(
            due(0) && !due(9_999) && due(10_000),
            "a healthy server is probed at once and every 10 s"
        );
        writes.suspect();
        assert!(
            due(10_300) && !due(10_400) && writes.refused().is_none(),
            "one error may be specific to its key"
        );
        let full =
            NodeError { kind: NodeErrorKind::ServerError("OOM".into()), may_have_landed: true };
        writes.on_reply(0, Reply::Unknown(full), None);
        assert_eq!(writes.refused().as_deref(), Some("OOM"));
        assert!(due(10_500) && !due(10_600) && due(10_700));
        let silence =
            NodeError { kind: NodeErrorKind::Timeout(RETRY_INTERVAL), may_have_landed: true };
        writes.on_reply(0, Reply::Unknown(silence), None);
        assert!(writes.refused().is_some());
        writes.on_reply(0, Reply::Yes, None);
        assert!(writes.refused().is_none() && !due(12_000));
    }
}
