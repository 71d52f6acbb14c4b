//! The report section that compares setups with different numbers of threads, nodes, proxies,
//! waiters or held locks.

use crate::results::{ClosedLoopResult, ServerSetup};

use super::super::HtmlReport;
use super::super::bar_chart::{self, Bar};
use super::super::markup::HtmlBuilder;
use super::super::numbers::{
    MISSING_VALUE, format_integer, format_optional, format_significant, kib_to_mib,
};
use super::super::table;
use super::row_groups::{clients, setup_text};
use super::{figure, heading, plots};

/// A numeric setup parameter, such as the node count, whose effect on performance is plotted.
struct SetupDimension {
    caption: &'static str,
    number: fn(&ServerSetup) -> u64,
    /// A function that masks this parameter, so that the remaining settings can be compared.
    other_settings: fn(ServerSetup) -> ServerSetup,
}

impl SetupDimension {
    /// Returns whether the rows differ at most in this dimension.
    fn are_comparable(&self, one: &ClosedLoopResult, other: &ClosedLoopResult) -> bool {
        one.target == other.target
            && one.clients == other.clients
            && (self.other_settings)(one.setup.clone())
                == (self.other_settings)(other.setup.clone())
    }
}

const DIMENSIONS: [SetupDimension; 5] = [
    SetupDimension {
        caption: "threads",
        number: |setup| setup.threads.into(),
        other_settings: |setup| ServerSetup { threads: setup.threads.min(1), ..setup },
    },
    SetupDimension {
        caption: "nodes",
        number: |setup| setup.nodes.into(),
        other_settings: |setup| ServerSetup { nodes: 0, ..setup },
    },
    SetupDimension {
        caption: "proxies",
        number: |setup| setup.proxies.into(),
        other_settings: |setup| ServerSetup { proxies: 0, ..setup },
    },
    SetupDimension {
        caption: "waiters on other proxies",
        number: |setup| setup.waiters.into(),
        other_settings: |setup| ServerSetup { waiters: 0, ..setup },
    },
    SetupDimension {
        caption: "other locks held",
        number: |setup| setup.held,
        other_settings: |setup| ServerSetup { held: 0, ..setup },
    },
];

/// Result rows whose setups differ in only one parameter.
struct SetupSeries<'a> {
    dimension: &'static SetupDimension,
    rows: Vec<&'a ClosedLoopResult>,
}

impl HtmlReport<'_> {
    pub(in super::super) fn setups(&self, page: &mut HtmlBuilder) {
        let groups = self.groups();
        let others = self.other_rows();
        if others.is_empty() {
            return;
        }

        heading(
            page,
            "Other setups",
            "The same workload with different numbers of threads, nodes, proxies or held locks.",
        );
        plots(page, |page| {
            for group in &groups {
                self.group(page, group);
            }
        });

        let rows: Vec<_> = others.into_iter().map(cells).collect();
        let heads = [
            "setup",
            "target",
            "clients",
            "cycles/s",
            "p99 ms",
            "CPU \u{b5}s/cycle",
            "proxy CPU",
            "Redis CPU",
            "proxy MiB",
        ];
        table::draw(page, &heads, &rows);
    }

    fn groups(&self) -> Vec<SetupSeries<'_>> {
        let mut groups: Vec<SetupSeries<'_>> = Vec::new();
        for dimension in &DIMENSIONS {
            for row in &self.results.rows {
                let alike = |other: &ClosedLoopResult| dimension.are_comparable(other, row);
                let is_known = groups
                    .iter()
                    .any(|group| std::ptr::eq(group.dimension, dimension) && alike(group.rows[0]));
                let mut rows: Vec<&ClosedLoopResult> =
                    self.results.rows.iter().filter(|other| alike(other)).collect();
                if !is_known && rows.len() > 1 {
                    rows.sort_by_key(|row| (dimension.number)(&row.setup));
                    groups.push(SetupSeries { dimension, rows });
                }
            }
        }
        groups
    }

    fn group(&self, page: &mut HtmlBuilder, SetupSeries { dimension, rows }: &SetupSeries<'_>) {
        let first = rows[0];
        let style = self.palette.for_target(&rows[0].target);
        let name = |row: &ClosedLoopResult| format_integer((dimension.number)(&row.setup) as f64);

        let mut bars = Vec::new();
        for row in rows {
            let bar =
                Bar::single(&name(row), style, row.pairs_per_s, format_integer(row.pairs_per_s));
            bars.push(Bar { range: Some((row.pairs_per_s_least, row.pairs_per_s_most)), ..bar });
        }
        let caption = format!(
            "Throughput by {}: {}, {}",
            dimension.caption,
            first.target,
            clients(first.clients)
        );
        figure(page, &caption, "cycles/s; whiskers show the minimum and maximum", |page| {
            bar_chart::draw(page, &caption, &bars);
        });

        let mut bars = Vec::new();
        for row in rows {
            if let Some(us) = row.cpu.proxy_us_per_pair {
                bars.push(Bar::single(&name(row), style, us, format_significant(us)));
            }
        }
        if bars.len() > 1 {
            let caption = format!(
                "Proxy CPU time by {}: {}, {}",
                dimension.caption,
                first.target,
                clients(first.clients)
            );
            figure(page, &caption, "\u{b5}s per cycle", |page| {
                bar_chart::draw(page, &caption, &bars)
            });
        }
    }
}

fn cells(row: &ClosedLoopResult) -> Vec<String> {
    vec![
        setup_text(&row.setup),
        row.target.clone(),
        format_integer(f64::from(row.clients)),
        format_integer(row.pairs_per_s),
        format_significant(row.latency.p99_ms),
        format_optional(row.cpu_us_per_pair),
        format_optional(row.cpu.proxy_us_per_pair),
        format_optional(row.cpu.redis_us_per_pair),
        row.proxy_rss_kib.map_or_else(
            || MISSING_VALUE.to_owned(),
            |kib| format_significant(kib_to_mib(kib as f64)),
        ),
    ]
}
