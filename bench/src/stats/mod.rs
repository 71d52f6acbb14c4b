//! Basic statistics for benchmark results: medians, ranges, ratios and percentiles.
//!
//! [`latency`] provides a histogram, and [`saturation`] searches for the saturation rate.

pub mod latency;
pub mod saturation;

use std::time::Duration;

/// Returns the median of `values`, or NaN if there are none. Averages the two middle values of an
/// even count.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let sorted = sorted(values);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        odd if odd % 2 == 1 => sorted[middle],
        _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
    }
}

/// Returns the minimum and maximum of `values`, or NaN for both if there are none.
pub fn min_max(values: impl IntoIterator<Item = f64>) -> (f64, f64) {
    let sorted = sorted(values);
    (sorted.first().copied().unwrap_or(f64::NAN), sorted.last().copied().unwrap_or(f64::NAN))
}

/// Divides the metric of each window by that of the window from the same round in `others`, and
/// returns the median ratio.
pub fn ratio<W>(windows: &[W], others: &[W], metric: impl Fn(&W) -> f64) -> f64 {
    median(windows.iter().zip(others).map(|(window, other)| metric(window) / metric(other)))
}

/// Returns the largest share divided by the smallest. The result is infinite if some shares are
/// zero, and NaN if all are zero or there are none.
pub fn max_min_ratio(shares: &[u64]) -> f64 {
    let (min, max) = min_max(shares.iter().map(|share| *share as f64));
    max / min
}

/// Converts a duration to whole microseconds, saturating at `u32::MAX`.
pub fn micros(duration: Duration) -> u32 {
    duration.as_micros().try_into().unwrap_or(u32::MAX)
}

fn sorted(values: impl IntoIterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values
}

/// A sorted list of latency samples, for small sample counts. See [`latency`] for a
/// histogram that handles large counts.
#[derive(Debug, Default)]
pub struct LatencySamples {
    sorted_us: Vec<u32>,
}

impl LatencySamples {
    /// Creates the list from unsorted samples in microseconds.
    pub fn new(mut samples_us: Vec<u32>) -> Self {
        samples_us.sort_unstable();
        Self { sorted_us: samples_us }
    }

    /// Returns the nearest-rank percentile in milliseconds, or NaN if there are no samples.
    pub fn percentile_ms(&self, percent: usize) -> f64 {
        let rank = (self.sorted_us.len() * percent).div_ceil(100).max(1);
        self.sorted_us.get(rank - 1).map_or(f64::NAN, |us| f64::from(*us) / 1000.0)
    }

    /// Returns the mean in milliseconds, or NaN if there are no samples.
    pub fn mean_ms(&self) -> f64 {
        let sum: u64 = self.sorted_us.iter().map(|us| u64::from(*us)).sum();
        sum as f64 / self.sorted_us.len() as f64 / 1000.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle_of_the_sorted() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 3.0, 2.0]), 2.5);
        assert_eq!(median([7.0]), 7.0);
        assert!(median([]).is_nan());
    }

    #[test]
    fn min_max_returns_the_extremes() {
        assert_eq!(min_max([2.0, -1.0, 9.0, 3.0]), (-1.0, 9.0));
        assert!(min_max([]).0.is_nan());
    }

    #[test]
    fn ratios_use_adjacent_windows() {
        // The medians are 200 and 400. Machine noise slows both targets in the second window.
        assert_eq!(ratio(&[200.0, 20.0, 900.0], &[400.0, 40.0, 900.0], |rate| *rate), 0.5);
    }

    #[test]
    fn max_min_ratio_measures_unfairness() {
        assert_eq!(max_min_ratio(&[5, 4, 10]), 2.5);
        assert_eq!(max_min_ratio(&[7]), 1.0);
        assert_eq!(max_min_ratio(&[0, 7]), f64::INFINITY);
        assert!(max_min_ratio(&[]).is_nan() && max_min_ratio(&[0, 0]).is_nan());
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let hundred = LatencySamples::new((1..=100).rev().map(|ms| ms * 1000).collect());
        assert_eq!(hundred.percentile_ms(50), 50.0);
        assert_eq!(hundred.percentile_ms(99), 99.0);
        assert_eq!(hundred.percentile_ms(100), 100.0);
        let few = LatencySamples::new(vec![3000, 1000, 2000]);
        assert_eq!(few.percentile_ms(50), 2.0);
        assert_eq!(
            few.percentile_ms(99),
            3.0,
            "the rank is rounded up, so the percentile is never too low"
        );
        assert_eq!(few.percentile_ms(0), 1.0);
        assert_eq!(few.mean_ms(), 2.0);
        assert!(
            LatencySamples::default().percentile_ms(50).is_nan()
                && LatencySamples::default().mean_ms().is_nan()
        );
    }
}
