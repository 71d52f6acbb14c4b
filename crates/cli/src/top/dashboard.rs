//! Renders the `redlockd top` dashboard for a given terminal width, with the most important
//! information first.

use redlock_proto::{
    Deadlock, DeadlockMember, HeldLock, LeaseAtRisk, ListNodesResponse, ListWaitsResponse,
    NodeRole, NodeState, NodeStatus, OverviewResponse, OwnerShare, WaitingLine,
};
use redlock_types::text::{self, format_latency};

use super::activity::CombinedActivity;
use crate::CliError;
use crate::table::{Alignment, Table, wrapped_to};
use crate::text_width::truncate;
use redlockd_format::counts::number;
use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::health::{
    HealthLevel, cluster_label, failing_nodes_first, state_name, summarize_health,
};
use redlockd_format::holder::{contested_subtree, holders_cell, owner_label, reason_suffix};
use redlockd_format::lock_tables::LockTables;

/// Maximum number of rows per table.
const MAX_TABLE_ROWS: usize = 8;

/// Number of rows to which the tables can shrink on a short terminal.
const MIN_TABLE_ROWS: usize = 2;

/// Width of the columns for times, counts and node states.
const NARROW_COLUMN: usize = 12;

/// The narrowest layout. On a narrower terminal, lines are cut off.
const MIN_LAYOUT_WIDTH: usize = 40;

/// The API responses that provide the data for one refresh of the `top` screen.
pub(super) struct DashboardData {
    pub overview: OverviewResponse,
    pub waits: Result<ListWaitsResponse, CliError>,
    /// The node states, or `None` if the client has no permission to list them.
    pub nodes: Option<Result<ListNodesResponse, CliError>>,
    pub activity: CombinedActivity,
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
    /// The maximum number of rows per table.
    table_rows: usize,
}

impl Dashboard {
    /// Lays out the dashboard for a terminal that is `width` columns wide.
    pub(super) fn new(data: &DashboardData, width: usize) -> Self {
        Self::with_table_rows(data, width, MAX_TABLE_ROWS)
    }

    /// Lays out the dashboard like [`Self::new`], but shortens the tables to fit in `height` lines.
    pub(super) fn fitting(data: &DashboardData, width: usize, height: usize) -> Self {
        let mut board = Self::new(data, width);
        while board.lines.len() > height && board.table_rows > MIN_TABLE_ROWS {
            board = Self::with_table_rows(data, width, board.table_rows - 1);
        }
        board
    }

    fn with_table_rows(data: &DashboardData, width: usize, table_rows: usize) -> Self {
        let DashboardData { overview, waits, nodes, activity } = data;
        let nodes = nodes.as_ref().map(Result::as_ref).transpose();

        let mut board = Self { lines: Vec::new(), width, table_rows };
        board.add_health(overview, nodes.ok().flatten());
        let nodes = board.unless_failed("nodes", nodes).flatten();
        let waits = board.unless_failed("wait queues and deadlocks", waits.as_ref());

        for deadlock in waits.iter().flat_map(|waits| &waits.deadlocks) {
            board.wrapped(LineStyle::Bad, &deadlock_text(deadlock));
        }
        for lease in overview.at_risk.iter().take(table_rows) {
            board.wrapped(LineStyle::Fair, &at_risk_text(lease));
        }

        // The last column of each table is narrow. The others share the rest of the line.
        let rest = width.max(MIN_LAYOUT_WIDTH) - NARROW_COLUMN - 1;
        let smaller = (rest - 1) * 3 / 7;
        let larger = rest - 1 - smaller;

        let queues = waits.iter().flat_map(|waits| &waits.lines).map(wait_queue);
        board.table(&[larger, smaller], ["WAIT QUEUE", "FIRST WAITER", "WAITED"], queues);
        board.add_lock_tables(overview, [larger, smaller]);
        board.add_activity(activity, overview.restricted, [larger, smaller]);
        board.table(&[rest], ["HELD BY", "LOCKS"], overview.owners.iter().map(share));

        let nodes = nodes.into_iter().flat_map(failing_nodes_first).map(node);
        board.table(
            &[rest - 1 - NARROW_COLUMN, NARROW_COLUMN],
            ["NODE", "STATE", "ROUND TRIP"],
            nodes,
        );
        board
    }

    /// Returns the result of a lookup, or appends a line that says why `what` is missing.
    fn unless_failed<T>(&mut self, what: &str, lookup: Result<T, &CliError>) -> Option<T> {
        if let Err(error) = &lookup {
            self.wrapped(LineStyle::Bad, &format!("Cannot list the {what}: {error}"));
        }
        lookup.ok()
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

        let OverviewResponse { proxy, version, node_list, .. } = overview;
        let cluster = if node_list.is_empty() {
            String::new()
        } else {
            format!(" of cluster {}", cluster_label(node_list))
        };
        self.wrapped(LineStyle::Head, &format!("Proxy {proxy}{cluster}, version {version}"));

        for problem in &health.problems {
            self.wrapped(LineStyle::Plain, problem);
        }
        if let Some(step) = &health.next_step {
            self.wrapped(LineStyle::Plain, &format!("Next step: {step}"));
        }
    }

    /// Appends the leases and holds, with the given widths for all columns but the last.
    fn add_lock_tables(&mut self, overview: &OverviewResponse, lock_columns: [usize; 2]) {
        let [larger, smaller] = lock_columns;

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
    }

    /// Appends the contended locks and the callers. `widths` divides the space before the last column.
    fn add_activity(
        &mut self,
        activity: &CombinedActivity,
        is_restricted: bool,
        widths: [usize; 2],
    ) {
        self.gap();
        for (proxy, why) in &activity.missing {
            let text = format!("The refusals and callers of proxy {proxy} are missing: {why}");
            self.wrapped(LineStyle::Fair, &text);
        }

        let counted = activity.proxies.len();
        let place = match counted + activity.missing.len() {
            _ if counted == 0 => return,
            1 => "this proxy".to_owned(),
            listed if listed == counted => format!("{listed} proxies"),
            listed => format!("{counted} of {listed} proxies"),
        };
        let locks = activity.contended_locks();
        let ending = match (locks.is_empty(), is_restricted) {
            (false, _) => ":",
            (true, false) => ", no lock refused an acquire.",
            (true, true) => ", no lock visible to you refused an acquire.",
        };
        self.wrapped(LineStyle::Plain, &format!("At {place} in the last minute{ending}"));

        let locks = locks.into_iter().map(|(name, count)| {
            let caller = activity.most_refused(name).map_or("", owner_label);
            [text::name(name).to_string(), caller.to_owned(), number(*count)]
        });
        self.table(&widths, ["CONTENDED LOCK", "MOST REFUSED CALLER", "REFUSED"], locks);

        let head = if activity.own_identity_only { "YOUR IDENTITY" } else { "CALLER" };
        let callers = activity.callers().into_iter().map(|(caller, (rejections, requests))| {
            [caller.clone(), format!("{:>NARROW_COLUMN$}", number(*requests)), number(*rejections)]
        });
        self.table(
            &[widths[0] + widths[1] - NARROW_COLUMN, NARROW_COLUMN],
            [head, &format!("{:>NARROW_COLUMN$}", "REQUESTS"), "OVER A LIMIT"],
            callers,
        );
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

        for (index, row) in rows.take(self.table_rows).enumerate() {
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
    use redlock_proto::{CallerActivity, ContendedLock, RecentActivity};

    use super::*;
    use crate::table::WIDTH;
    use crate::text_width::display_width;

    fn data(overview: OverviewResponse, nodes: Option<ListNodesResponse>) -> DashboardData {
        let mut activity = CombinedActivity::default();
        activity.add(&overview);
        let waits = Ok(ListWaitsResponse::default());
        DashboardData { overview, waits, nodes: nodes.map(Ok), activity }
    }

    fn board(
        overview: OverviewResponse,
        nodes: Option<ListNodesResponse>,
        width: usize,
    ) -> Dashboard {
        Dashboard::new(&data(overview, nodes), width)
    }

    /// Returns the overview of a proxy at which each of `refusals` belongs to one lock. All such
    /// proxies have the same hostname and port.
    fn with_refusals(proxy_id: &str, refusals: &[u64]) -> OverviewResponse {
        let lock = |(number, &refusals)| ContendedLock {
            name: format!("hot{number}"),
            refusals,
            most_refused: format!("at-{proxy_id}"),
            most_refused_count: refusals,
        };
        let activity = RecentActivity {
            contended: refusals.iter().enumerate().map(lock).collect(),
            callers: vec![CallerActivity { caller: "ci\x1b".into(), requests: 9, rejections: 4 }],
            own_identity_only: false,
            proxy_id: proxy_id.to_owned(),
        };
        OverviewResponse { proxy: "host:50051".into(), activity: Some(activity), ..overview() }
    }

    /// Renders the dashboard with single spaces between its words.
    fn words(data: &DashboardData) -> String {
        let text = Dashboard::new(data, WIDTH).text(false, usize::MAX);
        Vec::from_iter(text.split_whitespace()).join(" ")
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
    fn the_activity_of_each_proxy_counts_once() {
        let mut data = data(with_refusals("a", &[5, 3]), None);
        data.activity.add(&with_refusals("b", &[1, 1_000]));
        data.activity.add(&with_refusals("a", &[5, 3]));

        let text = words(&data);
        let locks = "At 2 proxies in the last minute: CONTENDED LOCK MOST REFUSED CALLER REFUSED \
                     hot1 at-b 1,003 hot0 at-a 6";
        assert!(text.contains(locks) && text.contains(" 18 8 "), "{text}");
        assert!(!text.contains('\x1b'), "{text:?}");
    }

    #[test]
    fn an_unreachable_proxy_is_not_reported_as_idle() {
        let mut data = data(overview(), None);
        data.activity.missing.push(("a".into(), "the request timed out".into()));
        let text = words(&data);
        assert!(text.contains("proxy a are missing: the request timed out"), "{text}");
        assert!(!text.contains("refused"), "{text}");

        data.activity.add(&with_refusals("b", &[]));
        let text = words(&data);
        assert!(text.contains("At 1 of 2 proxies in the last minute, no lock refused"), "{text}");
    }

    #[test]
    fn a_failed_lookup_is_reported() {
        let failure = || CliError::from(tonic::Status::resource_exhausted("too fast"));
        let (waits, nodes) = (Err(failure()), Some(Err(failure())));

        let text = words(&DashboardData { waits, nodes, ..data(overview(), None) });
        for what in ["nodes", "wait queues and deadlocks"] {
            assert!(text.contains(&format!("Cannot list the {what}: {}", failure())), "{text}");
        }
    }

    #[test]
    fn the_tables_shrink_so_that_all_fit_on_the_screen() {
        let data = data(with_refusals("a", &[7; 20]), None);

        let text = Dashboard::fitting(&data, WIDTH, 24).text(false, 24);
        assert!(text.matches("hot").count() == 4 && text.trim_end().ends_with(" 20"), "{text}");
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
