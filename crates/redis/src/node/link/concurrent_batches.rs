//! Decides whether a batch may be sent while earlier batches to the same server are in flight.
//!
//! A nearby server receives one batch at a time, because an extra call costs the server more than
//! waiting costs the clients. For a distant (high-latency) server, waiting would add up to one
//! round trip to every step of an acquire.
//!
//! A call can resend some of its operations in a later round trip, after those of a later call.
//! Batches therefore overlap only if they have no key in common, which preserves the order of the
//! operations on each key.

use std::time::Duration;

use rustc_hash::FxHashSet;
use tokio::time::Instant;

use crate::node::Operation;
use crate::node::operation::OrderingConstraint;
use crate::node::wire::script_args::MAX_BATCH;

/// The minimum round-trip time to a server at which batches are sent to it concurrently.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(2);

/// The minimum duration and minimum number of calls of one latency measurement window.
///
/// The lowest round-trip time in the window is used, because a busy machine delays many calls, but
/// rarely all of them.
const WINDOW: (Duration, u32) = (Duration::from_secs(1), 16);

/// The maximum number of calls in flight to one server.
const MAX_CALLS: usize = 16;

/// The maximum number of concurrent calls to a server that can start back to back.
///
/// Further calls are spread over one round trip, so that a burst does not reach `MAX_CALLS` at
/// once.
const MAX_IMMEDIATE_CALLS: u32 = 8;

/// An estimate of the network's round-trip time to a server, excluding delays from load.
pub(super) struct NetworkLatency {
    /// The lowest round-trip time of the previous window, or zero during the first one.
    previous: Duration,
    /// The lowest round-trip time of the current window.
    current: Duration,
    window_start: Instant,
    calls: u32,
}

impl NetworkLatency {
    pub(super) fn new(now: Instant) -> Self {
        Self { previous: Duration::ZERO, current: Duration::MAX, window_start: now, calls: 0 }
    }

    /// Records a call that the server has answered.
    pub(super) fn record(&mut self, sent: Instant, answered: Instant) {
        self.current = self.current.min(answered - sent);
        self.calls += 1;
        if self.calls >= WINDOW.1 && answered - self.window_start >= WINDOW.0 {
            *self = Self { previous: self.current, ..Self::new(answered) };
        }
    }

    fn round_trip(&self) -> Duration {
        self.previous.min(self.current)
    }

    /// Returns whether the latency is high enough to send batches concurrently.
    pub(super) fn is_distant(&self) -> bool {
        self.round_trip() >= DISTANT_ROUND_TRIP
    }

    /// Returns the minimum delay between the start of the latest call and the next one.
    ///
    /// Returns `None` if a call must finish first. `calls` and `operations` count those that are in
    /// flight.
    ///
    /// The limit on operations keeps a call from timing out behind the work of earlier calls.
    pub(super) fn pause(&self, calls: usize, operations: usize) -> Option<Duration> {
        if calls >= MAX_CALLS || operations > MAX_BATCH {
            return None;
        }

        // At most one immediate call per millisecond of latency, which bounds the rate of calls.
        let immediate = self.round_trip().as_millis().min(MAX_IMMEDIATE_CALLS.into());
        Some(if (calls as u128) < immediate {
            Duration::ZERO
        } else {
            self.round_trip() / MAX_IMMEDIATE_CALLS
        })
    }
}

/// The Redis keys accessed by in-flight calls.
pub(super) struct KeysInFlight<'a>(FxHashSet<&'a str>);

impl<'a> KeysInFlight<'a> {
    /// Collects the keys of `ops`. Returns `None` if one of the operations must not overlap with
    /// any other call.
    pub(super) fn of(ops: impl Iterator<Item = &'a Operation>) -> Option<Self> {
        let mut keys = FxHashSet::default();
        for op in ops {
            match op.ordering() {
                OrderingConstraint::Any => {}
                OrderingConstraint::PerKey => drop(keys.insert(&**op.key())),
                OrderingConstraint::Total => return None,
            }
        }
        Some(Self(keys))
    }

    /// Returns whether `op` may be sent before the calls in flight have finished.
    pub(super) fn allows(&self, op: &Operation) -> bool {
        match op.ordering() {
            OrderingConstraint::Any => true,
            OrderingConstraint::PerKey => !self.0.contains(&**op.key()),
            OrderingConstraint::Total => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the estimate after consecutive calls with these durations in milliseconds.
    fn after(calls: impl IntoIterator<Item = u32>) -> NetworkLatency {
        let mut now = Instant::now();
        let mut latency = NetworkLatency::new(now);
        for ms in calls {
            latency.record(now, now + ms * MS);
            now += ms * MS;
        }
        latency
    }

    #[test]
    fn a_server_is_distant_only_if_every_call_of_a_full_window_was_slow() {
        assert!(after([10; 100]).is_distant());
        assert!(!after([10; 99]).is_distant(), "less than a second");
        assert!(!after([500; 15]).is_distant(), "too few calls");
        assert!(
            !after([10; 50].into_iter().chain([1]).chain([10; 99])).is_distant(),
            "one fast call"
        );
        assert!(
            !after([10; 100].into_iter().chain([1])).is_distant(),
            "a fast call counts at once"
        );
        assert!(
            after([1; 1_000].into_iter().chain([10; 100])).is_distant(),
            "the network has become slower"
        );
    }

    #[test]
    fn calls_beyond_the_first_few_are_spread_over_a_round_trip() {
        let (far, near) = (after([16; 100]), after([2; 500]));
        assert_eq!(
            [7, 8, 15, 16].map(|calls| far.pause(calls, 1)),
            [Some(Duration::ZERO), Some(2 * MS), Some(2 * MS), None]
        );
        assert_eq!([1, 2].map(|calls| near.pause(calls, 1)), [Some(Duration::ZERO), Some(MS / 4)]);
        assert_eq!(far.pause(2, MAX_BATCH + 1), None);
    }
}
