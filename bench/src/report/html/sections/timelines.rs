//! The report's plots of throughput, latency and proxy memory over time.

use crate::results::{Timeline, TimelineEventKind, TimelineSample};

use super::super::HtmlReport;
use super::super::line_chart::{DataPoint, DataSeries, FaultBand, LineChart};
use super::super::markup::HtmlBuilder;
use super::super::numbers::kib_to_mib;
use super::super::scale::ChartAxis;
use super::{figure, heading};

/// The maximum number of points per line. More would not be distinguishable in the plot.
const MAX_POINTS: usize = 600;

/// The distance between two points, in sample intervals, above which the line is interrupted to
/// show missing samples.
const GAP_FACTOR: f64 = 2.5;

/// A function that extracts the plotted value from a sample.
type SampleGetter = fn(&TimelineSample) -> Option<f64>;

/// Timelines that have the same title and are drawn in the same plot.
struct TimelineGroup<'a> {
    title: &'a str,
    timelines: Vec<&'a Timeline>,
}

impl TimelineGroup<'_> {
    fn has_fault(&self) -> bool {
        self.timelines.iter().any(|timeline| !timeline.marks.is_empty())
    }

    fn values(&self, of: SampleGetter) -> impl Iterator<Item = f64> {
        self.timelines.iter().flat_map(move |timeline| timeline.samples.iter().filter_map(of))
    }
}

impl HtmlReport<'_> {
    /// Plots the timelines that contain an injected fault.
    pub(super) fn fault_timelines(&self, page: &mut HtmlBuilder) {
        for group in self.timeline_groups().iter().filter(|group| group.has_fault()) {
            self.draw_timeline_group(page, group);
        }
    }

    /// Writes the section with the timelines that the fault section does not show.
    pub(in super::super) fn timelines(&self, page: &mut HtmlBuilder) {
        let groups = self.timeline_groups();
        let shown: Vec<_> = groups
            .iter()
            .filter(|group| !group.has_fault() || self.results.faults.is_empty())
            .collect();
        if shown.is_empty() {
            return;
        }

        let description = "Each target runs only during its own measurement windows and is idle in \
            between. Times are relative to the start of the benchmark.";
        heading(page, "Timelines", description);
        for group in shown {
            self.draw_timeline_group(page, group);
        }
    }

    fn timeline_groups(&self) -> Vec<TimelineGroup<'_>> {
        let mut groups: Vec<TimelineGroup<'_>> = Vec::new();
        for timeline in
            self.results.timelines.iter().filter(|timeline| !timeline.samples.is_empty())
        {
            match groups.iter_mut().find(|group| group.title == timeline.title) {
                Some(group) => group.timelines.push(timeline),
                None => {
                    groups.push(TimelineGroup { title: &timeline.title, timelines: vec![timeline] })
                }
            }
        }
        groups
    }

    fn draw_timeline_group(&self, page: &mut HtmlBuilder, group: &TimelineGroup<'_>) {
        let throughput: SampleGetter = |sample| Some(sample.pairs_per_s);
        let p99: SampleGetter = |sample| sample.p99_ms;
        let memory: SampleGetter = |sample| sample.proxy_rss_kib.map(|kib| kib_to_mib(kib as f64));
        let values = |of| group.values(of);

        self.plot_over_time(
            page,
            group,
            "Throughput",
            throughput,
            ChartAxis::from_zero("cycles/s", values(throughput)),
        );
        self.plot_over_time(
            page,
            group,
            "p99",
            p99,
            ChartAxis::from_zero("cycle p99, ms", values(p99)),
        );
        if values(memory).count() > 1 {
            let axis = ChartAxis::from_zero("resident memory, MiB", values(memory));
            self.plot_over_time(page, group, "Proxy memory", memory, axis);
        }
    }

    fn plot_over_time(
        &self,
        page: &mut HtmlBuilder,
        group: &TimelineGroup<'_>,
        what: &str,
        of: SampleGetter,
        y: ChartAxis,
    ) {
        let lines = group.timelines.iter().map(|timeline| DataSeries {
            style: Some(self.palette.for_target(&timeline.target)),
            points: downsample(timeline, of),
            gap: Some(timeline.interval_s.max(spacing(timeline)) * GAP_FACTOR),
        });

        let samples = group.timelines.iter().flat_map(|timeline| &timeline.samples);
        let ends = samples.map(|sample| sample.at_s);
        let begins = group
            .timelines
            .iter()
            .filter_map(|timeline| Some(timeline.samples.first()?.at_s - timeline.interval_s));
        let from = begins.fold(f64::INFINITY, f64::min).max(0.0);
        let to = ends.fold(0.0, f64::max);

        let plot = LineChart {
            title: format!("{what} over time: {}", group.title),
            x: ChartAxis::span("seconds since the start of the benchmark", from, to),
            y,
            lines: lines.collect(),
            bands: bands(group, to),
            mark: None,
        };

        let description = match group.timelines[..] {
            [only] => only.target.as_str(),
            _ => "",
        };
        figure(page, &format!("{what}: {}", group.title), description, |page| {
            plot.draw_wide(page);
            self.legend(page, group.timelines.iter().map(|timeline| timeline.target.as_str()));
        });
    }
}

/// Returns a shaded band for each fault. A fault that does not end extends to `to`, the end of the
/// plot.
fn bands(group: &TimelineGroup<'_>, to: f64) -> Vec<FaultBand> {
    let mut marks: Vec<_> = group.timelines.iter().flat_map(|timeline| &timeline.marks).collect();
    marks.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));
    marks.dedup();

    let mut bands: Vec<FaultBand> = Vec::new();
    let mut open: Vec<usize> = Vec::new();
    for mark in marks {
        match mark.kind {
            TimelineEventKind::FaultBegins => {
                open.push(bands.len());
                bands.push(FaultBand { from: mark.at_s, to, label: mark.what.clone() });
            }
            // Close the most recently opened band.
            TimelineEventKind::FaultEnds => {
                if let Some(index) = open.pop() {
                    bands[index].to = mark.at_s;
                }
            }
        }
    }
    bands
}

/// Returns the number of consecutive samples that are averaged into one point.
fn samples_per_point(timeline: &Timeline) -> usize {
    timeline.samples.len().div_ceil(MAX_POINTS).max(1)
}

fn spacing(timeline: &Timeline) -> f64 {
    timeline.interval_s * samples_per_point(timeline) as f64
}

/// Averages consecutive samples so that the line has at most `MAX_POINTS` points.
fn downsample(timeline: &Timeline, of: SampleGetter) -> Vec<DataPoint> {
    let chunks = timeline.samples.chunks(samples_per_point(timeline));
    let points = chunks.filter_map(|samples| {
        let values: Vec<f64> = samples.iter().filter_map(of).collect();
        if values.is_empty() {
            return None;
        }

        let mean = values.iter().sum::<f64>() / values.len() as f64;
        Some(DataPoint { x: samples.last()?.at_s, y: mean, ..DataPoint::default() })
    });
    points.collect()
}
