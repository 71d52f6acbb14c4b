//! Assigns each benchmark target a color and a marker shape that stay the same in every plot.

use super::markup::{HtmlBuilder, SvgLength};

/// The targets that have a fixed style. Other targets get the remaining styles in order of
/// appearance.
const FIXED_STYLE_TARGETS: [&str; 6] = ["unary", "stream", "direct", "rslock", "etcd", "tonic"];

/// The number of distinct series styles.
const STYLE_COUNT: usize = 8;

/// The color and marker shape of one data series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeriesStyle(usize);

/// The assignment of series styles to the targets in a report.
#[derive(Clone, Debug, Default)]
pub struct StylePalette {
    others: Vec<String>,
}

impl StylePalette {
    /// Assigns styles to the given targets.
    pub fn new<'a>(targets: impl IntoIterator<Item = &'a str>) -> Self {
        let mut others = Vec::new();
        for target in targets {
            if !FIXED_STYLE_TARGETS.contains(&target) && !others.iter().any(|other| other == target)
            {
                others.push(target.to_owned());
            }
        }
        Self { others }
    }

    /// Returns the series style of `target`.
    pub fn for_target(&self, target: &str) -> SeriesStyle {
        if let Some(index) = FIXED_STYLE_TARGETS.iter().position(|known| *known == target) {
            return SeriesStyle::from_index(index);
        }

        let index = self.others.iter().position(|other| other == target).unwrap_or_default();
        SeriesStyle::from_index(FIXED_STYLE_TARGETS.len() + index)
    }
}

impl SeriesStyle {
    /// Returns the style with the given index, for a series that does not represent a target.
    pub fn from_index(number: usize) -> Self {
        Self(number % STYLE_COUNT)
    }

    /// Returns the CSS class that sets this style's color.
    pub fn class(self) -> String {
        format!("c{}", self.0 + 1)
    }

    /// Draws this style's marker at `(x, y)`. The marker inherits the color of its parent element.
    pub fn draw_marker(self, svg: &mut HtmlBuilder, x: f64, y: f64) {
        // Every shape is about the size of a circle of radius 4.
        let outline = match self.0 % 4 {
            0 => format!("M{} {}a4 4 0 1 0 8 0a4 4 0 1 0-8 0z", SvgLength(x - 4.0), SvgLength(y)),
            1 => format!("M{} {}h7v7h-7z", SvgLength(x - 3.5), SvgLength(y - 3.5)),
            2 => format!("M{} {}l4.6 8h-9.2z", SvgLength(x), SvgLength(y - 5.0)),
            _ => format!("M{} {}l5 5l-5 5l-5-5z", SvgLength(x), SvgLength(y - 5.0)),
        };
        svg.void("path", &[("d", &outline)]);
    }
}

/// Draws a legend that shows each name next to its marker.
pub fn legend<'a>(page: &mut HtmlBuilder, names: impl IntoIterator<Item = (&'a str, SeriesStyle)>) {
    page.tag("ul", &[("class", &"legend")], |list| {
        for (name, style) in names {
            list.tag("li", &[("class", &style.class())], |item| {
                item.tag(
                    "svg",
                    &[
                        ("viewBox", &"0 0 14 14"),
                        ("width", &14),
                        ("height", &14),
                        ("aria-hidden", &"true"),
                    ],
                    |svg| {
                        svg.tag("g", &[("class", &"points")], |points| {
                            style.draw_marker(points, 7.0, 7.0)
                        });
                    },
                );
                item.text(name);
            });
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_style_does_not_depend_on_order() {
        let one = StylePalette::new(["etcd", "mine", "unary"]);
        let other = StylePalette::new(["unary"]);
        assert_eq!(one.for_target("unary"), other.for_target("unary"));
        let all: Vec<String> = ["unary", "stream", "direct", "rslock", "etcd", "tonic", "mine"]
            .map(|target| one.for_target(target).class())
            .to_vec();
        let mut different = all.clone();
        different.sort();
        different.dedup();
        assert_eq!(different.len(), all.len(), "{all:?}");
    }
}
