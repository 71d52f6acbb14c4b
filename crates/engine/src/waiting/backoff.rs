//! Exponential backoff with jitter for retries.

use std::time::Duration;

/// An exponential retry delay with jitter, which doubles from `base` up to `cap`.
///
/// Each delay is random between 50 % and 100 % of that value, so callers that failed at the same
/// time retry at different times, and never immediately.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    base: Duration,
    cap: Duration,
}

impl Backoff {
    /// Creates a backoff whose first delay is at most `base` and whose longest is at most `cap`.
    pub const fn new(base: Duration, cap: Duration) -> Self {
        Self { base, cap }
    }

    /// Returns the delay after `failures` consecutive failures, counted from 1. `random` provides
    /// the jitter.
    pub fn delay(&self, failures: u32, random: u64) -> Duration {
        let doubled = self.base.saturating_mul(1 << failures.saturating_sub(1).min(16));
        let ceiling = doubled.min(self.cap).max(Duration::from_nanos(2));

        let half = ceiling / 2;
        let span = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX - 1);
        half + Duration::from_nanos(random % (span + 1))
    }
}

/// The backoff between acquire attempts when the proxy cannot know when a retry will succeed.
///
/// It applies when no release notification is expected, or after a failure of unknown duration.
pub const RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// The average number of fallback polls per second that the waiters of a coordinator share.
const POLLS_PER_SECOND: u32 = 400;

/// The longest time for which a lost release notification can delay a waiter.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the backoff for polling a lock while subscribed to its release notifications. The polling
/// only guards against lost notifications, so it slows down with the number of `pollers`.
pub fn fallback_poll(pollers: usize) -> Backoff {
    let average = Duration::from_secs(pollers as u64) / POLLS_PER_SECOND;
    // The jitter shortens a delay by a quarter on average.
    let interval = (average * 4 / 3).min(MAX_POLL_INTERVAL);
    Backoff::new(interval.max(Duration::from_millis(500)), interval.max(Duration::from_secs(2)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn many_pollers_share_a_budget_and_still_poll_every_minute() {
        let shortest_ms = |pollers, failures| fallback_poll(pollers).delay(failures, 0).as_millis();

        let pollers = [1, 150, 600, 12_000, 1_000_000];
        assert_eq!(pollers.map(|count| shortest_ms(count, 1)), [250, 250, 1_000, 20_000, 30_000]);
        assert_eq!(
            pollers.map(|count| shortest_ms(count, 9)),
            [1_000, 1_000, 1_000, 20_000, 30_000]
        );
    }

    proptest! {
        #[test]
        fn delays_stay_between_half_and_the_whole(failures in 0_u32..100, random: u64) {
            let (base, cap) = (Duration::from_millis(10), Duration::from_millis(250));
            let delay = Backoff::new(base, cap).delay(failures, random);
            let ceiling = (base * 2_u32.pow(failures.saturating_sub(1).min(10))).min(cap);
            prop_assert!(delay >= ceiling / 2 && delay <= ceiling, "{delay:?} for {ceiling:?}");
        }
    }
}
