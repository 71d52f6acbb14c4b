//! Renders the `redlockd top` dashboard for a given terminal width, with the most important
//! information first.

use redlock_proto::{
    Deadlock, DeadlockMember, HeldLock, LeaseAtRisk, ListNodesResponse, ListWaitsResponse,
    NodeRole, NodeState, NodeStatus, OverviewResponse, OwnerShare, WaitingLine,
};
use redlock_types::text::{self, format_latency};

use crate::table::{Alignment, Table, wrapped_to};
use crate::text_width::truncate;
use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::health::{
    HealthLevel, cluster_label, failing_nodes_first, state_name, summarize_health,
};
use redlockd_format::holder::{contested_subtree, holders_cell, reason_suffix};
use redlockd_format::lock_tables::LockTables;

/// Maximum number of rows per table.
const MAX_TABLE_ROWS: usize = 8;

/// Width of the columns for times, counts and node states.
const NARROW_COLUMN: usize = 12;

/// The narrowest layout. On a narrower terminal, lines are cut off.
const MIN_LAYOUT_WIDTH: usize = 40;

/// The API responses that provide the data for one refresh of the `top` screen.
pub(super) struct DashboardData {
    pub overview: OverviewResponse,
    pub waits: ListWaitsResponse,
    /// The node states, or `None` if the client has no permission to list them.
    pub nodes: Option<ListNodesResponse>,
}

/// Terminal style of a dashboard line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineStyle {
    /// Unstyled text.
    Plain,
    /// Dimmed text for a table header.
    Head,
    /// Green text for a healthy state.
    Good,
    /// Yellow text for a degraded state.
    Fair,
    /// Red text for a failure.
    Bad,
}

/// The styled lines of one `top` screen.
pub(super) struct Dashboard {
    lines: Vec<(LineStyle, String)>,
    /// The width of the terminal, in columns.
    width: usize,
}

impl Dashboard {
    /// Lays out the dashboard for a terminal that is `width` columns wide.
    pub(super) fn new(
        DashboardData { overview, waits, nodes }: &DashboardData,
        width: usize,
    ) -> Self {
        let mut board = Self { lines: Vec::new(), width };
        board.add_health(overview, nodes.as_ref());

        for deadlock in &waits.deadlocks {
            board.wrapped(LineStyle::Bad, &deadlock_text(deadlock));
        }
        for lease in overview.at_risk.iter().take(MAX_TABLE_ROWS) {
            board.wrapped(LineStyle::Fair, &at_risk_text(lease));
        }

        // The last column of each table is narrow. The others share the rest of the line.
        let rest = width.max(MIN_LAYOUT_WIDTH) - NARROW_COLUMN - 1;
        board.add_lock_tables(overview, waits, rest);

        let nodes = nodes.iter().flat_map(failing_nodes_first).map(node);
        board.table(
            &[rest - 1 - NARROW_COLUMN, NARROW_COLUMN],
            ["NODE", "STATE", "ROUND TRIP"],
            nodes,
        );
        board
    }

    /// Appends the health summary, the proxy's identity, the problems and the next step.
    fn add_health(&mut self, overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) {
        let health = summarize_health(overview, nodes);
        let style = match health.level {
            HealthLevel::Good => LineStyle::Good,
            HealthLevel::Fair => LineStyle::Fair,
            HealthLevel::Bad => LineStyle::Bad,
        };
        self.wrapped(style, &health.headline);

        let OverviewResponse { proxy, version, cluster, node_list, .. } = overview;
        // Older proxies do not identify themselves.
        if !version.is_empty() {
            let cluster = if node_list.is_empty() { cluster } else { node_list };
            let cluster = if cluster.is_empty() {
                String::new()
            } else {
                format!(" of cluster {}", cluster_label(cluster))
            };
            self.wrapped(LineStyle::Head, &format!("Proxy {proxy}{cluster}, version {version}"));
        }

        for problem in &health.problems {
            self.wrapped(LineStyle::Plain, problem);
        }
        if let Some(step) = &health.next_step {
            self.wrapped(LineStyle::Plain, &format!("Next step: {step}"));
        }
    }

    /// Appends the wait queues, leases, holds and owners. `width` excludes the last column.
    fn add_lock_tables(
        &mut self,
        overview: &OverviewResponse,
        waits: &ListWaitsResponse,
        width: usize,
    ) {
        let smaller = (width - 1) * 3 / 7;
        let larger = width - 1 - smaller;
        let lock_columns = [larger, smaller];

        let queues = waits.lines.iter().map(wait_queue);
        self.table(&lock_columns, ["WAIT QUEUE", "FIRST WAITER", "WAITED"], queues);

        self.gap();
        let tables = LockTables::new(overview);
        self.wrapped(LineStyle::Plain, &tables.count_summary(overview));

        let LockTables { leases, holds, .. } = tables;
        // Very recent leases have no recorded age yet.
        if overview.longest_held.is_empty() {
            self.table(&lock_columns, ["LOCK", "HELD BY", "TIME LEFT"], leases.iter().map(held));
        } else {
            self.table(
                &lock_columns,
                ["LOCK", "HELD BY", "HELD FOR"],
                leases.iter().map(long_held),
            );
        }

        self.table(&[smaller, larger], ["HOLD", "SET BY", "ENDS IN"], holds.iter().map(hold));
        self.table(&[width], ["HELD BY", "LOCKS"], overview.owners.iter().map(share));
    }

    /// Inserts a message at the top of the dashboard.
    pub(super) fn add_banner(&mut self, style: LineStyle, line: String) {
        self.lines.insert(0, (style, line));
    }

    fn gap(&mut self) {
        self.lines.push((LineStyle::Plain, String::new()));
    }

    fn wrapped(&mut self, style: LineStyle, text: &str) {
        for line in wrapped_to(&text::visible(text), 0, self.width).lines() {
            self.lines.push((style, line.to_owned()));
        }
    }

    /// Appends a table unless it has no rows. `widths` has the width of each column except the
    /// last.
    fn table<const N: usize>(
        &mut self,
        widths: &[usize],
        head: [&str; N],
        rows: impl Iterator<Item = [String; N]>,
    ) {
        let columns: Vec<_> = widths
            .iter()
            .map(|width| (*width, Alignment::Left))
            .chain([(NARROW_COLUMN, Alignment::Right)])
            .collect();
        let table = Table::truncating(&columns);

        for (index, row) in rows.take(MAX_TABLE_ROWS).enumerate() {
            if index == 0 {
                self.gap();
                self.lines.push((LineStyle::Head, table.row(&head)));
            }
            self.lines.push((LineStyle::Plain, table.row(&row.each_ref().map(String::as_str))));
        }
    }

    /// Renders the first `rows` lines, with ANSI colours if `in_colour` is set.
    pub(super) fn text(&self, in_colour: bool, rows: usize) -> String {
        let mut text = String::new();
        for (style, line) in self.lines.iter().take(rows) {
            let line = truncate(line, self.width);
            let colour = match style {
                _ if !in_colour => "",
                LineStyle::Plain => "",
                LineStyle::Head => "\x1b[2m",
                LineStyle::Good => "\x1b[1;32m",
                LineStyle::Fair => "\x1b[1;33m",
                LineStyle::Bad => "\x1b[1;31m",
            };
            let end = if colour.is_empty() { "\n" } else { "\x1b[0m\n" };
            text.extend([colour, line.trim_end(), end]);
        }
        text
    }
}

fn held(lock: &HeldLock) -> [String; 3] {
    [text::name(&lock.name).to_string(), holders_cell(lock), format_proto_duration(lock.time_left)]
}

fn long_held(lock: &HeldLock) -> [String; 3] {
    [text::name(&lock.name).to_string(), holders_cell(lock), format_proto_duration(lock.held_for)]
}

/// Formats one row of the table of holds, which keep locks unavailable until a set time.
///
/// The cells are the lock name, who placed the hold and why, and the time remaining.
fn hold(lock: &HeldLock) -> [String; 3] {
    let by = if lock.identity.is_empty() { &lock.owner } else { &lock.identity };
    [
        text::name(&lock.name).to_string(),
        by.clone() + &reason_suffix(&lock.reason),
        format_proto_duration(lock.hold_ends_in.or(lock.time_left)),
    ]
}

fn wait_queue(queue: &WaitingLine) -> [String; 3] {
    let first = queue.first.first().cloned().unwrap_or_default();
    let summary = format!("{} waiting for {}", queue.waiters, text::name(&queue.name));
    [summary, first.owner, format_proto_duration(first.waited)]
}

fn at_risk_text(lease: &LeaseAtRisk) -> String {
    let why = lease.detail.lines().next().unwrap_or_default();
    format!(
        "The lease on {}, held by {}, may be lost in {}: {why}",
        text::name(&lease.name),
        lease.owner,
        format_proto_duration(lease.validity)
    )
}

fn deadlock_text(deadlock: &Deadlock) -> String {
    let members: Vec<String> = deadlock.members.iter().map(deadlock_member_text).collect();
    format!("Deadlock: {}.", members.join("; "))
}

fn deadlock_member_text(member: &DeadlockMember) -> String {
    let owner = member.waiter.as_ref().map_or("", |waiter| waiter.owner.as_str());
    match contested_subtree(member) {
        Some(path) => format!(
            "{owner} holds part of the subtree {} and waits for another part",
            text::name(path)
        ),
        None => format!(
            "{owner} holds {} and waits for {}",
            text::name(&member.holds),
            text::name(&member.wants)
        ),
    }
}

fn share(share: &OwnerShare) -> [String; 2] {
    [
        if share.owner.is_empty() { "no label" } else { &share.owner }.to_owned(),
        share.locks.to_string(),
    ]
}

fn node(node: &NodeStatus) -> [String; 3] {
    let took = match from_proto(node.round_trip) {
        Some(took) if node.state() == NodeState::Up => format_latency(took),
        _ => String::new(),
    };
    let name = if node.role() == NodeRole::Fence {
        format!("{} (counter)", node.node)
    } else {
        node.node.clone()
    };
    [name, state_name(node).to_owned(), took]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::WIDTH;
    use crate::text_width::display_width;

    fn board(
        overview: OverviewResponse,
        nodes: Option<ListNodesResponse>,
        width: usize,
    ) -> Dashboard {
        Dashboard::new(
            &DashboardData { overview, waits: ListWaitsResponse::default(), nodes },
            width,
        )
    }

    fn overview() -> OverviewResponse {
        let held = |number: usize| HeldLock {
            name: format!("{number}\x1b[31m{}", "long".repeat(number * 4)),
            owner: "app@web-3:4711".to_owned(),
            ..HeldLock::default()
        };
        OverviewResponse {
            voting: 3,
            quorum: 2,
            nodes: 3,
            locks: 20,
            first: (0..20).map(held).collect(),
            owners: vec![OwnerShare { owner: "app@web-3".to_owned(), locks: 20 }],
            ..OverviewResponse::default()
        }
    }

    #[test]
    fn output_fits_80_columns_and_escapes_control_characters() {
        let nodes = ListNodesResponse {
            nodes: vec![NodeStatus {
                node: "a-very-long-name.of.a.server.in.some.cloud.example.com:6379".repeat(2),
                ..NodeStatus::default()
            }],
            ..ListNodesResponse::default()
        };
        let text = board(overview(), Some(nodes), WIDTH).text(false, usize::MAX);
        assert!(text.lines().all(|line| display_width(line) <= WIDTH), "{text}");
        assert!(
            text.starts_with("Locks are granted. 3 of 3 nodes can vote (quorum: 2).\n")
                && !text.contains('\x1b'),
            "{text}"
        );
        assert!(text.contains("20 locks.") && text.contains("app@web-3 "), "{text}");
    }

    #[test]
    fn a_recent_lease_is_listed_below_older_ones() {
        let lock = |name: &str| HeldLock { name: name.to_owned(), ..HeldLock::default() };
        let (first, longest_held) = (vec![lock("recent"), lock("stuck")], vec![lock("stuck")]);
        let overview = OverviewResponse { locks: 2, first, longest_held, ..overview() };

        let text = board(overview, None, WIDTH).text(false, usize::MAX);
        assert!(text.contains("HELD FOR\nstuck\nrecent\n"), "{text}");
    }

    #[test]
    fn text_applies_colours_and_row_limit() {
        let text = board(overview(), None, WIDTH).text(true, 5);
        assert!(
            text.starts_with("\x1b[1;32mLocks are granted.") && text.lines().count() == 5,
            "{text:?}"
        );
    }

    #[test]
    fn rows_with_wide_characters_end_in_the_last_column() {
        for name in ["注文/42".to_owned(), "cafe\u{301}".to_owned(), "東京".repeat(30)] {
            let time_left = Some(prost_types::Duration { seconds: 125, nanos: 0 });
            let first =
                vec![HeldLock { owner: name.clone(), name, time_left, ..HeldLock::default() }];
            for width in [MIN_LAYOUT_WIDTH, WIDTH, 200] {
                let text =
                    board(OverviewResponse { first: first.clone(), ..overview() }, None, width)
                        .text(false, usize::MAX);
                assert!(
                    text.lines().any(|row| display_width(row) == width && row.ends_with(" 2m5s")),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn no_line_exceeds_the_terminal_width() {
        for width in [2, 30, 61, 132] {
            let text = board(overview(), None, width).text(false, usize::MAX);
            assert_eq!(text.lines().map(display_width).max(), Some(width), "{text}");
        }
    }

    #[test]
    fn a_failing_node_is_shown_even_if_the_table_is_cut_off() {
        let node = |number| {
            let state = if number == MAX_TABLE_ROWS { NodeState::Down } else { NodeState::Up };
            NodeStatus { node: format!("r{number}"), state: state.into(), ..NodeStatus::default() }
        };
        let nodes = ListNodesResponse {
            nodes: (0..=MAX_TABLE_ROWS).map(node).collect(),
            ..ListNodesResponse::default()
        };
        let text = board(overview(), Some(nodes), WIDTH).text(false, usize::MAX);
        assert!(text.contains("ROUND TRIP\nr8 "), "{text}");
    }
}
