//! The overview page: health, wait queues, held locks, recent activity and nodes.

use axum::http::StatusCode;
use axum::response::Response;
use futures::future::OptionFuture;
use maud::{Html, html};
use redlock_types::text::format_latency;
use redlockd_format::counts::number;
use redlockd_format::duration::{format_proto_duration, format_proto_offset, from_proto};
use redlockd_format::health::{
    HealthLevel, HealthSummary, failing_nodes_first, loss_history, state_name, summarize_health,
};
use redlockd_format::lock_tables::LockTables;
use redlockd_format::settings;
use serde_json::{Value, json as object};

use super::components::{
    MAX_TABLE_ROWS, failed_lookup, held_locks, lock, owner, text_with_code, verdict,
};
use super::layout::PageLayout;
use super::request::{Lookup, PageRequest};
use super::{activity, json, response, wait_queues};
use crate::proto::{
    Deadlock, LeaseAtRisk, ListNodesResponse, ListWaitsResponse, NodeRole, NodeState, NodeStatus,
    OverviewResponse, OwnerShare,
};

/// The data of the overview page.
struct Dashboard {
    health: HealthSummary,
    overview: OverviewResponse,
    waits: Lookup<ListWaitsResponse>,
    /// The node states, or `None` if the client may not list the nodes.
    nodes: Option<Lookup<ListNodesResponse>>,
}

pub(super) async fn page(request: PageRequest) -> Response {
    // Without a permission, each refresh would cause another denied request.
    let may_list_nodes = request.source.as_ref().is_some_and(|source| source.cluster.is_some());
    let has_only_nodes = may_list_nodes && !request.may_see_prefix("");

    let (overview, waits) = if has_only_nodes {
        let waits = ListWaitsResponse { restricted: true, ..ListWaitsResponse::default() };
        (request.api.readiness_overview(), Ok(waits))
    } else {
        match request.overview("").await {
            Ok(overview) => (overview, request.waits("").await),
            Err(failure) => return request.error_response(failure),
        }
    };
    let nodes = may_list_nodes.then(|| request.api.list_nodes(request.context()));
    let dashboard = Dashboard::new(overview, waits, OptionFuture::from(nodes).await);
    if request.wants_json {
        return response::json(StatusCode::OK, &dashboard.into_json());
    }

    let level = dashboard.health.level;
    let title =
        if level == HealthLevel::Bad { "No locks are granted" } else { "Locks are granted" };
    let layout = PageLayout {
        health_level: level,
        section: "Overview",
        json: "./index.json".to_owned(),
        ..request.layout(title)
    };
    if has_only_nodes {
        return request.respond(layout, Ok(dashboard.render_without_locks()));
    }
    let long_waits = match &dashboard.waits {
        Ok(waits) => wait_queues::long_waits(&request, waits).await,
        Err(_) => Html::default(),
    };
    request.respond(layout, Ok(dashboard.render(long_waits)))
}

impl Dashboard {
    fn new(
        overview: OverviewResponse,
        waits: Lookup<ListWaitsResponse>,
        nodes: Option<Lookup<ListNodesResponse>>,
    ) -> Self {
        let health = summarize_health(&overview, nodes.iter().flatten().next());
        Self { health, overview, waits, nodes }
    }

    fn into_json(self) -> Value {
        let Self { health, overview, waits, nodes } = self;
        let mut body = object!({
            "granting": health.level != HealthLevel::Bad,
            "sentence": health.headline,
            "wrong": health.problems,
            "first_step": health.next_step,
            "overview": json::object("OverviewResponse", &overview),
        });
        json::insert(&mut body, "waits", waits.map(|it| json::object("ListWaitsResponse", &it)));

        let list = |nodes| json::object("ListNodesResponse", &nodes)["nodes"].take();
        json::insert(&mut body, "nodes", nodes.map_or(Ok(Value::Null), |nodes| nodes.map(list)));
        body
    }

    fn render_without_locks(&self) -> Html {
        html! {
            (verdict(self.health.level, health_summary(&self.health)))
            p.soft { "Locks and waiters are shown only with the " code { "see" } " permission." }
            @if let Some(nodes) = &self.nodes { (node_table(nodes)) }
        }
    }

    fn render(&self, long_waits: Html) -> Html {
        let Self { health, overview, waits, nodes } = self;
        let deadlocks = waits.as_ref().map_or(&[][..], |waits| &waits.deadlocks);
        let nodes = nodes.as_ref().map(node_table).unwrap_or_default();

        html! {
            (verdict(health.level, health_summary(health)))
            // The table of nodes comes first only while it explains a problem.
            @if !health.problems.is_empty() { (nodes) }
            (current_problems(deadlocks, &overview.at_risk))
            (long_waits)
            div.sides {
                section { (wait_queues::queue_table(waits)) }
                section { (locks(overview, waits)) }
                section { (owners(&overview.owners)) }
                @if let Some(recent) = &overview.activity {
                    (activity::render(recent, overview.restricted))
                }
            }
            @if health.problems.is_empty() { (nodes) }
        }
    }
}

fn health_summary(health: &HealthSummary) -> Html {
    html! {
        h1 { (health.headline) }
        @if !health.problems.is_empty() {
            ul { @for problem in &health.problems { li { (text_with_code(problem)) } } }
        }
        @if let Some(step) = &health.next_step {
            p { strong { "Next step: " } (text_with_code(step)) }
        }
    }
}

fn current_problems(deadlocks: &[Deadlock], at_risk: &[LeaseAtRisk]) -> Html {
    html! {
        @if !at_risk.is_empty() || !deadlocks.is_empty() { h2 { "Current problems" } }
        @for deadlock in deadlocks { (wait_queues::deadlock(deadlock)) }
        @if !at_risk.is_empty() {
            table {
                thead { tr { th { "Leases at risk" } th.number { "Expires in" } } }
                tbody { @for lease in at_risk.iter().take(MAX_TABLE_ROWS) {
                    @let why = lease.detail.lines().next().unwrap_or_default();
                    tr {
                        td { (lock(&lease.name)) small { (owner(&lease.owner)) ": " (why) } }
                        td.number { (format_proto_duration(lease.validity)) }
                    }
                } }
            }
        }
        @if at_risk.len() > MAX_TABLE_ROWS {
            p.soft { "And " (at_risk.len() - MAX_TABLE_ROWS) " more." }
        }
    }
}

fn locks(overview: &OverviewResponse, waits: &Lookup<ListWaitsResponse>) -> Html {
    let mut tables = LockTables::new(overview);
    let summary = tables.count_summary(overview);
    for table in [&mut tables.leases, &mut tables.holds] {
        table.truncate(MAX_TABLE_ROWS);
        // The table of wait queues reports a failed lookup.
        wait_queues::add_total_waiters(table, waits);
    }
    let LockTables { leases, holds, .. } = tables;
    let more = overview.locks.saturating_sub((leases.len() + holds.len()) as u64);

    html! {
        h2 { "Locks" }
        p.soft { (summary) }
        @if !leases.is_empty() { h3 { "Longest-held locks" } (held_locks(&leases)) }
        @if !holds.is_empty() { h3 { "Finished jobs and other holds" } (held_locks(&holds)) }
        @if more > 0 {
            p { "And " (number(more)) " more. " a href="./locks" { "List locks by name" } }
        }
    }
}

fn owners(shares: &[OwnerShare]) -> Html {
    html! {
        @if !shares.is_empty() {
            h2 { "Locks by owner" }
            p.soft {
                @if shares.len() > MAX_TABLE_ROWS { "These owners hold the most locks. " }
                "Locks whose owners differ only in their process ID are counted together."
            }
            table {
                thead { tr { th { "Owner" } th.number { "Locks" } } }
                tbody { @for share in shares.iter().take(MAX_TABLE_ROWS) {
                    tr { td { (owner(&share.owner)) } td.number { (number(share.locks)) } }
                } }
            }
        }
    }
}

fn node_table(nodes: &Lookup<ListNodesResponse>) -> Html {
    html! {
        h2 #nodes { "Nodes" }
        @match nodes {
            Err(failure) => (failed_lookup("the nodes", failure)),
            Ok(nodes) => {
                table {
                    thead { tr {
                        th { "Server" } th { "State" } th.number { "Round trip" }
                        th.number.wide { "Clock offset" } th.number.wide { "Uptime" }
                        th.wide { "Version" }
                    } }
                    tbody { @for node in failing_nodes_first(nodes) { (node_row(node)) } }
                }
                (cluster_settings(nodes))
            },
        }
    }
}

fn cluster_settings(nodes: &ListNodesResponse) -> Html {
    html! {
        @if let Some(warning) = settings::rejected_config(nodes) {
            p.fair-text { (text_with_code(&warning)) }
        }
        @for group in &nodes.groups {
            @for line in group.settings.iter().flat_map(settings::lines) {
                p.soft {
                    @if nodes.groups.len() > 1 { "Group " (group.name) ": " }
                    (text_with_code(&line))
                }
            }
        }
    }
}

fn node_row(node: &NodeStatus) -> Html {
    let class = match node.state() {
        _ if node.standby => "soft",
        NodeState::Up => "good-text",
        NodeState::Quarantined => "fair-text",
        _ => "bad-text",
    };
    let round_trip = from_proto(node.round_trip).filter(|_| node.state() == NodeState::Up);

    html! {
        tr {
            td {
                (node.node)
                @if node.role() == NodeRole::Fence {
                    small { "counter server" }
                } @else if !node.name.is_empty() && node.name != node.node {
                    small { "name: " (node.name) }
                }
                @if !node.primary.is_empty() { small { "primary: " (node.primary) } }
            }
            td {
                span class=(class) { (state_name(node)) }
                @for loss in loss_history(node) { small { (loss) } }
            }
            td.number { (round_trip.map(format_latency).unwrap_or_default()) }
            td.number.wide { (format_proto_offset(node.clock_offset)) }
            td.number.wide { (format_proto_duration(node.uptime)) }
            td.wide { (node.version) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::HeldLock;

    fn page(overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) -> String {
        let waits = Ok(ListWaitsResponse::default());
        let dashboard = Dashboard::new(overview.clone(), waits, nodes.cloned().map(Ok));
        dashboard.render(Html::default()).into_string()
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
