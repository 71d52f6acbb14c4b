//! Draws horizontal bar charts, plain or stacked, as SVG.

use super::line_chart::{draw_line, label};
use super::markup::{HtmlBuilder, SvgLength};
use super::series_style::SeriesStyle;

/// The width of a chart in SVG units. The height depends on the number of bars.
const WIDTH: f64 = 480.0;

/// The vertical distance between bars, in SVG units.
const ROW_HEIGHT: f64 = 32.0;
const BAR_HEIGHT: f64 = 20.0;

/// An upper estimate of the width of one character, in SVG units.
const MAX_CHAR_WIDTH: f64 = 7.6;

/// One colored segment of a stacked bar.
#[derive(Clone, Debug)]
pub struct BarSegment {
    /// The CSS class that sets the segment's color.
    pub class: String,
    /// The value that determines the segment's length.
    pub value: f64,
    /// The text shown when the pointer hovers over the segment.
    pub tooltip: String,
}

/// A labeled bar in a horizontal bar chart.
#[derive(Clone, Debug)]
pub struct Bar {
    /// The label to the left of the bar.
    pub name: String,
    /// The bar's segments, from left to right.
    pub segments: Vec<BarSegment>,
    /// The minimum and maximum measurements, drawn as whiskers.
    pub range: Option<(f64, f64)>,
    /// The formatted value, shown at the end of the bar.
    pub text: String,
}

impl Bar {
    /// Creates a bar with a single segment.
    pub fn single(name: &str, style: SeriesStyle, value: f64, text: String) -> Self {
        let part = BarSegment { class: style.class(), value, tooltip: format!("{name}: {text}") };
        Self { name: name.to_owned(), segments: vec![part], range: None, text }
    }

    fn length(&self) -> f64 {
        self.segments.iter().map(|part| part.value).sum()
    }

    fn extent(&self) -> f64 {
        self.range.map_or(0.0, |(_, max)| max).max(self.length())
    }
}

/// Draws a bar chart in which all bars start at zero and use the same scale.
pub fn draw(page: &mut HtmlBuilder, title: &str, bars: &[Bar]) {
    let left = 8.0 + max_text_width(bars, |bar| &bar.name);
    let available_width = WIDTH - left - 10.0 - max_text_width(bars, |bar| &bar.text);
    let longest = bars.iter().map(Bar::extent).fold(0.0, f64::max);
    let scale = if longest > 0.0 { available_width / longest } else { 0.0 };

    let view =
        format!("0 0 {} {}", SvgLength(WIDTH), SvgLength(ROW_HEIGHT * bars.len() as f64 + 4.0));
    page.tag(
        "svg",
        &[("class", &"plot"), ("viewBox", &view), ("role", &"img"), ("aria-label", &title)],
        |svg| {
            for (number, bar) in bars.iter().enumerate() {
                let top = ROW_HEIGHT * number as f64 + 4.0;
                label(svg, "end", (left - 6.0, top + 15.0), &bar.name);
                draw_bar(svg, bar, left, top, scale);
            }
            draw_line(svg, "axis", (left, 0.0), (left, ROW_HEIGHT * bars.len() as f64));
        },
    );
}

fn max_text_width(bars: &[Bar], text: fn(&Bar) -> &str) -> f64 {
    let chars = bars.iter().map(|bar| text(bar).chars().count()).max().unwrap_or_default();
    MAX_CHAR_WIDTH * chars as f64
}

fn draw_bar(svg: &mut HtmlBuilder, bar: &Bar, left: f64, top: f64, scale: f64) {
    let mut x = left;
    for part in &bar.segments {
        let width = part.value * scale;
        svg.tag("g", &[("class", &part.class)], |group| {
            group.leaf("title", &[], &part.tooltip);
            let x = SvgLength(x);
            let top = SvgLength(top);
            let width = SvgLength(width);
            group.void(
                "rect",
                &[
                    ("class", &"bar"),
                    ("x", &x),
                    ("y", &top),
                    ("width", &width),
                    ("height", &BAR_HEIGHT),
                ],
            );
        });
        x += width;
    }

    if let Some((min, max)) = bar.range {
        let middle = top + BAR_HEIGHT / 2.0;
        draw_line(svg, "whisker", (left + min * scale, middle), (left + max * scale, middle));
        for end in [min, max].map(|value| left + value * scale) {
            draw_line(svg, "whisker", (end, middle - 4.0), (end, middle + 4.0));
        }
    }

    label(svg, "start", (left + bar.extent() * scale + 7.0, top + 15.0), &bar.text);
}
