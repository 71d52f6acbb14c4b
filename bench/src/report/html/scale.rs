//! Maps data values to positions on a chart axis and chooses the tick labels.

use super::numbers::format_significant;

/// The mapping from data values to positions along a chart axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AxisScale {
    /// A linear scale.
    Linear {
        /// The value at the start of the axis.
        from: f64,
        /// The value at the end of the axis.
        to: f64,
    },
    /// A logarithmic scale.
    Log {
        /// The value at the start of the axis. Must be positive.
        from: f64,
        /// The value at the end of the axis.
        to: f64,
    },
    /// A percentile scale on which 90, 99, 99.9 and so on are evenly spaced.
    Nines {
        /// The percentile at the end of the axis. Must be below 100.
        to: f64,
    },
}

/// A chart axis with its title, scale and tick labels.
#[derive(Clone, Debug, PartialEq)]
pub struct ChartAxis {
    /// The name and unit of the plotted quantity.
    pub title: String,
    /// The mapping from values to positions on the axis.
    pub scale: AxisScale,
    /// The value and label of each tick.
    pub ticks: Vec<(f64, String)>,
}

impl AxisScale {
    /// Returns the position of a value on the axis, from 0 to 1. Values outside the scale are
    /// clamped.
    pub fn position(self, value: f64) -> f64 {
        let place = match self {
            Self::Linear { from, to } => fraction(from, to, value),
            Self::Log { from, to } => fraction(from.ln(), to.ln(), value.max(from).ln()),
            Self::Nines { to } => fraction(0.0, nines(to), nines(value.min(to))),
        };
        place.clamp(0.0, 1.0)
    }
}

fn fraction(from: f64, to: f64, value: f64) -> f64 {
    if to > from { (value - from) / (to - from) } else { 0.5 }
}

/// Returns the number of nines in a percentile: 1 for 90, 2 for 99 and so on.
fn nines(percentile: f64) -> f64 {
    -(1.0 - percentile / 100.0).log10()
}

impl ChartAxis {
    /// Creates a linear axis from zero to a round number that covers all the given values.
    pub fn from_zero(title: impl Into<String>, values: impl IntoIterator<Item = f64>) -> Self {
        let max = values.into_iter().filter(|value| value.is_finite()).fold(0.0, f64::max);
        Self::between(title, 0.0, max)
    }

    /// Creates a linear axis that covers `from` to `to`, with both ends rounded outward to a tick.
    pub fn between(title: impl Into<String>, from: f64, to: f64) -> Self {
        let to = if to > from { to } else { from + 1.0 };
        let step = round_step((to - from) / 5.0);
        let first = (from / step).floor();
        let last = (to / step - 1e-9).ceil();

        let ticks: Vec<f64> =
            (0..=(last - first) as u32).map(|number| (first + f64::from(number)) * step).collect();
        let scale = AxisScale::Linear { from: first * step, to: last * step };
        Self {
            title: title.into(),
            scale,
            ticks: ticks.into_iter().map(|tick| (tick, tick_text(tick, step))).collect(),
        }
    }

    /// Creates a linear axis from exactly `from` to `to`, with ticks at round numbers in between.
    pub fn span(title: impl Into<String>, from: f64, to: f64) -> Self {
        let mut axis = Self::between(title, from, to);
        axis.ticks.retain(|(tick, _)| (from..=to).contains(tick));
        axis.scale = AxisScale::Linear { from, to };
        axis
    }

    /// Creates a logarithmic axis that covers all the given values. Ignores values that are not
    /// positive.
    pub fn log(title: impl Into<String>, values: impl IntoIterator<Item = f64>) -> Self {
        let values: Vec<f64> =
            values.into_iter().filter(|value| value.is_finite() && *value > 0.0).collect();
        let min = values.iter().copied().fold(f64::INFINITY, f64::min);
        let max = values.iter().copied().fold(0.0, f64::max);
        let (min, max) = if values.is_empty() { (0.1, 1.0) } else { (min, max) };

        let candidates: Vec<f64> = (-6..9)
            .flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)))
            .collect();
        let from = candidates.iter().copied().rfind(|value| *value <= min).unwrap_or(min);
        let to =
            candidates.iter().copied().find(|value| *value >= max && *value > from).unwrap_or(max);

        let mut ticks: Vec<f64> =
            candidates.into_iter().filter(|value| (from..=to).contains(value)).collect();
        if ticks.len() > 8 {
            ticks.retain(|tick| tick.log10().fract().abs() < 1e-9);
        }
        let ticks = ticks.into_iter().map(|tick| (tick, format_tick(tick))).collect();
        Self { title: title.into(), scale: AxisScale::Log { from, to }, ticks }
    }

    /// Creates a logarithmic axis with a tick at each of the given values, which must be in
    /// ascending order.
    pub fn log_with_ticks(title: impl Into<String>, values: &[f64]) -> Self {
        let from = values.first().copied().unwrap_or(1.0);
        let to = values.last().copied().unwrap_or(1.0);
        let ticks = values.iter().map(|value| (*value, format_tick(*value))).collect();
        Self { title: title.into(), scale: AxisScale::Log { from, to }, ticks }
    }

    /// Creates a percentile axis from 0 to 99.99.
    pub fn percentiles() -> Self {
        let ticks = [0.0, 50.0, 90.0, 99.0, 99.9, 99.99].map(|tick| (tick, format!("{tick}")));
        Self {
            title: "percentile".to_owned(),
            scale: AxisScale::Nines { to: 99.99 },
            ticks: ticks.to_vec(),
        }
    }

    /// Returns the number of characters in the longest tick label.
    pub fn max_label_chars(&self) -> usize {
        self.ticks.iter().map(|(_, text)| text.chars().count()).max().unwrap_or_default()
    }
}

/// Rounds `step` up to 1, 2 or 5 times a power of ten.
fn round_step(step: f64) -> f64 {
    let power = 10_f64.powf(step.log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .map(|digit| digit * power)
        .into_iter()
        .find(|round| *round >= step * (1.0 - 1e-9))
        .unwrap_or(step)
}

fn tick_text(tick: f64, step: f64) -> String {
    if step >= 1.0 {
        super::numbers::format_integer(tick)
    } else {
        format!("{tick:.*}", (-step.log10()).ceil() as usize)
    }
}

/// Formats a tick value without trailing zeros.
fn format_tick(tick: f64) -> String {
    if tick >= 1_000.0 {
        format_significant(tick)
    } else {
        format!("{}", (tick * 1e6).round() / 1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(axis: &ChartAxis) -> Vec<&str> {
        axis.ticks.iter().map(|(_, text)| text.as_str()).collect()
    }

    #[test]
    fn axis_ends_are_round_and_cover_all_values() {
        let axis = ChartAxis::from_zero("pairs/s", [1_500.0, 38_000.0, f64::NAN]);
        assert_eq!(axis.scale, AxisScale::Linear { from: 0.0, to: 40_000.0 });
        assert_eq!(texts(&axis), ["0", "10,000", "20,000", "30,000", "40,000"]);
        assert_eq!(
            texts(&ChartAxis::from_zero("ratio", [0.9])),
            ["0.0", "0.2", "0.4", "0.6", "0.8", "1.0"]
        );
        assert_eq!(ChartAxis::from_zero("nothing", []).ticks.len(), 6);
        assert_eq!(
            texts(&ChartAxis::log("ms", [0.3, 27.0])),
            ["0.2", "0.5", "1", "2", "5", "10", "20", "50"]
        );
        assert_eq!(
            texts(&ChartAxis::log("ms", [0.15, 2_700.0])),
            ["0.1", "1", "10", "100", "1,000"]
        );
        assert_eq!(texts(&ChartAxis::log("ms", [])).len(), 4);
    }

    #[test]
    fn values_map_to_axis_positions() {
        let near = |scale: AxisScale, value, place: f64| {
            assert!(
                (scale.position(value) - place).abs() < 1e-9,
                "{scale:?} {value}: {}",
                scale.position(value)
            );
        };
        near(AxisScale::Linear { from: 10.0, to: 20.0 }, 15.0, 0.5);
        near(AxisScale::Linear { from: 10.0, to: 20.0 }, 25.0, 1.0);
        near(AxisScale::Linear { from: 3.0, to: 3.0 }, 3.0, 0.5);
        near(AxisScale::Log { from: 1.0, to: 100.0 }, 10.0, 0.5);
        near(AxisScale::Log { from: 1.0, to: 100.0 }, 0.0, 0.0);
        near(AxisScale::Nines { to: 99.99 }, 99.0, 0.5);
        near(AxisScale::Nines { to: 99.99 }, 100.0, 1.0);
    }
}
