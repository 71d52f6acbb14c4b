//! The report sections that show throughput and latency before, during and after a node fault, and
//! the shards of a Redis Cluster.

use crate::report::shards;
use crate::results::{FaultPhaseResult, FaultResult};

use super::super::HtmlReport;
use super::super::markup::HtmlBuilder;
use super::super::numbers::{
    MISSING_VALUE, format_duration, format_integer, format_ratio, format_significant, kib_to_mib,
};
use super::super::table;
use super::heading;
use super::row_groups::{clients, setup_text};

impl HtmlReport<'_> {
    pub(in super::super) fn faults(&self, page: &mut HtmlBuilder) {
        if self.results.faults.is_empty() {
            return;
        }

        let description = "Client throughput and latency during a node fault. Each ratio is the \
            value during the fault divided by the mean of the values before and after it.";
        heading(page, "Faults", description);
        for fault in &self.results.faults {
            fault_summary(page, fault);
        }
        self.fault_timelines(page);
    }

    pub(in super::super) fn shards(&self, page: &mut HtmlBuilder) {
        let results = &self.results.shards;
        if results.is_empty() {
            return;
        }

        heading(page, "Shards", "The work and the faults of each shard during the whole run.");
        let rows: Vec<_> = results.iter().map(shards::cells).collect();
        table::draw(page, &shards::COLUMNS, &rows);
        for line in shards::fault_lines(results) {
            page.leaf("p", &[], line);
        }
    }
}

fn fault_summary(page: &mut HtmlBuilder, fault: &FaultResult) {
    page.tag("p", &[], |line| {
        line.leaf("strong", &[], &fault.what);
        let rate = fault
            .offered_per_s
            .map_or_else(String::new, |rate| format!(" at {} cycles/s", format_integer(rate)));
        line.text(format_args!(
            ": {}, {}{rate}, {}. Throughput ",
            fault.target,
            clients(fault.clients),
            setup_text(&fault.setup)
        ));
        line.leaf(
            "strong",
            &[],
            format_args!("{}\u{d7}", format_ratio(Some(fault.throughput_ratio))),
        );
        line.text(", acquire p99 ");
        line.leaf("strong", &[], format_args!("{}\u{d7}", format_ratio(Some(fault.p99_ratio))));
    });

    let phases = [
        ("before", Some(&fault.before)),
        ("during", Some(&fault.during)),
        ("after", fault.after.as_ref()),
    ];
    let rows: Vec<_> = phases
        .into_iter()
        .filter_map(|(name, phase)| phase.map(|phase| cells(name, phase)))
        .collect();
    let heads = [
        "",
        "duration",
        "cycles/s",
        "acquire p50 ms",
        "p99 ms",
        "p99.99 ms",
        "cycle p99 ms",
        "contended",
        "errors",
        "proxy MiB",
    ];
    table::draw(page, &heads, &rows);
}

fn cells(name: &str, phase: &FaultPhaseResult) -> Vec<String> {
    vec![
        name.to_owned(),
        format_duration(phase.seconds),
        format_integer(phase.pairs_per_s),
        format_significant(phase.acquire.p50_ms),
        format_significant(phase.acquire.p99_ms),
        format_significant(phase.acquire.p9999_ms),
        format_significant(phase.latency.p99_ms),
        format_integer(phase.contended as f64),
        format_integer(phase.errors.iter().map(|error| error.count).sum::<u64>() as f64),
        phase.proxy_rss_kib.map_or_else(
            || MISSING_VALUE.to_owned(),
            |kib| format_significant(kib_to_mib(kib as f64)),
        ),
    ]
}
