//! Selects the data for the charts of the HTML report.

use std::ops::Range;

use clap::ValueEnum;
use maud::Html;
use plotters::style::RGBColor;

use super::chart::{self, Bar, COLORS, Line, LineChart, Scale};
use crate::Error;
use crate::report::labels::{clients, number, setup};
use crate::results::{
    BenchResults, ClosedLoopResult, OpenLoopResult, RateStepResult, Timeline, TimelineEventKind,
    TimelineSample,
};
use crate::targets::BenchTarget;

/// The maximum number of points per timeline. More would not be distinguishable.
const MAX_POINTS: usize = 600;

/// The distance between two points, in sample intervals, above which a timeline is interrupted.
const GAP_FACTOR: f64 = 2.5;

/// The name and the color of each type of process.
const PROCESSES: [(&str, RGBColor); 4] = [
    ("load generator", COLORS[7]),
    ("proxy", COLORS[3]),
    ("Redis", COLORS[0]),
    ("etcd", COLORS[8]),
];

/// Returns the figures under their headings. A list can be empty.
pub fn all(results: &BenchResults) -> Result<[(&'static str, Vec<Html>); 3], Error> {
    let mut closed = Vec::new();
    let by_clients = group_by(&results.rows, |row| row.clients);
    if by_clients.len() > 1 {
        closed.push(throughput_by_clients(&results.rows)?);
    }
    for rows in by_clients {
        closed.extend(comparison(&rows)?);
    }

    let mut open = Vec::new();
    for result in results.open_loop.iter().filter(|open| open.steps.len() > 1) {
        open.extend(rates(result)?);
    }

    let mut over_time = Vec::new();
    for group in group_by(&results.timelines, |timeline| timeline.title.clone()) {
        over_time.extend(timelines(&group, &bands(results, &group))?);
    }
    Ok([
        ("Throughput, latency and CPU time", closed),
        ("Load at fixed rates", open),
        ("Timelines, with faults and outages shaded", over_time),
    ])
}

/// Groups the items with equal keys, in the order of their first appearance.
fn group_by<T, K: PartialEq>(items: &[T], key: impl Fn(&T) -> K) -> Vec<Vec<&T>> {
    let mut groups: Vec<Vec<&T>> = Vec::new();
    for item in items {
        match groups.iter_mut().find(|group| key(group[0]) == key(item)) {
            Some(group) => group.push(item),
            None => groups.push(vec![item]),
        }
    }
    groups
}

/// Returns the color of a target, which is the same in every chart.
fn color(target: &str) -> RGBColor {
    let index = BenchTarget::value_variants().iter().position(|known| known.name() == target);
    COLORS[index.unwrap_or_default() % COLORS.len()]
}

fn row_name(row: &ClosedLoopResult) -> String {
    format!("{}{}", row.target, setup(&row.setup))
}

fn throughput_by_clients(rows: &[ClosedLoopResult]) -> Result<Html, Error> {
    let lines = group_by(rows, row_name).into_iter().map(|mut rows| {
        rows.sort_by_key(|row| row.clients);
        let points = rows.iter().map(|row| (row.clients.into(), row.pairs_per_s)).collect();
        Line { name: row_name(rows[0]), color: color(&rows[0].target), points }
    });
    let (x, y) = (("clients", Scale::Log), ("cycles/s", Scale::FromZero));
    LineChart { x, y, lines: lines.collect(), bands: &[] }.draw("Throughput by client count")
}

/// Compares the throughput, the latency and the CPU time of rows with the same client count.
fn comparison(rows: &[&ClosedLoopResult]) -> Result<Vec<Html>, Error> {
    let (mut throughput, mut lines, mut cpu) = (Vec::new(), Vec::new(), Vec::new());
    for row in rows {
        let (name, color) = (row_name(row), color(&row.target));
        let ratio = row.ratio_to_rslock.map(|ratio| format!(" ({ratio:.2}\u{d7})"));
        throughput.push(Bar {
            name: name.clone(),
            segments: vec![(color, row.pairs_per_s)],
            range: Some((row.pairs_per_s_least, row.pairs_per_s_most)),
            text: number(row.pairs_per_s) + &ratio.unwrap_or_default(),
        });

        let curve = row.latency.curve.iter().filter(|point| point.percentile <= 99.99);
        let points = curve.map(|point| (point.percentile, point.ms)).collect();
        lines.push(Line { name: name.clone(), color, points });
        cpu.extend(cpu_bar(row));
    }

    let clients = clients(rows[0].clients);
    let (x, y) = (("percentile", Scale::Nines), ("ms", Scale::Log));
    let mut figures = vec![
        chart::bars(&format!("Cycles per second, {clients}"), vec![], &throughput)?,
        LineChart { x, y, lines, bands: &[] }.draw(&format!("Cycle latency, {clients}"))?,
    ];
    if !cpu.is_empty() {
        let caption = format!("CPU time per cycle in microseconds, {clients}");
        figures.push(chart::bars(&caption, PROCESSES.into(), &cpu)?);
    }
    Ok(figures)
}

fn cpu_bar(row: &ClosedLoopResult) -> Option<Bar> {
    let cpu = &row.cpu;
    let shares = [
        cpu.client_us_per_pair,
        cpu.proxy_us_per_pair,
        cpu.redis_us_per_pair,
        cpu.etcd_us_per_pair,
    ];
    let segments = PROCESSES.iter().zip(shares).filter_map(|((_, color), us)| Some((*color, us?)));
    let text = number(row.cpu_us_per_pair?);
    Some(Bar { name: row_name(row), segments: segments.collect(), range: None, text })
}

/// Plots the throughput and the latency of an open-loop test against the offered rate.
fn rates(open: &OpenLoopResult) -> Result<[Html; 2], Error> {
    let line = |name: &str, color, value: fn(&RateStepResult) -> f64| {
        let points = open.steps.iter().map(|step| (step.offered_per_s, value(step))).collect();
        Line { name: name.to_owned(), color, points }
    };
    let draw = |what, y, lines| {
        let chart = LineChart { x: ("offered cycles/s", Scale::FromZero), y, lines, bands: &[] };
        chart.draw(&format!("{what} of {} by offered rate", open.target))
    };

    let throughput = vec![
        line("offered", COLORS[7], |step| step.offered_per_s),
        line("achieved", color(&open.target), |step| step.achieved_per_s),
    ];
    let latency = vec![
        line("p50", COLORS[4], |step| step.latency.p50_ms),
        line("p99", COLORS[8], |step| step.latency.p99_ms),
        line("p99.99", COLORS[6], |step| step.latency.p9999_ms),
    ];
    Ok([
        draw("Throughput", ("cycles/s", Scale::FromZero), throughput)?,
        draw("Cycle latency", ("ms", Scale::Log), latency)?,
    ])
}

type SampleValue = fn(&TimelineSample) -> Option<f64>;

/// Plots timelines that share a title.
fn timelines(group: &[&Timeline], bands: &[Range<f64>]) -> Result<Vec<Html>, Error> {
    let plots: [(&str, &str, SampleValue); 3] = [
        ("Throughput", "cycles/s", |sample| Some(sample.pairs_per_s)),
        ("Cycle p99", "ms", |sample| sample.p99_ms),
        ("Proxy memory", "MiB", |sample| sample.proxy_rss_kib.map(|kib| kib as f64 / 1024.0)),
    ];

    let mut figures = Vec::new();
    for (what, unit, value) in plots {
        let lines: Vec<_> = group.iter().flat_map(|timeline| stretches(timeline, value)).collect();
        if !lines.is_empty() {
            let (x, y) = (("seconds since the start", Scale::Span), (unit, Scale::FromZero));
            let caption = format!("{what}: {}", group[0].title);
            figures.push(LineChart { x, y, lines, bands }.draw(&caption)?);
        }
    }
    Ok(figures)
}

/// Returns one line for each stretch of samples without a gap. Averages a long timeline.
fn stretches(timeline: &Timeline, value: SampleValue) -> Vec<Line> {
    let per_point = timeline.samples.len().div_ceil(MAX_POINTS).max(1);
    let mean = |samples: &[TimelineSample]| {
        let values: Vec<f64> = samples.iter().filter_map(value).collect();
        let sum = values.iter().copied().reduce(|sum, value| sum + value)?;
        Some((samples.last()?.at_s, sum / values.len() as f64))
    };
    let points: Vec<_> = timeline.samples.chunks(per_point).filter_map(mean).collect();

    let max_gap = timeline.interval_s * per_point as f64 * GAP_FACTOR;
    let line = |points: &[(f64, f64)]| Line {
        name: timeline.target.clone(),
        color: color(&timeline.target),
        points: points.to_vec(),
    };
    points.chunk_by(|one, next| next.0 - one.0 <= max_gap).map(line).collect()
}

/// Returns the periods of the injected faults of `group`, or else of the observed faults and
/// outages. A fault without an end lasts forever.
fn bands(results: &BenchResults, group: &[&Timeline]) -> Vec<Range<f64>> {
    let mut bands: Vec<Range<f64>> = Vec::new();
    for mark in group.iter().flat_map(|timeline| &timeline.marks) {
        match (mark.kind, bands.last_mut()) {
            (TimelineEventKind::FaultEnds, Some(band)) => band.end = mark.at_s,
            _ => bands.push(mark.at_s..f64::INFINITY),
        }
    }

    if bands.is_empty() {
        let faults = results.shards.iter().flat_map(|shard| &shard.faults);
        bands.extend(faults.map(|it| it.began_s..it.recovered_s.unwrap_or(f64::INFINITY)));
        bands.extend(results.outages.iter().map(|outage| outage.began_s..outage.ended_s));
    }
    bands
}
