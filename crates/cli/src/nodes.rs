//! The `redlockd nodes` command, which shows the state of each Redis server as one proxy sees it.

use clap::{Args, Subcommand};
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{
    GroupStatus, ListNodesRequest, ListNodesResponse, NodeRole, NodeState, NodeStatus,
    StoredSettings,
};
use redlock_types::text::format_latency;

use super::table::{Alignment, Table, wrapped};
use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::confirm_primary_stopped::{self, ConfirmStoppedArgs};
use crate::data_loss_policy::{self, OnDataLossArgs};
use crate::end_quarantine::{self, EndQuarantineArgs};
use crate::json::{JsonObject, millis};
use crate::output;
use crate::settings::{SetNodesArgs, set_nodes};
use crate::wall_time::wall_clock;
use redlockd_format::counts::count;
use redlockd_format::duration::{format_proto_duration, format_proto_offset, from_proto};
use redlockd_format::health::{loss_history, state_json_name, state_name, summarize_nodes};
use redlockd_format::{node_problems, settings};

/// Arguments of `redlockd nodes`.
#[derive(Args, Debug)]
pub struct NodesArgs {
    #[command(subcommand)]
    action: Option<NodesSubcommand>,
    /// Exit with 69 if a node group has no quorum
    #[arg(long)]
    require_quorum: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
enum NodesSubcommand {
    /// Add or remove Redis nodes by setting the cluster's node list
    Set(SetNodesArgs),
    /// Confirm that a node's old server is stopped after a failover
    ConfirmStopped(ConfirmStoppedArgs),
    /// Grant locks again after a data loss, without waiting for the quarantine
    EndQuarantine(EndQuarantineArgs),
    /// Choose whether locking waits or resumes after a data loss
    OnDataLoss(OnDataLossArgs),
}

/// Prints the state of each Redis server that the proxy uses to store locks or issue fencing
/// tokens, or runs a subcommand.
pub async fn run(args: NodesArgs) -> Result<ExitCode, CliError> {
    match args.action {
        Some(NodesSubcommand::Set(args)) => return set_nodes(args).await,
        Some(NodesSubcommand::ConfirmStopped(args)) => {
            return confirm_primary_stopped::run(args).await;
        }
        Some(NodesSubcommand::EndQuarantine(args)) => return end_quarantine::run(args).await,
        Some(NodesSubcommand::OnDataLoss(args)) => return data_loss_policy::run(args).await,
        None => {}
    }

    let channel = args.client.connect(REQUEST_TIMEOUT).await?;
    let response =
        OperatorServiceClient::new(channel).list_nodes(ListNodesRequest {}).await?.into_inner();

    let written = if args.client.output == OutputFormat::Json {
        output::objects(
            response.nodes.iter().map(|node| node_with_settings(node, &response).into()),
        )
    } else {
        let mut lines = vec![summary_text(&response), String::new(), nodes_text(&response)];
        lines.extend(settings::rejected_config(&response));
        output::lines(&lines.join("\n"))
    };
    written.map_err(CliError::output)?;

    let has_quorum = response.voting >= response.quorum
        && response.groups.iter().all(|group| group.voting >= group.quorum);
    Ok(if args.require_quorum && !has_quorum { ExitCode::UNAVAILABLE } else { ExitCode::DONE })
}

/// Converts a node to JSON, with the settings of its group and the proxy's configuration error.
fn node_with_settings(node: &NodeStatus, response: &ListNodesResponse) -> JsonObject {
    let group = response.groups.iter().find(|group| group.name == node.group);
    let settings = group.and_then(|group| group.settings.as_ref());
    node_json(node)
        .optional("settings", settings.map(settings_json))
        .unless_default("rejected_config", response.rejected_config.clone())
}

const TABLE: Table = Table::wrapping(&[
    (24, Alignment::Left),
    (11, Alignment::Left),
    (10, Alignment::Right),
    (9, Alignment::Right),
    (7, Alignment::Right),
]);

/// Formats whether locks are granted, followed by the servers' problems and the next step.
fn summary_text(response: &ListNodesResponse) -> String {
    let summary = summarize_nodes(response);
    let mut lines = vec![wrapped(&summary.headline, 0)];
    lines.extend(summary.problems.iter().map(|problem| list_item(problem)));

    lines.extend(node_problems::standbys(response).iter().map(|standby| list_item(standby)));

    lines.extend(summary.next_step.map(|step| wrapped(&format!("Next step: {step}"), 0)));
    lines.join("\n")
}

fn list_item(text: &str) -> String {
    format!("- {}", wrapped(text, 2))
}

/// Formats the state of the Redis servers as text, with one table per group of nodes.
fn nodes_text(response: &ListNodesResponse) -> String {
    let tables = response.groups.iter().map(|group| {
        let servers = response.nodes.iter().filter(|node| node.group == group.name);
        match response.groups.len() {
            1 => table(response.nodes.iter(), group),
            _ => format!("{}\n{}", group_heading(group), table(servers, group)),
        }
    });
    tables.collect::<Vec<_>>().join("\n\n")
}

fn group_heading(group: &GroupStatus) -> String {
    let GroupStatus { name, voting, nodes, quorum, .. } = group;
    let locks = if group.not_ready.is_empty() { "grants locks" } else { "grants no locks" };
    let listed = count(u64::from(*nodes), "node");
    wrapped(&format!("GROUP {name} {locks}: {voting} of {listed} can vote (quorum: {quorum})"), 0)
}

/// Formats one node group as a table with a row per Redis server, followed by its stored settings.
fn table<'a>(servers: impl Iterator<Item = &'a NodeStatus>, group: &GroupStatus) -> String {
    let (counter, nodes): (Vec<_>, Vec<_>) =
        servers.partition(|node| node.role() == NodeRole::Fence);
    let mut lines = vec![TABLE.row(&["NODE", "STATE", "ROUND TRIP", "CLOCK", "UPTIME", "VERSION"])];
    lines.extend(nodes.iter().map(|node| rows(node)));
    if !counter.is_empty() {
        lines.push("COUNTER SERVER".to_owned());
        lines.extend(counter.iter().map(|node| rows(node)));
    }

    if let Some(stored) = &group.settings {
        lines.extend(settings::lines(stored));
    }
    lines.join("\n")
}

fn role(node: &NodeStatus) -> &'static str {
    match node.role() {
        NodeRole::Lock => "lock",
        NodeRole::Fence => "fence",
        NodeRole::Unspecified => "unknown",
    }
}

fn micros(duration: Option<prost_types::Duration>) -> Option<u128> {
    from_proto(duration).map(|duration| duration.as_micros())
}

fn node_json(node: &NodeStatus) -> JsonObject {
    let json = JsonObject::new()
        .text("node", &node.node)
        .text("role", role(node))
        .text("state", state_json_name(node.state()))
        .text("detail", &node.detail)
        .text("version", &node.version)
        .text("run_id", &node.run_id)
        .field("uptime_ms", node.uptime.map(millis))
        .field("round_trip_ms", micros(node.round_trip).map(|us| us as f64 / 1000.0))
        .field("queued", node.queued)
        .field("in_flight", node.in_flight)
        .field("restarts", node.restarts)
        .field("quarantine_left_ms", node.quarantine_left.map(millis))
        .field("clock_offset_ms", clock_ms(node))
        .field("clock_drift_ratio", node.clock_drift_ratio)
        .field("votes_lost", node.votes_lost)
        .text("group", &node.group);

    json.unless_default("primary", node.primary.clone())
        .unless_default("name", node.name.clone())
        .unless_default("standby", node.standby)
        .unless_default("recovering", node.recovering)
        .unless_default("evicted_ago_ms", node.evicted_ago.map(millis))
        .unless_default("resumed_ago_ms", node.resumed_ago.map(millis))
}

/// Converts the settings that are in effect in a node group to JSON.
fn settings_json(settings: &StoredSettings) -> JsonObject {
    let change = settings.list_change.as_ref();
    JsonObject::new()
        .field("nodes", settings.nodes.as_slice())
        .millis("max_ttl_ms", settings.max_ttl)
        .field("target_nodes", change.map(|_| settings.pinned_nodes.as_slice()))
        .field("change_ends_in_ms", change.and_then(|change| change.ends_in).map(millis))
        .field("differences", settings.differences.as_slice())
        .unless_default("cluster_id", settings.cluster_id.clone())
        .unless_default("on_data_loss", settings.on_data_loss.clone())
}

/// Returns how far the node's clock is ahead of the proxy's clock, in milliseconds. The value is
/// negative if the node's clock is behind.
fn clock_ms(node: &NodeStatus) -> Option<f64> {
    let offset = node.clock_offset?;
    Some(offset.seconds as f64 * 1e3 + f64::from(offset.nanos) / 1e6)
}

fn rows(node: &NodeStatus) -> String {
    let clock = format_proto_offset(node.clock_offset);
    let round_trip = match node.state() {
        // The last measurement is from before the server stopped responding.
        NodeState::Down | NodeState::Silent => String::new(),
        _ => from_proto(node.round_trip).map(format_latency).unwrap_or_default(),
    };
    let uptime = format_proto_duration(node.uptime);
    let mut text =
        TABLE.row(&[&node.node, state_name(node), &round_trip, &clock, &uptime, &node.version]);

    for note in notes(node) {
        text += "\n  ";
        text += &wrapped(&note, 2);
    }
    text
}

/// Returns the lines to print below a node's row.
fn notes(node: &NodeStatus) -> Vec<String> {
    let mut notes = Vec::new();
    if !node.name.is_empty() && node.name != node.node {
        notes.push(format!("name: {}", node.name));
    }
    if !node.primary.is_empty() {
        notes.push(format!("primary {}", node.primary));
    }

    if let Some(left) = from_proto(node.quarantine_left) {
        notes.push(format!("until {}", humantime::format_rfc3339_seconds(wall_clock() + left)));
    }

    if node.restarts > 0 {
        let verb = if node.primary.is_empty() { "restarted" } else { "restarted or moved" };
        let noun = if node.restarts == 1 { "time" } else { "times" };
        notes.push(format!("{verb} {} {noun}", node.restarts));
    }
    if node.votes_lost > 0 {
        let noun = if node.votes_lost == 1 { "reply" } else { "replies" };
        notes.push(format!("{} {noun} ignored while it could not vote", node.votes_lost));
    }
    notes.extend(loss_history(node));
    notes
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_support::{assert_json, ms};

    #[test]
    fn only_a_responding_server_has_a_round_trip() {
        let has_round_trip = |state: NodeState| {
            let node = NodeStatus { state: state.into(), round_trip: ms(7), ..<_>::default() };
            rows(&node).contains(&format_latency(Duration::from_millis(7)))
        };

        assert!(has_round_trip(NodeState::Up));
        assert!(has_round_trip(NodeState::Quarantined));
        assert!(!has_round_trip(NodeState::Silent));
        assert!(!has_round_trip(NodeState::Down));
    }

    #[test]
    fn node_json_is_stable() {
        assert_json(
            node_json(&NodeStatus::default()),
            r#"{"node":"","role":"unknown","state":"unknown","detail":"","version":"","run_id":"","uptime_ms":null,
                "round_trip_ms":null,"queued":0,"in_flight":0,"restarts":0,"quarantine_left_ms":null,
                "clock_offset_ms":null,"clock_drift_ratio":null,"votes_lost":0,"group":""}"#,
        );
        let node = NodeStatus {
            node: "n".into(),
            role: NodeRole::Lock.into(),
            state: NodeState::Up.into(),
            detail: "d".into(),
            version: "7".into(),
            run_id: "r".into(),
            uptime: ms(5),
            round_trip: ms(2),
            queued: 1,
            in_flight: 2,
            restarts: 3,
            quarantine_left: ms(6),
            clock_offset: Some(prost_types::Duration { seconds: 0, nanos: -1_500_000 }),
            clock_drift_ratio: Some(0.25),
            votes_lost: 4,
            group: "g".into(),
            primary: "p".into(),
            name: "m".into(),
            standby: true,
            recovering: false,
            evicted_ago: ms(7),
            ..NodeStatus::default()
        };
        assert_json(
            node_json(&node),
            r#"{"node":"n","role":"lock","state":"up","detail":"d","version":"7","run_id":"r","uptime_ms":5,
                "round_trip_ms":2.0,"queued":1,"in_flight":2,"restarts":3,"quarantine_left_ms":6,
                "clock_offset_ms":-1.5,"clock_drift_ratio":0.25,"votes_lost":4,"group":"g","primary":"p",
                "name":"m","standby":true,"evicted_ago_ms":7}"#,
        );
    }
}
