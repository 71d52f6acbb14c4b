//! Basic statistics for benchmark results: medians and ranges.
//!
//! [`latency`] provides a histogram, and [`saturation`] searches for the saturation rate.

pub mod latency;
pub mod saturation;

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

/// Returns the median, minimum and maximum of `values`, or `None` if there is no finite median.
pub fn spread(values: impl IntoIterator<Item = f64>) -> Option<[f64; 3]> {
    let sorted = sorted(values);
    let (least, most) = (*sorted.first()?, *sorted.last()?);
    let middle = median(sorted);
    middle.is_finite().then_some([middle, least, most])
}

fn sorted(values: impl IntoIterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values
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
    fn a_spread_has_the_median_and_the_extremes() {
        assert_eq!(spread([2.0, -1.0, 9.0, 3.0]), Some([2.5, -1.0, 9.0]));
        assert_eq!((spread([]), spread([f64::NAN])), (None, None));
    }
}
