//! The sections of the HTML report. A section is omitted if it has no data.

mod cpu;
mod errors;
mod faults;
mod goals;
mod latency;
mod open_loop;
mod redis_and_fairness;
mod row_groups;
mod setups;
mod summary;
mod throughput;
mod timelines;

use super::HtmlReport;
use super::markup::HtmlBuilder;
use super::series_style::{SeriesStyle, legend};

/// Writes a section heading, followed by `description` unless that is empty.
fn heading(page: &mut HtmlBuilder, text: &str, description: &str) {
    page.leaf("h2", &[], text);
    if !description.is_empty() {
        page.leaf("p", &[("class", &"soft")], description);
    }
}

/// Wraps plots in a container that places them side by side on wide screens.
fn plots(page: &mut HtmlBuilder, inside: impl FnOnce(&mut HtmlBuilder)) {
    page.tag("div", &[("class", &"plots")], inside);
}

/// Wraps a plot in a `<figure>` element with a caption.
fn figure(
    page: &mut HtmlBuilder,
    caption: &str,
    description: &str,
    inside: impl FnOnce(&mut HtmlBuilder),
) {
    page.tag("figure", &[], |figure| {
        figure.tag("figcaption", &[], |text| {
            text.text(caption);
            if !description.is_empty() {
                text.leaf("small", &[], description);
            }
        });
        inside(figure);
    });
}

impl HtmlReport<'_> {
    /// Draws a legend for the given targets, in order and without duplicates.
    fn legend<'a>(&self, page: &mut HtmlBuilder, targets: impl IntoIterator<Item = &'a str>) {
        let mut named: Vec<(&str, SeriesStyle)> = Vec::new();
        for target in targets {
            if !named.iter().any(|(known, _)| *known == target) {
                named.push((target, self.palette.for_target(target)));
            }
        }
        // A single target needs no legend, because the caption names it.
        if named.len() > 1 {
            legend(page, named);
        }
    }
}
