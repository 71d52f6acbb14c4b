//! Computes how long a holder may rely on a lease.
//!
//! See `docs/design/protocol/leases.md`, "Calculating validity".
//!
//! All results are whole milliseconds. Elapsed time and drift round up, so validity is never
//! overstated.

use std::fmt;
use std::time::Duration;

use super::Ttl;

/// The fixed part of the drift allowance in milliseconds. It covers small clock corrections on the
/// nodes and the resolution of Redis's expiry.
const DRIFT_CONSTANT_MS: u64 = 10;

/// Returns the fixed part of the safety margin for clock drift, in milliseconds.
///
/// It is capped at a fifth of the TTL, so that short leases can be granted.
fn constant_ms(ttl_ms: u64) -> u64 {
    DRIFT_CONSTANT_MS.min(ttl_ms / 5)
}

/// The maximum fraction by which a node's clock may run faster than the proxy's. 0.002 is two
/// milliseconds per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DriftFactor {
    millionths: u32,
}

impl DriftFactor {
    /// The default drift factor, 0.002.
    pub const DEFAULT: Self = Self { millionths: 2_000 };

    /// Creates a drift factor from parts per million. Returns `None` above 100,000 (10 %).
    pub fn from_millionths(millionths: u32) -> Option<Self> {
        if millionths > 100_000 {
            return None;
        }
        Some(Self { millionths })
    }

    /// Returns the factor in parts per million.
    pub fn millionths(self) -> u32 {
        self.millionths
    }

    /// Returns the drift allowance for a span of `ms` milliseconds: `ceil(ms * factor) + 10`.
    pub fn drift_ms(self, ms: u64) -> u64 {
        self.proportional_ms(ms).saturating_add(DRIFT_CONSTANT_MS)
    }

    fn proportional_ms(self, ms: u64) -> u64 {
        let proportional = (u128::from(ms) * u128::from(self.millionths)).div_ceil(1_000_000);
        u64::try_from(proportional).unwrap_or(u64::MAX)
    }
}

impl fmt::Display for DriftFactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", f64::from(self.millionths) / 1e6)
    }
}

/// The time for which a holder may rely on a lease, rounded down to whole milliseconds. At least 1
/// ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Validity {
    ms: u64,
}

impl Validity {
    /// Creates a validity of `ms` milliseconds. Returns `None` for zero.
    pub fn from_millis(ms: u64) -> Option<Self> {
        if ms == 0 { None } else { Some(Self { ms }) }
    }

    /// Returns the validity in milliseconds.
    pub fn as_millis(self) -> u64 {
        self.ms
    }

    /// Returns the validity as a `Duration`.
    pub fn as_duration(self) -> Duration {
        Duration::from_millis(self.ms)
    }
}

/// The time that a request has taken so far, on the proxy's monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestTimeSpent {
    /// The wait from receiving the request to the start of the successful attempt.
    pub waited: Duration,
    /// The time since the start of the successful attempt.
    pub elapsed: Duration,
}

impl RequestTimeSpent {
    /// Splits a request's time so far into waiting time and attempt time.
    ///
    /// The request arrived at `received`, and its attempt began at `started`.
    pub fn between<I: Copy + std::ops::Sub<Output = Duration>>(
        received: I,
        started: I,
        now: I,
    ) -> Self {
        Self { waited: started - received, elapsed: now - started }
    }
}

/// Returns the validity of a new lease, `ttl - elapsed - drift`, or `None` if nothing is left.
pub fn validity(ttl: Ttl, spent: RequestTimeSpent, factor: DriftFactor) -> Option<Validity> {
    compute_validity(ttl.as_millis(), constant_ms(ttl.as_millis()), spent, factor)
}

/// Returns how long a holder may still rely on an existing lease, or `None` if no time is left.
/// `left_ms` is the remaining TTL that the nodes reported during this operation.
///
/// The drift allowance also covers the time spent waiting. The client measures that time
/// (`served_for`) on its own clock, which might run slow. With an allowance for the TTL alone, a
/// client that had waited long could rely on the lease after its keys had expired.
pub fn remaining(left_ms: u64, spent: RequestTimeSpent, factor: DriftFactor) -> Option<Validity> {
    compute_validity(left_ms, DRIFT_CONSTANT_MS, spent, factor)
}

fn compute_validity(
    left_ms: u64,
    constant_ms: u64,
    spent: RequestTimeSpent,
    factor: DriftFactor,
) -> Option<Validity> {
    let RequestTimeSpent { waited, mut elapsed } = spent;
    if mutant!("elapsed-read-too-early") {
        elapsed = Duration::ZERO;
    }

    // The wait counts, because the holder measures from sending the request.
    let counted_ms = left_ms.saturating_add(ceil_millis(waited));
    let mut drift_ms = factor.proportional_ms(counted_ms) + constant_ms;
    if mutant!("drift-ignored") {
        drift_ms = 0;
    }

    let ms = left_ms.saturating_sub(ceil_millis(elapsed)).saturating_sub(drift_ms);
    if mutant!("too-late-is-granted") {
        return Validity::from_millis(ms.max(1));
    }
    Validity::from_millis(ms)
}

/// Returns the longest time that a request may wait for a lock. After a longer wait, the allowance
/// for clock drift would use up too much of the TTL.
///
/// A lease granted after that would be useless, and would only block other callers.
///
/// The limit leaves `min_validity_ms`, plus a tenth of the remaining TTL for the attempt itself.
/// Returns zero if the TTL cannot provide that validity, and `Duration::MAX` if the drift factor is
/// zero.
pub fn longest_wait(ttl: Ttl, min_validity_ms: u64, factor: DriftFactor) -> Duration {
    if factor.millionths == 0 {
        return Duration::MAX;
    }

    let ms = ttl.as_millis();
    // Subtract the fixed drift, and 1 ms for rounding the proportional drift.
    let spare_ms = ms.saturating_sub(min_validity_ms.saturating_add(constant_ms(ms) + 1));
    let max_drift_ms = spare_ms - spare_ms.div_ceil(10);

    // The drift applies to the sum of the TTL and the wait.
    let counted_ms = u128::from(max_drift_ms) * 1_000_000 / u128::from(factor.millionths);
    let counted_ms = u64::try_from(counted_ms).unwrap_or(u64::MAX);
    Duration::from_millis(counted_ms.saturating_sub(ms))
}

/// Returns how long an attempt waits for the votes of a slow minority: a tenth of the TTL, but at
/// least 5 ms.
///
/// See `docs/design/protocol/leases.md`, "Timeouts".
pub fn vote_timeout(ttl: Ttl) -> Duration {
    (ttl.as_duration() / 10).max(Duration::from_millis(5))
}

/// Converts a duration to milliseconds, rounding up.
pub fn ceil_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ttl(ms: u64) -> Ttl {
        Ttl::from_millis(ms, Ttl::LONGEST).unwrap()
    }

    /// Returns the time spent by a request that did not wait.
    fn after(elapsed: Duration) -> RequestTimeSpent {
        RequestTimeSpent { elapsed, ..RequestTimeSpent::default() }
    }

    #[test]
    fn time_waited_costs_drift_too() {
        let waited = |ms| RequestTimeSpent {
            waited: Duration::from_millis(ms),
            ..RequestTimeSpent::default()
        };
        let left =
            |spent| validity(ttl(1_000), spent, DriftFactor::DEFAULT).map(Validity::as_millis);
        assert_eq!(left(waited(0)), Some(988));
        assert_eq!(left(waited(1)), Some(987));
        assert_eq!(left(waited(60_000)), Some(868));
    }

    #[test]
    fn drift_is_two_per_thousand_and_ten_milliseconds_rounded_up() {
        assert_eq!(DriftFactor::DEFAULT.drift_ms(10_000), 30);
        assert_eq!(DriftFactor::DEFAULT.drift_ms(10_001), 31);
        assert_eq!(DriftFactor::DEFAULT.drift_ms(10), 11);
        assert_eq!(DriftFactor::from_millionths(10_000).unwrap().drift_ms(10_000), 110);
    }

    #[test]
    fn elapsed_is_rounded_up_and_validity_down() {
        let left = validity(ttl(10_000), after(Duration::from_nanos(1)), DriftFactor::DEFAULT);
        assert_eq!(left.map(Validity::as_millis), Some(9_969));
        let left = validity(ttl(10_000), after(Duration::from_micros(1_001)), DriftFactor::DEFAULT);
        assert_eq!(left.map(Validity::as_millis), Some(9_968));
    }

    #[test]
    fn nothing_left_is_none_and_never_zero() {
        assert_eq!(validity(ttl(10), after(Duration::from_millis(7)), DriftFactor::DEFAULT), None);
        assert_eq!(
            validity(ttl(10), after(Duration::from_millis(6)), DriftFactor::DEFAULT)
                .map(Validity::as_millis),
            Some(1)
        );
        assert_eq!(validity(ttl(10), after(Duration::MAX), DriftFactor::DEFAULT), None);
    }

    #[test]
    fn a_high_minimum_validity_shortens_the_longest_wait() {
        let waited = |least| longest_wait(ttl(10_000), least, DriftFactor::DEFAULT).as_secs();
        assert_eq!(waited(1), 4_484);
        assert_eq!(waited(9_500), 210);
        assert_eq!(waited(9_980), 0, "the drift of the TTL alone exceeds the margin");
    }

    proptest! {
        /// On a node whose clock runs fast by the whole drift factor, the key outlives the
        /// validity.
        #[test]
        fn validity_is_never_overstated(
            ms in 10_u64..3_600_000,
            elapsed_ns in 0_u64..4_000_000_000_000,
            millionths in 0_u32..=100_000,
        ) {
            let factor = DriftFactor::from_millionths(millionths).unwrap();
            let elapsed = Duration::from_nanos(elapsed_ns);
            if let Some(validity) = validity(ttl(ms), after(elapsed), factor) {
                // On a clock that gains `f` per second, `ms` milliseconds last `ms / (1 + f)` on
                // the proxy's clock. Expiry may be a millisecond early at either end.
                let lives_ns = u128::from(ms) * 1_000_000 * 1_000_000 / (1_000_000 + u128::from(millionths));
                let ends_ns = elapsed.as_nanos() + validity.as_duration().as_nanos();
                prop_assert!(ends_ns + 2_000_000 <= lives_ns, "{ends_ns} + 2 ms > {lives_ns}");
            }
        }

        /// For a client whose clock is slow by the whole drift factor, `served_for` plus the
        /// validity ends before a key that was set after the wait.
        #[test]
        fn a_wait_does_not_stretch_the_lease(
            ms in 10_u64..3_600_000,
            waited_ns in 0_u64..4_000_000_000_000,
            elapsed_ns in 0_u64..4_000_000_000_000,
            millionths in 0_u32..=100_000,
        ) {
            let factor = DriftFactor::from_millionths(millionths).unwrap();
            let spent = RequestTimeSpent { waited: Duration::from_nanos(waited_ns), elapsed: Duration::from_nanos(elapsed_ns) };
            if let Some(validity) = validity(ttl(ms), spent, factor) {
                let counted_ns = u128::from(waited_ns) + u128::from(elapsed_ns) + validity.as_duration().as_nanos();
                // A second on the client's clock is `1 / (1 - f)` seconds on the proxy's, rounded
                // up.
                let lasts_ns = (counted_ns * 1_000_000).div_ceil(1_000_000 - u128::from(millionths));
                let key_ends_ns = u128::from(waited_ns) + u128::from(ms) * 1_000_000;
                // Allow for the second-order difference between `1 / (1 - f)` and `1 + f`.
                let second_order_ns = counted_ns * u128::from(millionths).pow(2) / (1_000_000_u128.pow(2) - 1_000_000 * u128::from(millionths)) + 1;
                prop_assert!(lasts_ns <= key_ends_ns + second_order_ns, "{lasts_ns} > {key_ends_ns}");
            }
        }

        /// The longest wait still leaves the requested validity, and a noticeably longer wait
        /// leaves no margin.
        #[test]
        fn the_longest_wait_leaves_a_lease(ms in 10_u64..3_600_000, least in 1_u64..1_000, millionths in 1_u32..=100_000) {
            let factor = DriftFactor::from_millionths(millionths).unwrap();
            let waited = longest_wait(ttl(ms), least, factor);
            if waited > Duration::ZERO {
                let spare_ms = ms - least - constant_ms(ms) - 1;
                let spent = RequestTimeSpent { waited, elapsed: Duration::from_millis(spare_ms.div_ceil(10)) };
                let left = validity(ttl(ms), spent, factor).map_or(0, Validity::as_millis);
                prop_assert!(left >= least, "{left} after {waited:?}");
                let longer = RequestTimeSpent { waited: waited + Duration::from_millis(3_000_000 / u64::from(millionths)), ..spent };
                let left = validity(ttl(ms), longer, factor).map_or(0, Validity::as_millis);
                prop_assert!(left < least + 2, "{left} after {longer:?}: it could have waited \
                    longer");
            }
        }

        #[test]
        fn more_elapsed_never_leaves_more(ms in 10_u64..300_000, a in 0_u64..300_000_000, b in 0_u64..300_000_000) {
            let at = |us| validity(ttl(ms), after(Duration::from_micros(us)), DriftFactor::DEFAULT);
            prop_assert!(at(a.max(b)) <= at(a.min(b)));
        }
    }
}
