//! The report section that shows the Redis work per acquire/release cycle and the fairness between
//! clients.

use crate::report::labels::setup;
use crate::results::ClosedLoopResult;

use super::super::HtmlReport;
use super::super::markup::HtmlBuilder;
use super::super::numbers::{format_integer, format_optional, format_ratio};
use super::super::table;
use super::heading;

const COLUMNS: [&str; 9] = [
    "target",
    "clients",
    "commands/cycle",
    "scripts/cycle",
    "bytes in/cycle",
    "bytes out/cycle",
    "min cycles per client",
    "max cycles per client",
    "Jain\u{2019}s index",
];

impl HtmlReport<'_> {
    pub(in super::super) fn redis_and_fairness(&self, page: &mut HtmlBuilder) {
        if self.results.rows.is_empty() {
            return;
        }

        let description = "Commands and network traffic per acquire/release cycle, summed over all \
            Redis servers, and the distribution of cycles among the clients. A fairness index of 1 \
            means that all clients completed the same number of cycles.";
        heading(page, "Redis and fairness", description);
        table::draw(page, &COLUMNS, &self.results.rows.iter().map(cells).collect::<Vec<_>>());
    }
}

fn cells(row: &ClosedLoopResult) -> Vec<String> {
    let redis = row.redis.as_ref();
    let fairness = row.fairness;
    let pairs = |number: Option<u64>| format_optional(number.map(|number| number as f64));

    vec![
        format!("{}{}", row.target, setup(&row.setup)),
        format_integer(f64::from(row.clients)),
        format_optional(redis.map(|redis| redis.commands_per_pair)),
        format_optional(redis.map(|redis| redis.script_calls_per_pair)),
        format_optional(redis.map(|redis| redis.bytes_in_per_pair)),
        format_optional(redis.map(|redis| redis.bytes_out_per_pair)),
        pairs(fairness.map(|fairness| fairness.least_pairs)),
        pairs(fairness.map(|fairness| fairness.most_pairs)),
        format_ratio(fairness.map(|fairness| fairness.jain)),
    ]
}
