//! The report section that shows the CPU time per acquire/release cycle, split by type of process.

use crate::results::ClosedLoopResult;

use super::super::HtmlReport;
use super::super::bar_chart::{self, Bar, BarSegment};
use super::super::markup::HtmlBuilder;
use super::super::numbers::format_significant;
use super::row_groups::clients;
use super::{figure, heading, plots};

/// The CSS class and label of each type of process.
const PROCESS_KINDS: [(&str, &str); 4] =
    [("client", "client"), ("proxy", "proxy"), ("redis", "Redis"), ("etcd", "etcd")];

impl HtmlReport<'_> {
    pub(in super::super) fn cpu(&self, page: &mut HtmlBuilder) {
        let mut by_clients = self.by_clients();
        for (_, rows) in &mut by_clients {
            rows.retain(|row| row.cpu_us_per_pair.is_some());
        }
        by_clients.retain(|(_, rows)| !rows.is_empty());
        if by_clients.is_empty() {
            return;
        }

        heading(
            page,
            "CPU",
            "User and system CPU time of all processes per acquire/release cycle, in microseconds.",
        );
        legend(page);
        plots(page, |page| {
            for (number, rows) in by_clients {
                let caption = clients(number);
                figure(page, &caption, "\u{b5}s of CPU per cycle", |page| {
                    bar_chart::draw(
                        page,
                        &format!("CPU per cycle, {caption}"),
                        &rows.iter().map(|row| bar(row)).collect::<Vec<_>>(),
                    );
                });
            }
        });
    }
}

fn legend(page: &mut HtmlBuilder) {
    page.tag("ul", &[("class", &"legend")], |list| {
        for (class, name) in PROCESS_KINDS {
            list.tag("li", &[("class", &class)], |item| {
                item.leaf("span", &[("class", &"swatch")], "");
                item.text(if class == "client" {
                    "client, including the load generator"
                } else {
                    name
                });
            });
        }
    });
}

fn bar(row: &ClosedLoopResult) -> Bar {
    let cpu = &row.cpu;
    let figures = [
        cpu.client_us_per_pair,
        cpu.proxy_us_per_pair,
        cpu.redis_us_per_pair,
        cpu.etcd_us_per_pair,
    ];
    let parts = PROCESS_KINDS.iter().zip(figures).filter_map(|((class, name), figure)| {
        let figure = figure?;
        let tip = format!("{}, {name}: {} \u{b5}s", row.target, format_significant(figure));
        Some(BarSegment { class: (*class).to_owned(), value: figure, tooltip: tip })
    });

    let text = format_significant(row.cpu_us_per_pair.unwrap_or_default());
    Bar { name: row.target.clone(), segments: parts.collect(), range: None, text }
}
