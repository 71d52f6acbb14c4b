//! Rate-limits logging, so that each distinct message is logged at most once per minute.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of distinct log messages tracked per minute.
///
/// While this many are tracked, all throttled messages are suppressed.
const MAX_KEYS: usize = 1_024;

/// A rate limiter that allows each distinct log message once per minute. A key of type `K`
/// identifies a message.
pub struct LogThrottle<K>(Mutex<HashMap<K, Instant>>);

impl<K> Default for LogThrottle<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> LogThrottle<K> {
    /// Returns whether a message for this key should be logged now, and if so records the time.
    pub fn is_due(&self, key: K, now: Instant) -> bool {
        let mut last_logged = self.0.lock();
        if last_logged.len() >= MAX_KEYS {
            last_logged.retain(|_, at| now - *at < LOG_INTERVAL);
        }
        let is_due = last_logged.len() < MAX_KEYS
            && last_logged.get(&key).is_none_or(|at| now - *at >= LOG_INTERVAL);
        if is_due {
            last_logged.insert(key, now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_key_logs_once_a_minute_up_to_the_key_limit() {
        let (throttle, now) = (LogThrottle::default(), Instant::now());
        assert_eq!([1, 1, 2].map(|key| throttle.is_due(key, now)), [true, false, true]);
        assert!(throttle.is_due(1, now + LOG_INTERVAL));
        assert_eq!(
            (0..2 * MAX_KEYS).filter(|key| throttle.is_due(*key, now + LOG_INTERVAL)).count(),
            MAX_KEYS - 1,
            "one key is already tracked"
        );
        assert!(throttle.is_due(0, now + 3 * LOG_INTERVAL));
    }
}
