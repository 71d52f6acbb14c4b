//! Renders `results.json` as a self-contained HTML page that needs no network access or JavaScript.
//!
//! - [`sections`] writes the sections of the page.
//! - [`markup`] and [`numbers`] format text.
//! - [`scale`], [`line_chart`], [`bar_chart`], [`table`] and [`series_style`] draw the charts and
//!   tables.

use crate::results::BenchResults;

mod bar_chart;
mod line_chart;
mod markup;
mod numbers;
mod scale;
mod sections;
mod series_style;
mod table;

#[cfg(test)]
mod tests;

use markup::HtmlBuilder;
use series_style::StylePalette;

const STYLE: &str = include_str!("style.css");

/// The benchmark results and series styles from which the report's sections are rendered.
struct HtmlReport<'a> {
    results: &'a BenchResults,
    palette: StylePalette,
}

/// Renders the complete HTML report.
pub fn page(results: &BenchResults) -> String {
    let rows = results.rows.iter().map(|row| row.target.as_str());
    let targets = rows.chain(results.timelines.iter().map(|timeline| timeline.target.as_str()));
    let report = HtmlReport {
        results,
        palette: StylePalette::new(
            targets.chain(results.open_loop.iter().map(|open| open.target.as_str())),
        ),
    };

    let mut markup = HtmlBuilder::default();
    markup.tag("html", &[("lang", &"en")], |html| {
        html.tag("head", &[], |head| {
            head.void("meta", &[("charset", &"utf-8")]);
            head.void(
                "meta",
                &[("name", &"viewport"), ("content", &"width=device-width, initial-scale=1")],
            );
            head.leaf(
                "title",
                &[],
                format_args!(
                    "redlockd benchmark report, {}",
                    numbers::format_timestamp(&results.run.started)
                ),
            );
            head.style(STYLE);
        });
        html.tag("body", &[], |body| report.write_sections(body));
    });
    markup.finish()
}

impl HtmlReport<'_> {
    fn write_sections(&self, body: &mut HtmlBuilder) {
        self.summary(body);
        self.goals(body);
        self.throughput(body);
        self.latency(body);
        self.cpu(body);
        self.redis_and_fairness(body);
        self.open_loop(body);
        self.faults(body);
        self.shards(body);
        self.setups(body);
        self.timelines(body);
        self.errors(body);
        self.methodology(body);
    }
}
