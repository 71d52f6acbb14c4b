//! The report section that plots the latency of an acquire/release cycle by percentile.

use crate::results::{ClosedLoopResult, LatencySummary};

use super::super::HtmlReport;
use super::super::line_chart::{DataPoint, DataSeries, LineChart, SMALL};
use super::super::markup::HtmlBuilder;
use super::super::numbers::format_significant;
use super::super::scale::ChartAxis;
use super::row_groups::{clients, targets};
use super::{figure, heading, plots};

impl HtmlReport<'_> {
    pub(in super::super) fn latency(&self, page: &mut HtmlBuilder) {
        let mut by_clients = self.by_clients();
        by_clients.retain(|(_, rows)| rows.iter().any(|row| row.latency.count > 0));
        if by_clients.is_empty() {
            return;
        }

        let description = "Time from the start of the acquire to the end of the release, by \
            percentile. At the 99th percentile, 1% of the cycles took longer.";
        heading(page, "Latency", description);
        plots(page, |page| {
            for (number, rows) in by_clients {
                figure(page, &clients(number), "acquire and release", |page| {
                    self.percentiles(number, &rows).draw(page, SMALL);
                    self.legend(page, targets(&rows));
                });
            }
        });
    }

    fn percentiles(&self, number: u32, rows: &[&ClosedLoopResult]) -> LineChart {
        let rows = || rows.iter().filter(|row| row.latency.count > 0);
        let mut lines = Vec::new();
        for row in rows() {
            let style = Some(self.palette.for_target(&row.target));
            lines.push(DataSeries { style, points: points(&row.target, &row.latency), gap: None });
        }

        LineChart {
            title: format!("Latency by percentile, {}", clients(number)),
            x: ChartAxis::percentiles(),
            y: ChartAxis::log("ms", rows().flat_map(|row| curve(&row.latency)).map(|(_, ms)| ms)),
            lines,
            bands: Vec::new(),
            mark: None,
        }
    }
}

/// Returns `(percentile, milliseconds)` points up to the 99.99th percentile. Uses the summary
/// percentiles if the results have no curve.
fn curve(latency: &LatencySummary) -> Vec<(f64, f64)> {
    let summary = [
        (50.0, latency.p50_ms),
        (90.0, latency.p90_ms),
        (99.0, latency.p99_ms),
        (99.9, latency.p999_ms),
        (99.99, latency.p9999_ms),
    ];
    let curve = latency.curve.iter().map(|point| (point.percentile, point.ms));
    let curve: Vec<(f64, f64)> =
        if latency.curve.is_empty() { summary.to_vec() } else { curve.collect() };
    curve.into_iter().filter(|(percentile, _)| *percentile <= 99.99).collect()
}

fn points(target: &str, latency: &LatencySummary) -> Vec<DataPoint> {
    let points = curve(latency).into_iter();
    points
        .map(|(percentile, ms)| DataPoint {
            x: percentile,
            y: ms,
            range: None,
            tooltip: format!("{target}: {percentile} % within {} ms", format_significant(ms)),
        })
        .collect()
}
