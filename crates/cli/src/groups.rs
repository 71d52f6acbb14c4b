//! The `redlockd groups` command, which lists the groups of Redis nodes and moves locks between
//! groups by name prefix.

use std::time::Duration;

use clap::{Args, Subcommand};
use redlock_client::address::Calls;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{
    GroupStatus, ListNodesRequest, ListNodesResponse, MoveNamesRequest, PendingChange, Route,
    StoredSettings,
};
use redlock_types::clock;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::table::{Alignment, Table, wrapped};
use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::json::{JsonObject, millis};
use crate::outage_notice::OutageNotice;
use crate::output;

/// Interval between status checks while waiting for locks to migrate to another node group.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `redlockd groups`.
#[derive(Args, Debug)]
#[command(
    after_help = "A group is a set of Redis nodes with its own fencing token counter, defined by \
        `[groups.NAME]` in the proxy configuration. Each group is assigned lock name prefixes. A \
        lock is stored in the group with the longest prefix that matches its name."
)]
pub struct GroupsArgs {
    #[command(subcommand)]
    action: Option<GroupsSubcommand>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
enum GroupsSubcommand {
    /// Move all locks whose names start with a prefix to another node group
    #[command(
        after_help = "The migration takes as long as the maximum lease duration (limits.max_ttl) \
            and continues if this command is interrupted. No lease is lost. Until the migration \
            completes, acquiring an affected lock requires a quorum in both the old and the new \
            node group. To abort the migration, move the prefix back to its old group. The proxies \
            also abort it if the new group fails. After a migration, add the prefix to the new \
            group in the proxy configuration. That configuration assigns the prefixes if the \
            cluster is ever recreated."
    )]
    Move(MoveArgs),
}

#[derive(Args, Debug)]
struct MoveArgs {
    /// Prefix of the lock names to migrate, such as eu/
    prefix: String,
    /// Node group to move the locks to. The group `default` stores all locks that match no prefix
    group: String,
    /// Reason to record in the proxy's audit log
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Move the locks even if their current group has no quorum. That group's servers must be shut
    /// down for good. The running leases of these locks end, and the locks cannot be acquired for
    /// the duration of limits.max_ttl
    #[arg(long)]
    force: bool,
    /// Exit without waiting for the migration to complete
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Prints the node groups and the lock name prefixes assigned to each, or runs the `move`
/// subcommand.
pub async fn run(args: GroupsArgs) -> Result<ExitCode, CliError> {
    if let Some(GroupsSubcommand::Move(args)) = args.action {
        return move_names(args).await;
    }

    let channel = args.client.connect(REQUEST_TIMEOUT).await?;
    let response =
        OperatorServiceClient::new(channel).list_nodes(ListNodesRequest {}).await?.into_inner();

    let written = if args.client.output == OutputFormat::Json {
        let lines = response.groups.iter().map(|group| group_json(group, &response.routes).into());
        output::objects(lines)
    } else {
        output::lines(&groups_text(&response))
    };
    written.map_err(CliError::output)?;
    Ok(ExitCode::DONE)
}

async fn move_names(args: MoveArgs) -> Result<ExitCode, CliError> {
    let channel = args.client.connect(REQUEST_TIMEOUT).await?;
    let mut client = OperatorServiceClient::new(channel);

    let MoveArgs { prefix, group, reason, force, .. } = args;
    let request = MoveNamesRequest { prefix: prefix.clone(), group: group.clone(), reason, force };
    let mut route = start_migration(&mut client, request, args.no_wait).await?;
    if force && !route.moves_to.is_empty() {
        output::note(format_args!(
            "--force: unless group {} has a quorum, the running leases of locks with prefix \
             {prefix:?} end, and these locks are unavailable for limits.max_ttl",
            route.group
        ));
    }

    if !args.no_wait && !route.moves_to.is_empty() {
        output::note(format_args!(
            "locks with prefix {prefix:?} are migrating from group {} to group {group}; the \
             migration continues if this command is interrupted",
            route.group
        ));
        route = wait_for_migration(&mut client, &prefix).await?;
    }

    let destination = if route.moves_to.is_empty() { &route.group } else { &route.moves_to };
    if *destination != group {
        return Err(Status::unavailable(format!(
            "locks with prefix {prefix:?} are assigned to group {destination}, not {group}. \
             Either the proxies aborted the migration because they cannot use its target, or an \
             earlier migration could no longer be aborted. Check `redlockd groups` and repeat \
             the command"
        ))
        .into());
    }

    let message = match &*route.moves_to {
        "" => format!("locks with prefix {prefix:?} are in group {group}"),
        to => format!(
            "locks with prefix {prefix:?} are migrating from group {} to group {to}",
            route.group
        ),
    };
    args.client.try_print(route_json(&route), || message)?;
    Ok(ExitCode::DONE)
}

/// Starts a migration. Unless `no_wait` is set, retries while it cannot start yet.
async fn start_migration(
    client: &mut OperatorServiceClient<Calls>,
    request: MoveNamesRequest,
    no_wait: bool,
) -> Result<Route, Status> {
    loop {
        let status = match client.move_names(request.clone()).await {
            Ok(response) => return Ok(response.into_inner().route.unwrap_or_default()),
            Err(status) if no_wait => return Err(status),
            Err(status) => status,
        };
        let Some(delay) = retry_delay(&status) else { return Err(status) };

        output::note(format_args!("waiting: {}", status.message()));
        tokio::time::sleep(delay + POLL_INTERVAL).await;
    }
}

/// Polls until the migration of `prefix` is complete or aborted, and returns the resulting route.
async fn wait_for_migration(
    client: &mut OperatorServiceClient<Calls>,
    prefix: &str,
) -> Result<Route, Status> {
    let mut notice = OutageNotice::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let ListNodesResponse { routes, groups, .. } =
            client.list_nodes(ListNodesRequest {}).await?.into_inner();
        let route = routes.into_iter().find(|route| route.prefix == prefix).unwrap_or_default();
        if route.moves_to.is_empty() {
            return Ok(route);
        }

        let mut involved =
            groups.iter().filter(|group| group.name == route.group || group.name == route.moves_to);
        match involved.find(|group| !group.not_ready.is_empty()) {
            Some(group) => {
                let why = group.not_ready.join("; ");
                let text = format!("still migrating, and group {} is not ready: {why}", group.name);
                notice.on_failure(clock::now(), text);
            }
            None => notice = OutageNotice::new(),
        }
    }
}

/// Extracts the suggested retry delay if `status` reports that a lock migration cannot start yet.
/// Returns `None` for any other error.
fn retry_delay(status: &Status) -> Option<Duration> {
    if status.code() != Code::FailedPrecondition {
        return None;
    }
    status.get_details_retry_info()?.retry_delay
}

const TABLE: Table =
    Table::wrapping(&[(20, Alignment::Left), (12, Alignment::Left), (24, Alignment::Left)]);

fn groups_text(response: &ListNodesResponse) -> String {
    let mut lines = vec![TABLE.row(&["GROUP", "VOTING", "LOCKS"])];
    for group in &response.groups {
        let state = if group.not_ready.is_empty() { "granted" } else { "not granted" };
        let voting = format!("{} of {}", group.voting, group.nodes);
        lines.push(TABLE.row(&[&group.name, &voting, state]));
        lines.extend(group.not_ready.iter().map(|why| format!("  {}", wrapped(why, 2))));
    }

    lines.push("PREFIXES".to_owned());
    for Route { prefix, group, moves_to } in &response.routes {
        lines.push(match moves_to.as_str() {
            "" => format!("{prefix} in {group}"),
            to => format!("{prefix} migrating from {group} to {to}"),
        });
    }
    lines.push("locks that match none of these prefixes belong to the default group".to_owned());
    lines.join("\n")
}

fn group_json(group: &GroupStatus, routes: &[Route]) -> JsonObject {
    JsonObject::new()
        .text("group", &group.name)
        .field("quorum", group.quorum)
        .field("voting", group.voting)
        .field("nodes", group.nodes)
        .field("not_ready", group.not_ready.as_slice())
        .list("prefixes", routes.iter().filter(|route| route.group == group.name).map(route_json))
        .optional("settings", group.settings.as_ref().map(settings_json))
}

fn settings_json(settings: &StoredSettings) -> JsonObject {
    JsonObject::new()
        .field("nodes", settings.nodes.as_slice())
        .field("pinned_nodes", settings.pinned_nodes.as_slice())
        .millis("max_ttl_ms", settings.max_ttl)
        .optional("pinned_max_ttl_ms", settings.pinned_max_ttl.map(millis))
        .millis("grant_limit_ms", settings.grant_limit)
        .optional("list_change", settings.list_change.as_ref().map(change_json))
        .optional("max_ttl_change", settings.max_ttl_change.as_ref().map(change_json))
        .field("differences", settings.differences.as_slice())
        .unless_default("cluster_id", settings.cluster_id.clone())
        .unless_default("on_data_loss", settings.on_data_loss.clone())
}

fn change_json(change: &PendingChange) -> JsonObject {
    JsonObject::new()
        .text("waiting_for", &change.waiting_for)
        .optional("left_ms", change.left.map(millis))
}

fn route_json(route: &Route) -> JsonObject {
    JsonObject::new()
        .text("prefix", &route.prefix)
        .text("group", &route.group)
        .text("moves_to", &route.moves_to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::assert_json;

    #[test]
    fn group_json_is_stable() {
        let group = GroupStatus {
            name: "eu".into(),
            quorum: 2,
            voting: 1,
            nodes: 3,
            not_ready: vec!["why".into()],
            settings: None,
        };
        let route = |group: &str| Route {
            prefix: "p/".into(),
            group: group.into(),
            moves_to: "asia".into(),
        };
        assert_json(
            group_json(&group, &[route("eu"), route("us")]),
            r#"{"group":"eu","quorum":2,"voting":1,"nodes":3,"not_ready":["why"],
                "prefixes":[{"prefix":"p/","group":"eu","moves_to":"asia"}]}"#,
        );
    }

    #[test]
    fn settings_json_is_stable() {
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        let settings = StoredSettings {
            cluster_id: String::new(),
            on_data_loss: String::new(),
            nodes: vec!["a".into()],
            pinned_nodes: vec!["b".into()],
            max_ttl: seconds(3),
            pinned_max_ttl: seconds(1),
            grant_limit: seconds(2),
            list_change: Some(PendingChange { waiting_for: "votes".into(), ..Default::default() }),
            max_ttl_change: Some(PendingChange {
                waiting_for: "leases".into(),
                left: seconds(4),
                ..Default::default()
            }),
            differences: vec!["d".into()],
        };
        assert_json(
            settings_json(&settings),
            r#"{"nodes":["a"],"pinned_nodes":["b"],"max_ttl_ms":3000,"pinned_max_ttl_ms":1000,"grant_limit_ms":2000,
                "list_change":{"waiting_for":"votes"},"max_ttl_change":{"waiting_for":"leases","left_ms":4000},
                "differences":["d"]}"#,
        );
    }
}
