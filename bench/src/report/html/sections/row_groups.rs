//! Groups result rows by server setup, client count and target for the report's sections.

pub(super) use crate::report::labels::clients;
use crate::results::{ClosedLoopResult, ServerSetup};

use super::super::HtmlReport;
use super::super::numbers::format_integer;

impl HtmlReport<'_> {
    /// Returns the setup of the main comparison: the first of those with the most rows. Prefers a
    /// setup with both nodes and proxies, because some targets use neither.
    pub(super) fn main_setup(&self) -> Option<&ServerSetup> {
        let rows = &self.results.rows;
        rows.iter().rev().map(|row| &row.setup).max_by_key(|setup| {
            let has_servers = setup.nodes > 0 && setup.proxies > 0;
            let row_count = rows.iter().filter(|row| row.setup == **setup).count();
            (has_servers, row_count)
        })
    }

    /// Returns the rows of the main comparison.
    pub(super) fn main_rows(&self) -> Vec<&ClosedLoopResult> {
        let Some(setup) = self.main_setup() else {
            return Vec::new();
        };
        self.results.rows.iter().filter(|row| matches_setup(&row.setup, setup)).collect()
    }

    /// Returns the rows whose setup differs from that of the main comparison.
    pub(super) fn other_rows(&self) -> Vec<&ClosedLoopResult> {
        let Some(setup) = self.main_setup() else {
            return Vec::new();
        };
        self.results.rows.iter().filter(|row| !matches_setup(&row.setup, setup)).collect()
    }

    /// Returns the rows of the main comparison, grouped by client count in ascending order.
    pub(super) fn by_clients(&self) -> Vec<(u32, Vec<&ClosedLoopResult>)> {
        let mut all: Vec<(u32, Vec<&ClosedLoopResult>)> = Vec::new();
        for row in self.main_rows() {
            match all.iter_mut().find(|(clients, _)| *clients == row.clients) {
                Some((_, rows)) => rows.push(row),
                None => all.push((row.clients, vec![row])),
            }
        }
        all.sort_by_key(|(clients, _)| *clients);
        all
    }
}

/// Returns whether `setup` is comparable with `standard`. A node or proxy count of zero matches any
/// count, because some targets use no nodes or no proxy.
fn matches_setup(setup: &ServerSetup, standard: &ServerSetup) -> bool {
    let same_nodes = setup.nodes == standard.nodes || setup.nodes == 0;
    let same_proxies = setup.proxies == standard.proxies || setup.proxies == 0;
    let same_options = (setup.held, setup.waiters, setup.threads)
        == (standard.held, standard.waiters, standard.threads)
        && !setup.all_on;
    same_options && same_nodes && same_proxies
}

/// Returns the distinct targets of `rows`, in order of first appearance.
pub(super) fn targets<'a>(rows: &[&'a ClosedLoopResult]) -> Vec<&'a str> {
    let mut all: Vec<&str> = Vec::new();
    for row in rows {
        if !all.contains(&row.target.as_str()) {
            all.push(&row.target);
        }
    }
    all
}

/// Returns a human-readable description of a server setup, such as "5 nodes, 1 proxy".
pub(super) fn setup_text(setup: &ServerSetup) -> String {
    let mut named = Vec::new();
    named.extend(quantity(setup.nodes.into(), "node", "nodes"));
    if setup.redis_cluster {
        named.push("Redis Cluster".to_owned());
    }
    named.extend(quantity(setup.proxies.into(), "proxy", "proxies"));
    named.extend(quantity(setup.threads.into(), "thread", "threads"));
    if setup.all_on {
        named.push("access control, audit log and tracing enabled".to_owned());
    }
    named.extend(quantity(setup.held, "other lock held", "other locks held"));
    named.extend(quantity(
        setup.waiters.into(),
        "waiter at each of the other proxies",
        "waiters at each of the other proxies",
    ));

    if named.is_empty() { "no nodes or proxies recorded".to_owned() } else { named.join(", ") }
}

fn quantity(number: u64, singular: &str, plural: &str) -> Option<String> {
    let noun = match number {
        0 => return None,
        1 => singular,
        _ => plural,
    };
    Some(format!("{} {noun}", format_integer(number as f64)))
}
