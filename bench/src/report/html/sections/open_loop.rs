//! The report section for open-loop tests, which plots throughput and latency against the offered
//! request rate.

use crate::report::labels;
use crate::results::{OpenLoopResult, RateStepResult};

use super::super::HtmlReport;
use super::super::line_chart::{DataPoint, DataSeries, LineChart, SMALL};
use super::super::markup::HtmlBuilder;
use super::super::numbers::{format_integer, format_optional, format_significant};
use super::super::scale::ChartAxis;
use super::super::table;
use super::row_groups::setup_text;
use super::{figure, heading, plots};

impl HtmlReport<'_> {
    pub(in super::super) fn open_loop(&self, page: &mut HtmlBuilder) {
        if self.results.open_loop.is_empty() {
            return;
        }

        let description = "Cycles start at a fixed average rate, whether or not earlier cycles \
            have finished. Latency is measured from the scheduled start time, so it includes \
            queueing delay.";
        heading(page, "Open-loop load", description);
        for open in &self.results.open_loop {
            self.one_open_loop(page, open);
        }
    }

    fn one_open_loop(&self, page: &mut HtmlBuilder, open: &OpenLoopResult) {
        page.tag("p", &[], |line| {
            line.leaf("strong", &[], &open.target);
            let most = format_integer(f64::from(open.clients));
            line.text(format_args!(
                ", {}; {} arrivals, at most {most} cycles in flight. {}",
                setup_text(&open.setup),
                open.arrivals,
                saturation_summary(open)
            ));
        });

        if open.steps.len() > 1 {
            plots(page, |page| self.open_loop_figures(page, open));
        }

        table::draw(
            page,
            &[
                "offered cycles/s",
                "achieved cycles/s",
                "acquire p50 ms",
                "p99 ms",
                "cycle p99 ms",
                "p99.99 ms",
                "contended",
                "cycles not started",
                "CPU \u{b5}s/cycle",
                "result",
            ],
            &open.steps.iter().map(cells).collect::<Vec<_>>(),
        );
    }

    fn open_loop_figures(&self, page: &mut HtmlBuilder, open: &OpenLoopResult) {
        figure(
            page,
            "Achieved throughput",
            "completed cycles/s; the dashed line is the offered rate",
            |page| {
                self.throughput_plot(open).draw(page, SMALL);
            },
        );

        figure(
            page,
            "Latency by offered rate",
            "from the scheduled start to the end of the release",
            |page| {
                latency(open).draw(page, SMALL);
                super::legend(
                    page,
                    PERCENTILES
                        .iter()
                        .enumerate()
                        .map(|(number, (name, _))| (*name, percentile_style(number))),
                );
            },
        );
    }

    fn throughput_plot(&self, open: &OpenLoopResult) -> LineChart {
        let mut achieved = Vec::new();
        let mut ideal = Vec::new();
        for step in &open.steps {
            let tooltip = format!(
                "achieved {} of {} offered cycles/s",
                format_integer(step.achieved_per_s),
                format_integer(step.offered_per_s)
            );
            achieved.push(DataPoint {
                x: step.offered_per_s,
                y: step.achieved_per_s,
                range: None,
                tooltip,
            });
            ideal.push(DataPoint {
                x: step.offered_per_s,
                y: step.offered_per_s,
                ..DataPoint::default()
            });
        }

        let steps = open.steps.iter();
        LineChart {
            title: format!("{}: achieved throughput by offered rate", open.target),
            x: offered_rate_axis(open),
            y: ChartAxis::from_zero(
                "achieved cycles/s",
                steps.flat_map(|step| [step.achieved_per_s, step.offered_per_s]),
            ),
            lines: vec![
                DataSeries { style: None, points: ideal, gap: None },
                DataSeries {
                    style: Some(self.palette.for_target(&open.target)),
                    points: achieved,
                    gap: None,
                },
            ],
            bands: Vec::new(),
            mark: saturation_marker(open),
        }
    }
}

type LatencyGetter = fn(&RateStepResult) -> f64;

const PERCENTILES: [(&str, LatencyGetter); 3] = [
    ("p50", |step| step.latency.p50_ms),
    ("p99", |step| step.latency.p99_ms),
    ("p99.99", |step| step.latency.p9999_ms),
];

/// Returns the series style of a percentile line. The offset avoids the colors of the main targets.
fn percentile_style(number: usize) -> super::SeriesStyle {
    super::SeriesStyle::from_index(number + 5)
}

fn offered_rate_axis(open: &OpenLoopResult) -> ChartAxis {
    ChartAxis::from_zero("offered cycles/s", open.steps.iter().map(|step| step.offered_per_s))
}

fn latency(open: &OpenLoopResult) -> LineChart {
    let mut lines = Vec::new();
    for (number, (name, of)) in PERCENTILES.iter().enumerate() {
        let mut points = Vec::new();
        for step in &open.steps {
            let tooltip = format!(
                "{name} at {} cycles/s: {} ms",
                format_integer(step.offered_per_s),
                format_significant(of(step))
            );
            points.push(DataPoint { x: step.offered_per_s, y: of(step), range: None, tooltip });
        }
        lines.push(DataSeries { style: Some(percentile_style(number)), points, gap: None });
    }

    LineChart {
        title: format!("{}: latency by offered rate", open.target),
        x: offered_rate_axis(open),
        y: ChartAxis::log(
            "ms",
            open.steps.iter().flat_map(|step| PERCENTILES.map(|(_, of)| of(step))),
        ),
        lines,
        bands: Vec::new(),
        mark: saturation_marker(open),
    }
}

fn saturation_marker(open: &OpenLoopResult) -> Option<(f64, String)> {
    let rate = open.knee.as_ref()?.pairs_per_s;
    Some((rate, format!("saturation: {}", format_integer(rate))))
}

fn saturation_summary(open: &OpenLoopResult) -> String {
    let Some(point) = &open.knee else {
        return String::new();
    };
    let beyond = point.not_carried_per_s.map_or_else(
        || "every tested rate was sustained".to_owned(),
        |rate| format!("{} cycles/s was not sustained", format_integer(rate)),
    );

    let at = format_integer(point.pairs_per_s);
    let p99 = format_significant(point.p99_ms);
    format!(
        "The highest sustained rate is {at} cycles/s, with an acquire p99 of {p99} ms; {beyond}. A \
         rate is sustained if {}.",
        point.rule
    )
}

fn cells(step: &RateStepResult) -> Vec<String> {
    vec![
        format_integer(step.offered_per_s),
        format_integer(step.achieved_per_s),
        format_significant(step.acquire.p50_ms),
        format_significant(step.acquire.p99_ms),
        format_significant(step.latency.p99_ms),
        format_significant(step.latency.p9999_ms),
        format_integer(step.contended as f64),
        format_integer(step.backlog as f64),
        format_optional(step.cpu_us_per_pair),
        labels::verdict(step).to_owned(),
    ]
}
