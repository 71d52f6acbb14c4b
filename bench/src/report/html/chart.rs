//! Draws line charts and bar charts as figures with inline SVG.
//!
//! The style sheet sets the color of all text, so that it suits a light or a dark page.

use std::ops::Range;

use maud::{Html, html};
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::Error;

/// The width of a chart in pixels, before the browser scales it.
const WIDTH: u32 = 520;
const LINE_CHART_HEIGHT: u32 = 290;
const BAR_ROW_HEIGHT: u32 = 30;

const FONT: (&str, u32) = ("sans-serif", 16);

/// The maximum number of points for which a line gets markers. More markers would overlap.
const MAX_MARKERS: usize = 40;

const GRAY: RGBColor = RGBColor(128, 136, 145);

/// The colors of the data series, which are legible on light and dark pages.
pub const COLORS: [RGBColor; 9] = [
    RGBColor(224, 92, 32),
    RGBColor(150, 100, 50),
    RGBColor(110, 110, 230),
    RGBColor(32, 135, 215),
    RGBColor(24, 160, 110),
    RGBColor(0, 175, 190),
    RGBColor(185, 90, 180),
    GRAY,
    RGBColor(200, 155, 20),
];

/// The mapping from values to positions on an axis.
#[derive(Clone, Copy, PartialEq)]
pub enum Scale {
    FromZero,
    /// A linear scale that starts at the lowest value.
    Span,
    Log,
    /// A percentile scale on which 90, 99 and 99.9 are evenly spaced.
    Nines,
}

impl Scale {
    fn position(self, value: f64) -> f64 {
        match self {
            Self::FromZero | Self::Span => value,
            Self::Log => value.log10(),
            Self::Nines => -(1.0 - value / 100.0).log10(),
        }
    }

    fn label(self, position: f64) -> String {
        let value = match self {
            Self::FromZero | Self::Span => position,
            Self::Log => 10_f64.powf(position),
            Self::Nines => 100.0 - 100.0 / 10_f64.powf(position),
        };
        ((value * 1000.0).round() / 1000.0).to_string()
    }

    /// Returns a range that includes all `positions` and is not empty.
    fn range(self, positions: impl Iterator<Item = f64> + Clone) -> Range<f64> {
        let min = positions.clone().reduce(f64::min).unwrap_or_default();
        let max = positions.reduce(f64::max).unwrap_or_default();
        let (start, end) = match self {
            Self::FromZero => (0.0, max * 1.05),
            Self::Span => (min, max),
            Self::Log | Self::Nines => (min.floor(), (max - 1e-6).ceil()),
        };
        start..if end > start { end } else { start + 1.0 }
    }

    /// Returns the maximum number of labels, which allows only powers of ten on a log scale.
    fn label_count(self, range: &Range<f64>) -> usize {
        match self {
            Self::FromZero | Self::Span => 7,
            Self::Log | Self::Nines => (range.end - range.start) as usize + 1,
        }
    }
}

/// A line through `(x, y)` points. Lines of the same name share their entry in the legend.
pub struct Line {
    pub name: String,
    pub color: RGBColor,
    pub points: Vec<(f64, f64)>,
}

/// A line chart. Each axis has a title and a scale.
pub struct LineChart<'a> {
    pub x: (&'a str, Scale),
    pub y: (&'a str, Scale),
    pub lines: Vec<Line>,
    /// The ranges of a linear x-axis to shade.
    pub bands: &'a [Range<f64>],
}

impl LineChart<'_> {
    /// Draws the chart with its legend. Omits the points that have no position on the axes.
    pub fn draw(mut self, caption: &str) -> Result<Html, Error> {
        let ((x_title, x_scale), (y_title, y_scale)) = (self.x, self.y);
        for line in &mut self.lines {
            for (x, y) in &mut line.points {
                (*x, *y) = (x_scale.position(*x), y_scale.position(*y));
            }
            line.points.retain(|(x, y)| x.is_finite() && y.is_finite());
        }
        let points = self.lines.iter().flat_map(|line| &line.points);
        let x_range = x_scale.range(points.clone().map(|point| point.0));
        let y_range = y_scale.range(points.map(|point| point.1));

        let legend = self.lines.iter().map(|line| (line.name.as_str(), line.color));
        figure(caption, legend.collect(), LINE_CHART_HEIGHT, |area| {
            let mut chart = ChartBuilder::on(area)
                .margin(10)
                .margin_right(20)
                .x_label_area_size(40)
                .y_label_area_size(65)
                .build_cartesian_2d(x_range.clone(), y_range.clone())?;
            chart
                .configure_mesh()
                .max_light_lines(0)
                .bold_line_style(GRAY.mix(0.25))
                .axis_style(GRAY)
                .label_style(FONT)
                .x_desc(x_title)
                .y_desc(y_title)
                .x_labels(x_scale.label_count(&x_range))
                .y_labels(y_scale.label_count(&y_range))
                .x_label_formatter(&|x| x_scale.label(*x))
                .y_label_formatter(&|y| y_scale.label(*y))
                .draw()?;

            let is_visible =
                |band: &&Range<f64>| band.end > x_range.start && band.start < x_range.end;
            chart.draw_series(self.bands.iter().filter(is_visible).map(|band| {
                let corners =
                    [(band.start, y_range.end), (band.end.min(x_range.end), y_range.start)];
                Rectangle::new(corners, RED.mix(0.15).filled())
            }))?;

            for Line { color, points, .. } in &self.lines {
                let marker = if points.len() <= MAX_MARKERS { 2 } else { 0 };
                let style = color.filled().stroke_width(2);
                chart.draw_series(LineSeries::new(points.clone(), style).point_size(marker))?;
            }
            Ok(())
        })
    }
}

/// A horizontal bar of stacked segments.
pub struct Bar {
    pub name: String,
    pub segments: Vec<(RGBColor, f64)>,
    /// The minimum and the maximum, which are drawn as a whisker.
    pub range: Option<(f64, f64)>,
    /// The text at the end of the bar.
    pub text: String,
}

impl Bar {
    fn extent(&self) -> f64 {
        let length: f64 = self.segments.iter().map(|(_, value)| value).sum();
        length.max(self.range.map_or(0.0, |(_, max)| max))
    }
}

/// Draws bars that start at zero and share one scale.
pub fn bars(caption: &str, legend: Vec<(&str, RGBColor)>, bars: &[Bar]) -> Result<Html, Error> {
    // The text after the longest bar needs the last quarter.
    let x_range = Scale::FromZero.range(bars.iter().map(|bar| bar.extent() * 1.3));
    let longest_name = bars.iter().map(|bar| bar.name.len() as u32).max().unwrap_or_default();
    let font = |anchor| TextStyle::from(FONT).pos(Pos::new(anchor, VPos::Center));

    figure(caption, legend, BAR_ROW_HEIGHT * bars.len() as u32, |area| {
        let chart = ChartBuilder::on(area)
            .margin_left((7 * longest_name + 15).min(WIDTH / 2))
            .build_cartesian_2d(x_range, bars.len() as f64..0.0)?;

        for (row, bar) in bars.iter().enumerate() {
            let y = row as f64 + 0.5;
            let mut start = 0.0;
            for (color, value) in &bar.segments {
                let corners = [(start, y - 0.35), (start + value, y + 0.35)];
                chart.plotting_area().draw(&Rectangle::new(corners, color.filled()))?;
                start += value;
            }
            if let Some((min, max)) = bar.range {
                let whisker = PathElement::new([(min, y), (max, y)], BLACK.stroke_width(2));
                chart.plotting_area().draw(&whisker)?;
            }

            let (left, middle) = chart.backend_coord(&(0.0, y));
            let (right, _) = chart.backend_coord(&(bar.extent(), y));
            area.draw_text(&bar.name, &font(HPos::Right), (left - 6, middle))?;
            area.draw_text(&bar.text, &font(HPos::Left), (right + 6, middle))?;
        }
        Ok(())
    })
}

fn figure(
    caption: &str,
    mut legend: Vec<(&str, RGBColor)>,
    height: u32,
    draw: impl FnOnce(&DrawingArea<SVGBackend<'_>, Shift>) -> Result<(), Error>,
) -> Result<Html, Error> {
    let mut svg = String::new();
    draw(&SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area())?;

    legend.dedup();
    Ok(html! {
        figure {
            figcaption { (caption) }
            div role="img" aria-label=(caption) { (Html::from_already_escaped(svg)) }
            ul.legend {
                @for (name, RGBColor(red, green, blue)) in legend {
                    li { span style={ "background: rgb(" (red) "," (green) "," (blue) ")" } {} (name) }
                }
            }
        }
    })
}
