//! Detects steps (sudden jumps) of one node's wall clock.
//!
//! See `docs/design/protocol/membership.md`, "Clock steps".
//!
//! Keys expire by their node's wall clock, so a forward step ends leases early. A sample is the
//! node's time at some instant between sending a request and receiving the reply. Each sample
//! therefore bounds the offset from the proxy's clock, and between two samples the offset may
//! change only by the allowed drift.
//!
//! The bounds of all samples are intersected. Many small steps therefore add up to a detected one,
//! and network latency is never mistaken for a step.

use std::time::Duration;

use crate::lease::validity::DriftFactor;

/// The largest jump of a node's clock that is tolerated, in microseconds, on top of the allowed
/// drift.
///
/// Time services correct clocks by a few milliseconds, and Redis reads the time only once per
/// script. Every lease's validity is reduced by the same amount.
const TOLERANCE_US: i128 = 10_000;

/// The shortest and longest interval over which the speed of a node's clock is measured.
const RATE_WINDOW: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));

/// A reading of a node's clock, with the times at which the proxy requested and received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSample {
    /// The proxy's monotonic time before the request was sent.
    pub sent: Duration,
    /// The proxy's monotonic time after the reply was read.
    pub received: Duration,
    /// The node's wall-clock time at some instant between `sent` and `received`, in Unix
    /// microseconds.
    pub node_us: u64,
}

impl ClockSample {
    /// Returns the minimum and maximum offset of the node's clock from the proxy's, in
    /// microseconds.
    fn bounds(self) -> (i128, i128) {
        let node_us = i128::from(self.node_us);
        (node_us - micros(self.received), node_us + 1 - micros(self.sent))
    }
}

fn micros(at: Duration) -> i128 {
    i128::try_from(at.as_micros()).unwrap_or(i128::MAX)
}

/// Whether a node's clock has run normally or has jumped since the previous sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClockCheckResult {
    /// The clock has advanced normally, within the allowed drift.
    Steady,
    /// The clock has stepped since the previous sample.
    Stepped {
        /// The approximate size of the step in microseconds. Positive if the clock stepped forward.
        by_us: i64,
    },
}

/// A detector for steps of one node's clock, which also estimates the clock's offset and rate.
#[derive(Clone, Debug)]
pub struct ClockStepDetector {
    drift: DriftFactor,
    bounds: Option<ClockOffsetBounds>,
    anchor: Option<(Duration, i128)>,
    rate: Option<f64>,
}

#[derive(Clone, Copy, Debug)]
struct ClockOffsetBounds {
    low_us: i128,
    high_us: i128,
    /// The time at which these bounds were measured, on the proxy's monotonic clock.
    at: Duration,
}

impl ClockStepDetector {
    /// Creates a detector for a clock whose rate may differ from the proxy's by `drift`.
    pub fn new(drift: DriftFactor) -> Self {
        Self { drift, bounds: None, anchor: None, rate: None }
    }

    /// Records a reading of the node's clock, and returns whether the clock has jumped since the
    /// earlier readings.
    ///
    /// A jump discards the earlier readings.
    pub(crate) fn add_sample(&mut self, sample: ClockSample) -> ClockCheckResult {
        let (low_us, high_us) = sample.bounds();
        let fresh = ClockOffsetBounds { low_us, high_us, at: sample.received };
        let Some(known) = self.bounds else {
            self.restart(fresh);
            return ClockCheckResult::Steady;
        };

        let max_drift_us = self.drift_us(sample.received.saturating_sub(known.at));
        let expected = ClockOffsetBounds {
            low_us: known.low_us - max_drift_us,
            high_us: known.high_us + max_drift_us,
            at: sample.received,
        };

        let stepped_forward = low_us > expected.high_us + TOLERANCE_US;
        let stepped_back = high_us < expected.low_us - TOLERANCE_US;
        if stepped_forward || stepped_back {
            let by_us = midpoint(fresh) - midpoint(expected);
            let limit_us = if by_us > 0 { i64::MAX } else { i64::MIN };
            self.restart(fresh);
            return ClockCheckResult::Stepped { by_us: i64::try_from(by_us).unwrap_or(limit_us) };
        }

        // Intersecting the bounds makes many small steps add up to a detected one.
        let both = ClockOffsetBounds {
            low_us: low_us.max(expected.low_us),
            high_us: high_us.min(expected.high_us),
            at: sample.received,
        };
        // If the ranges are disjoint but within the tolerance, keep the earlier bounds.
        self.bounds = Some(if both.low_us <= both.high_us { both } else { expected });
        self.update_rate(fresh);

        ClockCheckResult::Steady
    }

    fn restart(&mut self, fresh: ClockOffsetBounds) {
        self.bounds = Some(fresh);
        self.anchor = Some((fresh.at, midpoint(fresh)));
        self.rate = None;
    }

    fn drift_us(&self, span: Duration) -> i128 {
        (micros(span) * i128::from(self.drift.millionths()) + 999_999) / 1_000_000
    }

    fn update_rate(&mut self, fresh: ClockOffsetBounds) {
        let Some((since, from_us)) = self.anchor else { return };
        let span = fresh.at.saturating_sub(since);
        if span >= RATE_WINDOW.0 {
            self.rate = Some((midpoint(fresh) - from_us) as f64 / micros(span) as f64);
        }
        if span >= RATE_WINDOW.1 {
            self.anchor = Some((fresh.at, midpoint(fresh)));
        }
    }

    /// Returns how far the node's wall clock is ahead of the proxy's monotonic clock, in
    /// microseconds. Returns `None` before the first sample.
    pub fn offset_us(&self) -> Option<i128> {
        self.bounds.map(midpoint)
    }

    /// Returns how much faster the node's clock runs than the proxy's, as a fraction: 0.001 is one
    /// millisecond per second.
    ///
    /// Returns `None` until the samples span ten seconds.
    pub fn rate(&self) -> Option<f64> {
        self.rate
    }
}

fn midpoint(bounds: ClockOffsetBounds) -> i128 {
    (bounds.low_us + bounds.high_us) / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const EPOCH_US: u64 = 1_700_000_000_000_000;

    fn sample(sent_us: u64, took_us: u64, node_us: u64) -> ClockSample {
        let sent = Duration::from_micros(sent_us);
        ClockSample { sent, received: sent + Duration::from_micros(took_us), node_us }
    }

    #[test]
    fn a_step_is_reported_once_with_its_size() {
        let mut guard = ClockStepDetector::new(DriftFactor::DEFAULT);
        assert_eq!(guard.add_sample(sample(0, 400, EPOCH_US + 200)), ClockCheckResult::Steady);
        assert_eq!(
            guard.add_sample(sample(1_000_000, 400, EPOCH_US + 1_000_200)),
            ClockCheckResult::Steady
        );
        let ClockCheckResult::Stepped { by_us } =
            guard.add_sample(sample(2_000_000, 400, EPOCH_US + 42_000_200))
        else {
            panic!("expected a step of 40 s")
        };
        assert!((by_us - 40_000_000).abs() < 3_000, "{by_us}");
        assert_eq!(
            guard.add_sample(sample(3_000_000, 400, EPOCH_US + 43_000_200)),
            ClockCheckResult::Steady
        );
        let ClockCheckResult::Stepped { by_us } =
            guard.add_sample(sample(4_000_000, 400, EPOCH_US + 4_000_200))
        else {
            panic!("expected a backward step")
        };
        assert!((by_us + 40_000_000).abs() < 3_000, "{by_us}");
    }

    #[test]
    fn small_steps_accumulate_until_they_are_detected() {
        let mut guard = ClockStepDetector::new(DriftFactor::DEFAULT);
        // The clock runs 10 % fast: it gains 0.1 ms per sample.
        let stepped = (0..1_000_u64).find(|n| {
            guard.add_sample(sample(n * 1_000, 300, EPOCH_US + n * 1_100))
                != ClockCheckResult::Steady
        });
        assert!(stepped.is_some_and(|n| n < 140), "{stepped:?}");
    }

    #[test]
    fn the_clock_rate_is_measured() {
        let mut guard = ClockStepDetector::new(DriftFactor::DEFAULT);
        for n in 0..100_u64 {
            assert_eq!(
                guard.add_sample(sample(n * 1_000_000, 400, EPOCH_US + n * 1_001_000)),
                ClockCheckResult::Steady
            );
        }
        assert!((guard.rate().unwrap() - 0.001).abs() < 0.000_1, "{:?}", guard.rate());
    }

    proptest! {
        /// Latency and drift within the limit never look like a step. A step that is larger than
        /// the surrounding round trips is detected.
        #[test]
        fn only_real_steps_are_detected(
            rate_ppm in -1_900_i64..1_900,
            calls in prop::collection::vec((0_u64..3_000_000, 0_u64..80_000, 0_u64..80_000), 1..60),
            step_us in 200_000_i64..60_000_000,
            back in any::<bool>(),
        ) {
            let mut guard = ClockStepDetector::new(DriftFactor::DEFAULT);
            let shows = |at_us: u64, step_us: i64| {
                let ran = i128::from(at_us) * i128::from(1_000_000 + rate_ppm) / 1_000_000;
                u64::try_from(i128::from(EPOCH_US) + ran + i128::from(step_us)).unwrap()
            };
            let mut now_us = 0;
            for (pause, there, back) in calls {
                now_us += pause;
                let reading = guard.add_sample(sample(now_us, there + back, shows(now_us + there, 0)));
                prop_assert_eq!(reading, ClockCheckResult::Steady);
                now_us += there + back;
            }
            let step_us = if back { -step_us } else { step_us };
            let reading = guard.add_sample(sample(now_us, 1_000, shows(now_us + 500, step_us)));
            let seen = matches!(reading, ClockCheckResult::Stepped { by_us } if (by_us > 0) == (step_us > 0));
            prop_assert!(seen, "{step_us}: {reading:?}");
        }
    }
}
