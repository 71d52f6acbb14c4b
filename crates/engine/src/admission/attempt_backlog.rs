//! Overload control for acquire attempts. Limits the number of attempts in flight, and rejects
//! callers that would wait too long for capacity.
//!
//! See `docs/design/protocol/leases.md`, "Overload".

use std::time::Duration;

use crate::lease::Ttl;
use crate::lease::validity::vote_timeout;

/// The concurrency limit for acquire attempts.
///
/// An attempt normally counts as 1. One with a short TTL has a higher [`weight`].
///
/// This is enough for two full batches of requests per node. More attempts would only queue while
/// their vote timeouts run.
pub const CAPACITY: u32 = 1_024;

/// The shortest vote timeout, in milliseconds, that allows full concurrency.
///
/// An acquire attempt with a shorter timeout has a [`weight`] above 1.
///
/// In this time, even a slow machine completes twice [`CAPACITY`] attempts.
const FULL_CAPACITY_TIMEOUT_MS: u32 = 256;

/// The number of acquire attempts that may always run concurrently, however short their TTLs are.
///
/// Fewer would make the batches of Redis requests too small to be efficient.
const MIN_CONCURRENT_ATTEMPTS: u32 = 64;

/// Returns how much of the concurrency limit ([`CAPACITY`]) an acquire attempt with this TTL uses.
///
/// A short TTL has a short vote timeout and a higher weight, so that fewer attempts can queue ahead
/// of it.
pub fn weight(ttl: Ttl) -> u32 {
    let ms = u32::try_from(vote_timeout(ttl).as_millis()).unwrap_or(u32::MAX);
    FULL_CAPACITY_TIMEOUT_MS.div_ceil(ms.max(1)).min(CAPACITY / MIN_CONCURRENT_ATTEMPTS)
}

/// Tracks the acquire attempts that are queued because too many are in flight, and estimates how
/// long a new attempt would wait.
#[derive(Debug, Default)]
pub struct AttemptBacklog {
    waiting: u32,
    /// The estimated delay that one queued attempt of weight 1 adds for those behind it.
    ///
    /// This is the most recently measured queueing time, divided by the total weight that was
    /// queued ahead.
    wait_per_unit: Duration,
}

impl AttemptBacklog {
    /// Queues an acquire attempt that must wait because too many are in flight.
    ///
    /// Returns the total weight of the attempts queued ahead of it. `left` is the time until the
    /// attempt's deadline.
    ///
    /// Returns `Err` with the expected wait if that wait exceeds half of `left`, because the
    /// attempt needs the other half to run.
    pub fn join(&mut self, weight: u32, left: Option<Duration>) -> Result<u32, Duration> {
        let before = self.waiting;
        let expected = self.wait_per_unit.saturating_mul(before);
        if left.is_some_and(|left| expected > left / 2) {
            return Err(expected);
        }

        self.waiting += weight;
        Ok(before)
    }

    /// Updates the estimated queueing time when a queued acquire attempt starts to run.
    ///
    /// The attempt was queued for `waited`, behind attempts with a total weight of `before`.
    pub fn served(&mut self, before: u32, waited: Duration) {
        // Capacity is freed one batch at a time, so a short backlog waits as long as a full batch
        // does.
        self.wait_per_unit = waited / before.max(CAPACITY);
    }

    /// Removes an acquire attempt from the queue, either because the attempt can now run or because
    /// its caller gave up.
    pub fn leave(&mut self, weight: u32) {
        self.waiting -= weight;
        if self.waiting == 0 {
            self.wait_per_unit = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shorter_the_leases_the_fewer_attempts_at_a_time() {
        let at_a_time = |ms| CAPACITY / weight(Ttl::from_millis(ms, Ttl::LONGEST).unwrap());
        assert_eq!(
            [10, 100, 500, 1_000, 3_000, 300_000].map(at_a_time),
            [64, 64, 170, 341, 1_024, 1_024]
        );
    }

    #[test]
    fn only_a_backlog_that_is_known_to_be_too_slow_refuses() {
        let (mut backlog, ms) = (AttemptBacklog::default(), Duration::from_millis);
        assert_eq!(backlog.join(3_999, Some(ms(1))), Ok(0));
        assert_eq!(backlog.join(1, Some(ms(1))), Ok(3_999), "there is no estimate yet");
        backlog.served(2_000, ms(100));
        assert_eq!(backlog.join(1, Some(ms(399))), Err(ms(200)));
        assert_eq!(backlog.join(1, Some(ms(400))), Ok(4_000));
        assert_eq!(backlog.join(1, None), Ok(4_001));
        backlog.leave(4_002);
        assert_eq!(
            [4_000, 1].map(|weight| backlog.join(weight, Some(ms(1)))),
            [Ok(0), Ok(4_000)],
            "an empty backlog resets the estimate"
        );
    }
}
