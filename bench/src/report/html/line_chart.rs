//! Draws line charts as SVG.

use super::markup::{HtmlBuilder, SvgLength};
use super::scale::ChartAxis;
use super::series_style::SeriesStyle;

/// An upper estimate of the width and height of one character, in SVG units.
const MAX_CHAR_SIZE: (f64, f64) = (7.6, 13.0);

/// The margin above the plot area, which contains the title of the y-axis.
const MARGIN_TOP: f64 = 28.0;
const MARGIN_RIGHT: f64 = 16.0;
const MARGIN_BOTTOM: f64 = 42.0;

/// The maximum number of points for which a line gets markers. More markers would overlap.
const MAX_MARKERS: usize = 40;

/// The size of a chart in SVG units. The browser scales the chart, including its text, to the
/// available space.
#[derive(Clone, Copy, Debug)]
pub struct ChartSize {
    /// The width of the SVG view box.
    pub width: f64,
    /// The height of the SVG view box.
    pub height: f64,
}

/// The size of a chart that is shown next to other charts or on a narrow screen.
pub const SMALL: ChartSize = ChartSize { width: 480.0, height: 290.0 };

/// The size of a chart that spans the full page width.
pub const WIDE: ChartSize = ChartSize { width: 1_000.0, height: 290.0 };

/// A data point in a line chart.
#[derive(Clone, Debug, Default)]
pub struct DataPoint {
    /// The value on the horizontal axis.
    pub x: f64,
    /// The value on the vertical axis.
    pub y: f64,
    /// The minimum and maximum measurements, drawn as a vertical range bar.
    pub range: Option<(f64, f64)>,
    /// The text shown when the pointer hovers over the point.
    pub tooltip: String,
}

/// A data series, drawn as a line through its points.
#[derive(Clone, Debug)]
pub struct DataSeries {
    /// The line's color and marker shape. `None` draws a faint reference line.
    pub style: Option<SeriesStyle>,
    /// The data points, in ascending order of `x`.
    pub points: Vec<DataPoint>,
    /// The maximum `x` distance between points that are connected. `None` connects all points.
    pub gap: Option<f64>,
}

/// A shaded time range that marks an injected fault.
#[derive(Clone, Debug)]
pub struct FaultBand {
    /// The start of the fault on the x-axis.
    pub from: f64,
    /// The end of the fault on the x-axis.
    pub to: f64,
    /// The description of the fault, drawn inside the band.
    pub label: String,
}

/// A line chart with its axes, data series and annotations.
#[derive(Clone, Debug)]
pub struct LineChart {
    /// The chart's accessible name for screen readers.
    pub title: String,
    /// The horizontal axis.
    pub x: ChartAxis,
    /// The vertical axis.
    pub y: ChartAxis,
    /// The data series to draw.
    pub lines: Vec<DataSeries>,
    /// The time ranges to shade as faults.
    pub bands: Vec<FaultBand>,
    /// The x position and label of an optional vertical marker line.
    pub mark: Option<(f64, String)>,
}

/// The position of a chart's plot area, used to convert data values to SVG coordinates.
struct ChartLayout<'a> {
    plot: &'a LineChart,
    size: ChartSize,
    left: f64,
}

impl LineChart {
    /// Draws the chart as an inline SVG element of the given size.
    pub fn draw(&self, page: &mut HtmlBuilder, size: ChartSize) {
        let left = 10.0 + MAX_CHAR_SIZE.0 * self.y.max_label_chars() as f64;
        let frame = ChartLayout { plot: self, size, left };
        let view = format!("0 0 {} {}", SvgLength(size.width), SvgLength(size.height));

        page.tag(
            "svg",
            &[
                ("class", &"plot"),
                ("viewBox", &view),
                ("role", &"img"),
                ("aria-label", &self.title),
            ],
            |svg| {
                frame.bands(svg);
                frame.axes(svg);
                frame.mark(svg);
                for line in &self.lines {
                    frame.line(svg, line);
                }
            },
        );
    }

    /// Draws a small and a wide version of the chart. CSS shows the one that fits the screen.
    pub fn draw_wide(&self, page: &mut HtmlBuilder) {
        page.tag("div", &[("class", &"narrow")], |page| self.draw(page, SMALL));
        page.tag("div", &[("class", &"wide")], |page| self.draw(page, WIDE));
    }
}

impl ChartLayout<'_> {
    fn x(&self, value: f64) -> f64 {
        self.left + (self.size.width - MARGIN_RIGHT - self.left) * self.plot.x.scale.position(value)
    }

    fn y(&self, value: f64) -> f64 {
        self.bottom() - (self.bottom() - MARGIN_TOP) * self.plot.y.scale.position(value)
    }

    fn bottom(&self) -> f64 {
        self.size.height - MARGIN_BOTTOM
    }

    fn axes(&self, svg: &mut HtmlBuilder) {
        let left = self.left;
        let right = self.size.width - MARGIN_RIGHT;
        let bottom = self.bottom();

        for (value, text) in &self.plot.y.ticks {
            let y = self.y(*value);
            draw_line(svg, "grid", (left, y), (right, y));
            label(svg, "end", (left - 6.0, y + 4.5), text);
        }
        for (value, text) in self.non_overlapping_ticks() {
            let x = self.x(*value);
            draw_line(svg, "grid", (x, bottom), (x, bottom + 5.0));
            label(svg, "middle", (x, bottom + 18.0), text);
        }

        draw_line(svg, "axis", (left, bottom), (right, bottom));
        label(svg, "start", (2.0, MAX_CHAR_SIZE.1), &self.plot.y.title);
        label(svg, "end", (right, self.size.height - 6.0), &self.plot.x.title);
    }

    /// Returns the x-axis ticks whose labels do not overlap the previous label.
    fn non_overlapping_ticks(&self) -> Vec<&(f64, String)> {
        let mut written_to = f64::NEG_INFINITY;
        let mut ticks = Vec::new();
        for tick in &self.plot.x.ticks {
            let x = self.x(tick.0);
            let half_width = tick.1.chars().count() as f64 * MAX_CHAR_SIZE.0 / 2.0;
            if x - half_width > written_to + MAX_CHAR_SIZE.0 {
                written_to = x + half_width;
                ticks.push(tick);
            }
        }
        ticks
    }

    fn bands(&self, svg: &mut HtmlBuilder) {
        for band in &self.plot.bands {
            let from = self.x(band.from);
            let to = self.x(band.to);
            let height = self.bottom() - MARGIN_TOP;
            let width = (to - from).max(1.0);
            let place: [(&str, &dyn std::fmt::Display); 4] = [
                ("x", &SvgLength(from)),
                ("y", &SvgLength(MARGIN_TOP)),
                ("width", &SvgLength(width)),
                ("height", &SvgLength(height)),
            ];
            svg.tag("g", &[("class", &"band")], |group| group.void("rect", &place));

            // Place the label at the bottom, because lines are usually higher, and shift it left so
            // that it is not clipped.
            let width = band.label.chars().count() as f64 * MAX_CHAR_SIZE.0;
            let x = (from + 5.0).min(self.size.width - MARGIN_RIGHT - width).max(self.left);
            label(svg, "start", (x, self.bottom() - 7.0), &band.label);
        }
    }

    fn mark(&self, svg: &mut HtmlBuilder) {
        let Some((value, text)) = &self.plot.mark else {
            return;
        };
        let x = self.x(*value);
        draw_line(svg, "mark", (x, MARGIN_TOP), (x, self.bottom()));
        let (anchor, x) =
            if x > self.size.width / 2.0 { ("end", x - 5.0) } else { ("start", x + 5.0) };
        label(svg, anchor, (x, MARGIN_TOP + MAX_CHAR_SIZE.1), text);
    }

    fn line(&self, svg: &mut HtmlBuilder, line: &DataSeries) {
        let class = line.style.map_or_else(|| "faint".to_owned(), SeriesStyle::class);
        svg.tag("g", &[("class", &class)], |group| {
            for stretch in line.points.chunk_by(|a, b| line.gap.is_none_or(|gap| b.x - a.x <= gap))
            {
                let places: Vec<String> = stretch
                    .iter()
                    .map(|point| {
                        format!("{},{}", SvgLength(self.x(point.x)), SvgLength(self.y(point.y)))
                    })
                    .collect();
                group.void("polyline", &[("class", &"line"), ("points", &places.join(" "))]);
            }

            if line.points.len() <= MAX_MARKERS
                && let Some(style) = line.style
            {
                for point in &line.points {
                    self.point(group, style, point);
                }
            }
        });
    }

    fn point(&self, svg: &mut HtmlBuilder, style: SeriesStyle, point: &DataPoint) {
        let x = self.x(point.x);
        let y = self.y(point.y);
        svg.tag("g", &[("class", &"points")], |group| {
            group.leaf("title", &[], &point.tooltip);
            if let Some((min, max)) = point.range {
                draw_line(group, "range", (x, self.y(min)), (x, self.y(max)));
            }
            style.draw_marker(group, x, y);
        });
    }
}

/// Draws a straight SVG line between two points.
pub fn draw_line(svg: &mut HtmlBuilder, class: &str, (x1, y1): (f64, f64), (x2, y2): (f64, f64)) {
    svg.void(
        "line",
        &[
            ("class", &class),
            ("x1", &SvgLength(x1)),
            ("y1", &SvgLength(y1)),
            ("x2", &SvgLength(x2)),
            ("y2", &SvgLength(y2)),
        ],
    );
}

/// Draws SVG text at `(x, y)` with the given `text-anchor`.
pub fn label(svg: &mut HtmlBuilder, anchor: &str, (x, y): (f64, f64), text: &str) {
    svg.leaf("text", &[("x", &SvgLength(x)), ("y", &SvgLength(y)), ("text-anchor", &anchor)], text);
}
