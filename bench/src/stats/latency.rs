//! Records latencies in an HdrHistogram.
//!
//! The histogram has three significant digits from 1 microsecond to 2 minutes. It uses a few
//! hundred kilobytes regardless of the number of samples.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::results::{LatencySummary, PercentilePoint};

/// The highest recordable latency. Longer latencies are clamped to it.
const MAX_LATENCY: Duration = Duration::from_secs(120);

const SIGNIFICANT_DIGITS: u8 = 3;

/// The percentiles stored in the results for plotting the latency curve.
const CURVE_PERCENTILES: [f64; 16] = [
    0.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 97.5, 99.0, 99.5, 99.75, 99.9, 99.95, 99.99, 99.999,
    100.0,
];

/// A fixed-size histogram of latencies with microsecond resolution.
#[derive(Clone, Debug)]
pub struct LatencyHistogram(Histogram<u64>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self(
            Histogram::new_with_bounds(1, MAX_LATENCY.as_micros() as u64, SIGNIFICANT_DIGITS)
                .expect("the constant histogram bounds are valid"),
        )
    }
}

impl LatencyHistogram {
    /// Records one latency, clamped to the histogram's range.
    pub fn record(&mut self, latency: Duration) {
        self.0.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1));
    }

    /// Adds all samples from `other` to this histogram.
    pub fn add(&mut self, other: &Self) {
        self.0.add(&other.0).expect("all latency histograms have the same bounds");
    }

    /// Removes all samples but keeps the allocated memory.
    pub fn clear(&mut self) {
        self.0.reset();
    }

    /// Returns the number of recorded samples.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the given percentile in milliseconds, or `None` if there are no samples.
    pub fn percentile_ms(&self, percent: f64) -> Option<f64> {
        if self.0.is_empty() { None } else { Some(ms(self.0.value_at_percentile(percent))) }
    }

    /// Returns the count, mean and percentiles in the form stored in `results.json`.
    pub fn summary(&self) -> LatencySummary {
        let at = |percent| self.percentile_ms(percent).unwrap_or_default();
        let curve = CURVE_PERCENTILES.into_iter().filter_map(|percentile| {
            Some(PercentilePoint { percentile, ms: self.percentile_ms(percentile)? })
        });

        LatencySummary {
            count: self.count(),
            mean_ms: self.0.mean() / 1000.0,
            p50_ms: at(50.0),
            p90_ms: at(90.0),
            p99_ms: at(99.0),
            p999_ms: at(99.9),
            p9999_ms: at(99.99),
            max_ms: ms(self.0.max()),
            curve: curve.collect(),
        }
    }
}

fn ms(us: u64) -> f64 {
    us as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(ms: impl IntoIterator<Item = u64>) -> LatencyHistogram {
        let mut latencies = LatencyHistogram::default();
        ms.into_iter().for_each(|ms| latencies.record(Duration::from_millis(ms)));
        latencies
    }

    /// Asserts that two values agree to three significant digits.
    fn assert_close(measured: f64, expected: f64) {
        assert!((measured - expected).abs() <= expected / 999.0, "{measured} for {expected}");
    }

    #[test]
    fn summary_reports_percentiles() {
        let summary = histogram(1..=10_000).summary();
        let of_percents = [
            summary.p50_ms,
            summary.p90_ms,
            summary.p99_ms,
            summary.p999_ms,
            summary.p9999_ms,
            summary.max_ms,
        ];
        for (measured, expected) in
            of_percents.into_iter().zip([5000.0, 9000.0, 9900.0, 9990.0, 9999.0, 10_000.0])
        {
            assert_close(measured, expected);
        }
        assert_close(summary.mean_ms, 5000.5);
        assert_eq!((summary.count, summary.curve.len()), (10_000, CURVE_PERCENTILES.len()));
        assert!(summary.curve.windows(2).all(|points| points[0].ms <= points[1].ms));
    }

    #[test]
    fn one_outlier_in_a_hundred_only_affects_the_tail() {
        let mut latencies = histogram([1; 99]);
        latencies.add(&histogram([500]));
        assert_close(latencies.percentile_ms(99.0).unwrap(), 1.0);
        assert_close(latencies.percentile_ms(99.5).unwrap(), 500.0);
        latencies.clear();
        assert_eq!((latencies.count(), latencies.percentile_ms(50.0)), (0, None));
    }

    #[test]
    fn the_extremes_are_kept_within_bounds() {
        let mut latencies = LatencyHistogram::default();
        latencies.record(Duration::ZERO);
        latencies.record(Duration::from_secs(3600));
        let summary = latencies.summary();
        assert_close(summary.max_ms, 120_000.0);
        assert_eq!((summary.count, summary.p50_ms), (2, 0.001));
        assert_eq!(LatencyHistogram::default().summary(), LatencySummary::default());
    }
}
