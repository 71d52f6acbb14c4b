//! The report section that compares the throughput of the targets at each client count.

use crate::results::ClosedLoopResult;

use super::super::HtmlReport;
use super::super::bar_chart::{self, Bar};
use super::super::line_chart::{DataPoint, DataSeries, LineChart, SMALL};
use super::super::markup::HtmlBuilder;
use super::super::numbers::{format_integer, format_optional, format_ratio, format_significant};
use super::super::scale::ChartAxis;
use super::super::table;
use super::row_groups::{clients, setup_text, targets};
use super::{figure, heading, plots};

impl HtmlReport<'_> {
    pub(in super::super) fn throughput(&self, page: &mut HtmlBuilder) {
        let rows = self.main_rows();
        let Some(setup) = self.main_setup() else { return };
        heading(
            page,
            "Throughput",
            &format!("Acquire/release cycles per second with {}.", setup_text(setup)),
        );

        let has_rslock = rows.iter().any(|row| row.ratio_to_rslock.is_some());
        let bar_values = if has_rslock { "cycles/s and ratio to rslock" } else { "cycles/s" };
        plots(page, |page| {
            if self.by_clients().len() > 1 {
                figure(
                    page,
                    "Throughput by client count",
                    "median over all windows; bars show the minimum and maximum",
                    |page| {
                        self.plot_by_clients(&rows).draw(page, SMALL);
                        self.legend(page, targets(&rows));
                    },
                );
            }

            for (number, rows) in self.by_clients() {
                let caption = format!("Comparison with {}", clients(number));
                figure(
                    page,
                    &caption,
                    &format!("{bar_values}; whiskers show the minimum and maximum"),
                    |page| {
                        bar_chart::draw(
                            page,
                            &caption,
                            &rows.iter().map(|row| self.bar(row)).collect::<Vec<_>>(),
                        );
                    },
                );
            }
        });

        let mut columns = vec!["target", "clients", "cycles/s", "min to max"];
        columns.extend(has_rslock.then_some("vs. rslock"));
        columns.extend(["p50 ms", "p99 ms", "p99.9 ms", "contended", "CPU \u{b5}s/cycle"]);
        let rows: Vec<_> = rows.iter().map(|row| cells(row, has_rslock)).collect();
        table::draw(page, &columns, &rows);
    }

    fn plot_by_clients(&self, rows: &[&ClosedLoopResult]) -> LineChart {
        let mut lines = Vec::new();
        for target in targets(rows) {
            let mut points: Vec<DataPoint> =
                rows.iter().filter(|row| row.target == target).map(|row| point(row)).collect();
            points.sort_by(|a, b| a.x.total_cmp(&b.x));
            lines.push(DataSeries {
                style: Some(self.palette.for_target(target)),
                points,
                gap: None,
            });
        }

        let numbers: Vec<f64> =
            self.by_clients().iter().map(|(clients, _)| f64::from(*clients)).collect();
        LineChart {
            title: "Throughput by client count".to_owned(),
            x: ChartAxis::log_with_ticks("clients", &numbers),
            y: ChartAxis::from_zero(
                "cycles/s",
                rows.iter().flat_map(|row| [row.pairs_per_s, row.pairs_per_s_most]),
            ),
            lines,
            bands: Vec::new(),
            mark: None,
        }
    }

    fn bar(&self, row: &ClosedLoopResult) -> Bar {
        let times =
            row.ratio_to_rslock.map_or_else(String::new, |times| format!(" ({times:.2}\u{d7})"));
        let text = format!("{}{times}", format_integer(row.pairs_per_s));
        let bar =
            Bar::single(&row.target, self.palette.for_target(&row.target), row.pairs_per_s, text);
        Bar { range: Some((row.pairs_per_s_least, row.pairs_per_s_most)), ..bar }
    }
}

fn point(row: &ClosedLoopResult) -> DataPoint {
    let tooltip = format!(
        "{}, {}: {} cycles/s, {} to {}",
        row.target,
        clients(row.clients),
        format_integer(row.pairs_per_s),
        format_integer(row.pairs_per_s_least),
        format_integer(row.pairs_per_s_most)
    );
    let range = Some((row.pairs_per_s_least, row.pairs_per_s_most));
    DataPoint { x: f64::from(row.clients), y: row.pairs_per_s, range, tooltip }
}

fn cells(row: &ClosedLoopResult, has_rslock: bool) -> Vec<String> {
    let mut cells = vec![
        row.target.clone(),
        format_integer(f64::from(row.clients)),
        format_integer(row.pairs_per_s),
        format!(
            "{} to {}",
            format_integer(row.pairs_per_s_least),
            format_integer(row.pairs_per_s_most)
        ),
    ];
    cells.extend(has_rslock.then(|| format_ratio(row.ratio_to_rslock)));
    cells.extend([
        format_significant(row.latency.p50_ms),
        format_significant(row.latency.p99_ms),
        format_significant(row.latency.p999_ms),
        format_integer(row.contended as f64),
        format_optional(row.cpu_us_per_pair),
    ]);
    cells
}
