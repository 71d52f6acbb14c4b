//! Decides when to send the next batch to a nearby node, and how large it may be.
//!
//! The clients that the last batch served are about to send their next requests. Sending
//! immediately would wake the node several times for work that fits in one call. A batch therefore
//! waits for three quarters of the previous size. Half works nearly as well, but waiting for the
//! full size makes every batch linger until its deadline. Only one batch is in flight, because an
//! extra call costs a server more than 30 extra operations.
//!
//! Clients that run in lockstep leave the nodes idle while the proxy works, and the reverse. If
//! that wastes much time, one batch is split in half, and the halves then alternate.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::node::lua_scripts::MAX_BATCH;
use crate::node::operation_queue::MIN_EFFICIENT_BATCH;

/// The maximum time to wait for a larger batch. Timer granularity adds up to 1 ms.
const LINGER: Duration = Duration::from_millis(1);

/// The idle time between two calls to a node that makes it worthwhile to split a batch in half.
///
/// Splitting lets the proxy and the node work concurrently. A shorter gap does not pay for the
/// extra calls, and a longer one means that the clients were doing other work.
const SPLIT_IDLE_RANGE: Range<Duration> = Duration::from_micros(750)..Duration::from_millis(10);

/// The size limits and the send deadline for a node's next batch.
pub(super) struct BatchPacer {
    /// The number of queued operations at which a batch is sent immediately.
    pub target_size: usize,
    /// The maximum number of operations in the next batch.
    pub max_size: usize,
    answered: Instant,
    /// One bit for each of the last eight calls, set if the node had a long idle gap before that
    /// call.
    ///
    /// Long means long enough to justify splitting a batch. A single gap is ignored, because the
    /// proxy may have been descheduled.
    idle_history: u8,
}

impl BatchPacer {
    /// Creates the size limits and the send deadline for the first batch of a connection.
    pub(super) fn new(now: Instant) -> Self {
        Self { target_size: 0, max_size: MAX_BATCH, answered: now, idle_history: 0 }
    }

    /// Returns the size limits and the send deadline for the next batch.
    ///
    /// They depend on the size and the timing of the last batch.
    pub(super) fn after(&self, operations: usize, sent: Instant, answered: Instant) -> Self {
        let (idle, half) = (sent - self.answered, operations.div_ceil(2));
        // With a high round-trip time, the second half would only wait for the first.
        let was_idle = half >= MIN_EFFICIENT_BATCH && SPLIT_IDLE_RANGE.contains(&idle) && idle >= 2 * (answered - sent);
        let max_size = if was_idle && self.idle_history != 0 && self.max_size == MAX_BATCH { half } else { MAX_BATCH };
        Self {
            target_size: operations.min(max_size) * 3 / 4,
            max_size,
            answered,
            idle_history: self.idle_history << 1 | u8::from(was_idle),
        }
    }

    /// Returns the time at which the batch is sent regardless of its size.
    pub(super) fn deadline(&self) -> Instant {
        self.answered + LINGER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the target and maximum size after equal batches with these idle gaps. Times are in
    /// microseconds.
    fn pace(operations: usize, idle: &[u64], took: u64) -> (usize, usize) {
        let pace = idle.iter().fold(BatchPacer::new(Instant::now()), |pace, idle| {
            let sent = pace.answered + Duration::from_micros(*idle);
            pace.after(operations, sent, sent + Duration::from_micros(took))
        });
        (pace.target_size, pace.max_size)
    }

    #[test]
    fn splits_only_large_batches_that_repeatedly_idle_a_nearby_node() {
        assert_eq!(pace(64, &[1_000, 1_000], 300), (24, 32));
        assert_eq!(pace(64, &[1_000, 1_000, 1_000], 300), (48, MAX_BATCH), "a batch is split only once");
        assert_eq!(pace(64, &[400, 400, 1_000], 100), (48, MAX_BATCH), "a single idle gap");
        assert_eq!(pace(64, &[1_000, 1_000], 2_000), (48, MAX_BATCH), "high round-trip time");
        assert_eq!(pace(64, &[50_000, 50_000], 300), (48, MAX_BATCH), "bursts");
        assert_eq!(pace(32, &[1_000, 1_000], 300), (24, MAX_BATCH), "small batches");
    }
}
