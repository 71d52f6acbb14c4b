//! Selects the proxy, the delay and the timeout for each attempt to open a session.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::address::Proxy;

/// Initial and maximum backoff after all proxies have failed. The delay doubles with each round.
const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Bounds of the time between two sessions at one address, while the current session stays open.
///
/// This limits the connections while no proxy has a quorum. The lower bound applies when a held
/// lease is about to expire.
const SESSION_INTERVAL: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));

/// Minimum timeout for opening a session. The timeout shrinks towards this value when a held lease
/// is about to expire.
const MIN_OPEN_TIMEOUT: Duration = Duration::from_millis(50);

/// How long an answered health check counts for the next attempts at its address.
const CHECK_LIFETIME: Duration = Duration::from_millis(1_500);

/// A health check that a new connection has answered.
#[derive(Debug)]
pub(super) struct AnsweredCheck {
    /// Index of the proxy.
    proxy: usize,
    /// The end of the attempt that sent the check.
    at: Instant,
    duration: Duration,
}

/// Round-robin selection of the next proxy to connect to.
#[derive(Debug)]
pub(super) struct ProxyRotation {
    pub(super) all: Vec<Proxy>,
    /// Index of the most recently tried proxy.
    pub(super) last_tried: usize,
    /// Index of the proxy that serves the current session, or served the last one.
    pub(super) current: usize,
    /// Number of connection attempts since the client last had a working session.
    pub(super) attempts: u32,
    pub(super) open_timeout: Duration,
    /// The time of the last failover to each proxy, by index.
    pub(super) opened_at: BTreeMap<usize, Instant>,
    pub(super) last_check: Option<AnsweredCheck>,
}

impl ProxyRotation {
    /// Selects the next proxy to try, and returns the backoff before trying it.
    ///
    /// The current proxy comes after all others, because only the connection to it may be at fault.
    /// While it `is_draining`, it is selected only if there is no other address.
    #[expect(
        clippy::disallowed_methods,
        reason = "only the state machine has to be deterministic, not the background task"
    )]
    pub(super) fn select_next(
        &mut self,
        shortest_left: Option<Duration>,
        is_draining: bool,
    ) -> Duration {
        let has_untried_others = (self.attempts as usize) < self.all.len() - 1;
        self.last_tried = (self.last_tried + 1) % self.all.len();
        if self.last_tried == self.current && (has_untried_others || is_draining) {
            self.last_tried = (self.last_tried + 1) % self.all.len();
        }

        let rounds = self.attempts / u32::try_from(self.all.len()).unwrap_or(u32::MAX);
        self.attempts = self.attempts.saturating_add(1);
        let backoff = if rounds == 0 {
            Duration::ZERO
        } else {
            let (initial, max) = RECONNECT_BACKOFF;
            let doubled = initial * 2_u32.pow(rounds.min(8) - 1);
            doubled.min(max).mul_f64(rand::random_range(0.5..=1.0))
        };

        let max_backoff = shortest_left.unwrap_or(Duration::MAX) / 4;
        backoff.min(max_backoff)
    }

    /// Returns the rest of the `SESSION_INTERVAL` of the proxy that was selected last.
    pub(super) fn interval_left(&self, now: Instant, shortest_left: Option<Duration>) -> Duration {
        let Some(&opened_at) = self.opened_at.get(&self.last_tried) else { return Duration::ZERO };
        let left = shortest_left.unwrap_or(Duration::MAX) / 4;
        let interval = left.clamp(SESSION_INTERVAL.0, SESSION_INTERVAL.1);
        (opened_at + interval).saturating_duration_since(now)
    }

    /// Records that the proxy that was selected last has answered a health check in `duration`.
    pub(super) fn on_check_answered(&mut self, now: Instant, duration: Duration) {
        self.last_check = Some(AnsweredCheck { proxy: self.last_tried, at: now, duration });
    }

    /// Returns whether a recent health check shows that the proxy that was selected last responds
    /// well within `time_limit`.
    ///
    /// If every attempt sent two requests, a round robin over two proxies would send each opening
    /// message to the same one.
    pub(super) fn is_checked(&self, now: Instant, time_limit: Duration) -> bool {
        self.last_check.as_ref().is_some_and(|check| {
            let is_recent = now < check.at + CHECK_LIFETIME;
            check.proxy == self.last_tried && is_recent && check.duration < time_limit / 2
        })
    }

    /// Returns how long to wait for one proxy to respond. The timeout shrinks when a held lease is
    /// about to expire, which leaves time to try other proxies.
    ///
    /// The first attempt gets more, so that for `redlockd run` with the default TTL it outlasts a
    /// load balancer's connect timeout of 500 ms. Otherwise nginx never learns of a dead proxy.
    pub(super) fn effective_timeout(&self, shortest_left: Option<Duration>) -> Duration {
        let divisor = if self.attempts <= 1 { 2 } else { 4 };
        let left = shortest_left.unwrap_or(Duration::MAX) / divisor;
        self.open_timeout.min(left.max(MIN_OPEN_TIMEOUT))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn rotation(address_count: usize) -> ProxyRotation {
        let proxy = Proxy::parse("balancer.invalid:50051", &Arc::default()).unwrap();
        ProxyRotation {
            all: vec![proxy; address_count],
            last_tried: 0,
            current: 0,
            attempts: 0,
            open_timeout: Duration::from_secs(2),
            opened_at: BTreeMap::new(),
            last_check: None,
        }
    }

    #[test]
    fn a_health_check_counts_only_if_it_is_recent_fast_enough_and_of_the_same_address() {
        let (now, ms) = (crate::clock::now(), Duration::from_millis);
        let mut rotation = rotation(2);
        assert!(!rotation.is_checked(now, ms(400)));

        rotation.on_check_answered(now, ms(100));
        assert!(rotation.is_checked(now + SESSION_INTERVAL.1, ms(400)));
        assert!(!rotation.is_checked(now + CHECK_LIFETIME, ms(400)));
        assert!(!rotation.is_checked(now, ms(200)), "the response might miss the limit");

        rotation.select_next(None, false);
        assert!(!rotation.is_checked(now, ms(400)));
    }

    #[test]
    fn only_the_first_attempt_outlasts_the_connect_timeout_of_a_load_balancer() {
        let connect_timeout = Duration::from_millis(500);
        // The time that `redlockd run` has for a failover with the default TTL.
        let left = Some(Duration::from_millis(1_600));
        let mut rotation = rotation(1);

        rotation.select_next(left, false);
        assert!(rotation.effective_timeout(left) > connect_timeout);

        // Behind a TCP address, only a new connection can reach another proxy, so many must fit.
        rotation.select_next(left, false);
        assert!(rotation.effective_timeout(left) < connect_timeout);
    }
}
