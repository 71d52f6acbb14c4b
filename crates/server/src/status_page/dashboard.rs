//! Renders the status page's dashboard (health, held locks, waiters and nodes).

use redlock_types::text::format_latency;
use redlockd_format::counts::number;
use redlockd_format::duration::{format_proto_duration, format_proto_offset, from_proto};
use redlockd_format::health::{HealthSummary, failing_nodes_first, loss_history, state_name};
use redlockd_format::lock_tables::LockTables;
use redlockd_format::settings;

use super::components::{held, lock, number_cell, owner, table_body, table_header};
use super::wait_queues::{self, SlowQueue};
use crate::html_builder::HtmlBuilder;
use crate::proto::{
    Deadlock, LeaseAtRisk, ListNodesResponse, ListWaitsResponse, NodeRole, NodeState, NodeStatus,
    OverviewResponse, OwnerShare,
};

/// Maximum number of rows per table.
const MAX_TABLE_ROWS: usize = 10;

/// The data shown on the dashboard.
pub(super) struct DashboardData<'a> {
    /// Health summary for the top of the page.
    pub health: &'a HealthSummary,
    /// The held locks, their owners, and any leases that are in danger of being lost.
    pub overview: &'a OverviewResponse,
    /// Wait queues and deadlocks.
    pub waits: &'a ListWaitsResponse,
    /// Wait queues whose first waiter has waited unusually long.
    pub slow_queues: Vec<SlowQueue<'a>>,
    /// Node states, or `None` if the client may not list the nodes.
    pub nodes: Option<&'a ListNodesResponse>,
}

/// Renders the dashboard.
pub(super) fn render(
    page: &mut HtmlBuilder,
    &DashboardData { health, overview, waits, ref slow_queues, nodes }: &DashboardData<'_>,
) {
    let class = format!("verdict {}", super::css_class(health.level));
    page.tag("section", &[("class", &class)], |section| health_summary(section, health));

    // The table of nodes comes first only while it explains a problem.
    let has_failing_node = !health.problems.is_empty();
    if has_failing_node && let Some(nodes) = nodes {
        node_table(page, nodes);
    }

    current_problems(page, &waits.deadlocks, &overview.at_risk);
    wait_queues::slow_queues(page, slow_queues);
    page.tag("div", &[("class", &"sides")], |sides| {
        sides.tag("section", &[], |section| wait_queues::queue_table(section, waits));
        sides.tag("section", &[], |section| locks(section, overview));
        sides.tag("section", &[], |section| owners(section, &overview.owners));
    });

    if !has_failing_node && let Some(nodes) = nodes {
        node_table(page, nodes);
    }
}

fn health_summary(section: &mut HtmlBuilder, health: &HealthSummary) {
    section.leaf("h1", &[], &health.headline);

    if !health.problems.is_empty() {
        section.tag("ul", &[], |list| {
            for problem in &health.problems {
                list.tag("li", &[], |item| text_with_code(item, problem));
            }
        });
    }

    if let Some(step) = &health.next_step {
        section.tag("p", &[], |line| {
            line.leaf("strong", &[], "Next step: ");
            text_with_code(line, step);
        });
    }
}

/// Appends text, rendering the parts between backticks as `code` elements.
pub(super) fn text_with_code(line: &mut HtmlBuilder, text: &str) {
    for (number, part) in text.split('`').enumerate() {
        if number % 2 == 1 { line.leaf("code", &[], part) } else { line.text(part) }
    }
}

fn current_problems(page: &mut HtmlBuilder, deadlocks: &[Deadlock], at_risk: &[LeaseAtRisk]) {
    if at_risk.is_empty() && deadlocks.is_empty() {
        return;
    }

    page.leaf("h2", &[], "Current problems");
    for deadlock in deadlocks {
        wait_queues::render_deadlock(page, deadlock);
    }
    if at_risk.is_empty() {
        return;
    }

    page.tag("table", &[], |table| {
        table_header(table, &["Leases at risk", "#Expires in"]);
        table_body(table, at_risk.iter().take(MAX_TABLE_ROWS), lease_at_risk_row);
    });

    if at_risk.len() > MAX_TABLE_ROWS {
        page.leaf(
            "p",
            &[("class", &"soft")],
            format!("And {} more.", at_risk.len() - MAX_TABLE_ROWS),
        );
    }
}

fn lease_at_risk_row(row: &mut HtmlBuilder, lease: &LeaseAtRisk) {
    let reason = lease.detail.lines().next().unwrap_or_default();
    row.tag("td", &[], |cell| {
        lock(cell, &lease.name);
        cell.tag("small", &[], |small| {
            owner(small, &lease.owner);
            small.text(format!(": {reason}"));
        });
    });
    number_cell(row, format_proto_duration(lease.validity));
}

fn locks(section: &mut HtmlBuilder, overview: &OverviewResponse) {
    let tables = LockTables::new(overview);
    section.leaf("h2", &[], "Locks");
    section.leaf("p", &[("class", &"soft")], tables.count_summary(overview));

    let mut shown = 0;
    for (title, locks) in
        [("Longest-held locks", &tables.leases), ("Finished jobs and other holds", &tables.holds)]
    {
        let rows = &locks[..locks.len().min(MAX_TABLE_ROWS)];
        if !rows.is_empty() {
            section.leaf("h3", &[], title);
            held(section, rows);
        }
        shown += rows.len() as u64;
    }

    if overview.locks > shown {
        section.tag("p", &[], |line| {
            line.text(format!("And {} more. ", number(overview.locks - shown)));
            line.leaf("a", &[("href", &"./locks")], "List locks by name");
        });
    }
}

fn owners(section: &mut HtmlBuilder, shares: &[OwnerShare]) {
    if shares.is_empty() {
        return;
    }

    section.leaf("h2", &[], "Locks by owner");
    section.leaf(
        "p",
        &[("class", &"soft")],
        "Locks whose owners differ only in their process ID are counted together.",
    );
    section.tag("table", &[], |table| {
        table_header(table, &["Owner", "#Locks"]);
        table_body(table, shares.iter().take(MAX_TABLE_ROWS), |row, share| {
            row.tag("td", &[], |cell| owner(cell, &share.owner));
            number_cell(row, number(share.locks));
        });
    });
}

fn node_table(page: &mut HtmlBuilder, nodes: &ListNodesResponse) {
    page.leaf("h2", &[("id", &"nodes")], "Nodes");
    page.tag("table", &[], |table| {
        table.tag("thead", &[], |head| {
            head.tag("tr", &[], |row| {
                row.leaf("th", &[], "Server");
                row.leaf("th", &[], "State");
                row.leaf("th", &[("class", &"number")], "Round trip");
                for wide in ["Clock offset", "Uptime"] {
                    row.leaf("th", &[("class", &"number wide")], wide);
                }
                row.leaf("th", &[("class", &"wide")], "Version");
            });
        });
        table_body(table, failing_nodes_first(nodes), node_row);
    });

    cluster_settings(page, nodes);
}

fn cluster_settings(page: &mut HtmlBuilder, nodes: &ListNodesResponse) {
    if let Some(warning) = settings::rejected_config(nodes) {
        page.tag("p", &[("class", &"fair-text")], |paragraph| text_with_code(paragraph, &warning));
    }

    for group in &nodes.groups {
        let label =
            if nodes.groups.len() > 1 { format!("Group {}: ", group.name) } else { String::new() };
        for line in group.settings.iter().flat_map(settings::lines) {
            page.tag("p", &[("class", &"soft")], |paragraph| {
                text_with_code(paragraph, &format!("{label}{line}"))
            });
        }
    }
}

fn node_row(row: &mut HtmlBuilder, node: &NodeStatus) {
    row.tag("td", &[], |cell| {
        cell.text(&node.node);
        if node.role() == NodeRole::Fence {
            cell.leaf("small", &[], "counter server");
        } else if !node.name.is_empty() && node.name != node.node {
            cell.leaf("small", &[], format!("name: {}", node.name));
        }
        if !node.primary.is_empty() {
            cell.leaf("small", &[], format!("primary: {}", node.primary));
        }
    });

    row.tag("td", &[], |cell| {
        let class = match node.state() {
            _ if node.standby => "soft",
            NodeState::Up => "good-text",
            NodeState::Quarantined => "fair-text",
            _ => "bad-text",
        };
        cell.leaf("span", &[("class", &class)], state_name(node));
        for loss in loss_history(node) {
            cell.leaf("small", &[], loss);
        }
    });

    let round_trip = match from_proto(node.round_trip) {
        Some(time) if node.state() == NodeState::Up => format_latency(time),
        _ => String::new(),
    };
    number_cell(row, round_trip);

    let clock_offset = format_proto_offset(node.clock_offset);
    row.leaf("td", &[("class", &"number wide")], clock_offset);
    row.leaf("td", &[("class", &"number wide")], format_proto_duration(node.uptime));
    row.leaf("td", &[("class", &"wide")], &node.version);
}

#[cfg(test)]
mod tests {
    use redlockd_format::health::summarize_health;

    use super::*;
    use crate::proto::HeldLock;

    fn page(overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) -> String {
        let mut page = HtmlBuilder::default();
        let (health, waits) = (summarize_health(overview, nodes), ListWaitsResponse::default());
        render(
            &mut page,
            &DashboardData {
                health: &health,
                overview,
                waits: &waits,
                slow_queues: Vec::new(),
                nodes,
            },
        );
        page.finish()
    }

    fn healthy() -> OverviewResponse {
        OverviewResponse { voting: 3, quorum: 2, nodes: 3, ..OverviewResponse::default() }
    }

    #[test]
    fn idle_cluster_renders_no_tables() {
        let page = page(&healthy(), None);
        assert!(
            page.contains("Locks are granted.")
                && page.contains("No lock is held.")
                && page.contains("No clients are waiting."),
            "{page}"
        );
        assert!(
            ["Current problems", "Locks by owner", "Nodes", "<table"]
                .iter()
                .all(|part| !page.contains(part)),
            "{page}"
        );
    }

    #[test]
    fn the_lock_count_agrees_with_the_rows() {
        let page_with = |leases: u64, holds: u64| {
            let lock = |number| HeldLock {
                name: format!("job-{number}"),
                hold_left: (number >= leases).then(Default::default),
                ..HeldLock::default()
            };
            let locks = leases + holds;
            let first = (0..locks).map(lock).collect();
            page(&OverviewResponse { locks, first, ..healthy() }, None)
        };

        let complete = page_with(3, 2);
        assert!(complete.contains("5 locks. 3 are in use, and 2 are holds."), "{complete}");
        assert!(!complete.contains("more"), "{complete}");
        assert!(page_with(MAX_TABLE_ROWS as u64 + 4, 2).contains("And 4 more."));
    }

    #[test]
    fn failing_nodes_come_first() {
        let page_with = |state: NodeState| {
            let node = |(name, state): (&str, NodeState)| NodeStatus {
                node: name.into(),
                state: state.into(),
                ..NodeStatus::default()
            };
            let nodes = [("r1", NodeState::Up), ("r2", state)].map(node).into();
            let page = page(
                &healthy(),
                Some(&ListNodesResponse { nodes, ..ListNodesResponse::default() }),
            );
            let mut parts = ["<td>r1", "<td>r2", "Longest wait queues"];
            parts.sort_by_key(|part| page.find(part).unwrap());
            parts
        };
        assert_eq!(page_with(NodeState::Up), ["Longest wait queues", "<td>r1", "<td>r2"]);
        assert_eq!(page_with(NodeState::Down), ["<td>r2", "<td>r1", "Longest wait queues"]);
    }

    #[test]
    fn names_owners_and_reasons_are_escaped() {
        let (odd, link) = ("<i>a/b?\"&'#</i>", "%3Ci%3Ea%2Fb%3F%22%26%27%23%3C%2Fi%3E");
        let node =
            NodeStatus { node: odd.to_owned(), detail: odd.to_owned(), ..NodeStatus::default() };
        let lease = LeaseAtRisk {
            name: odd.to_owned(),
            owner: odd.to_owned(),
            detail: odd.to_owned(),
            validity: None,
        };
        let overview = OverviewResponse {
            locks: 1,
            not_ready: vec![odd.to_owned()],
            first: vec![HeldLock {
                name: odd.to_owned(),
                owner: odd.to_owned(),
                ..HeldLock::default()
            }],
            owners: vec![OwnerShare { owner: odd.to_owned(), locks: 1 }],
            at_risk: vec![lease],
            ..healthy()
        };
        let page = page(
            &overview,
            Some(&ListNodesResponse { nodes: vec![node], ..ListNodesResponse::default() }),
        );
        assert!(!page.contains("<i>") && page.matches("&lt;i&gt;").count() >= 8, "{page}");
        assert!(
            page.contains(&format!("href=\"./lock?name={link}\""))
                && page.contains(&format!("href=\"./locks?owner={link}\""))
        );
    }
}
