//! `redlockd groups`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::out;
use crate::proto::operator_service_client::OperatorServiceClient;
use crate::proto::{GroupStatus, ListNodesRequest, ListNodesResponse, MoveNamesRequest, Route};

use super::table::{Side, Table, wrapped};
use super::{CliError, ClientArgs, ExitCode, Output, PATIENCE, object};

/// Between two looks at what is on its way.
const LOOK: Duration = Duration::from_secs(1);

/// Arguments.
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "A group is a set of nodes with a counter of its own; `[groups.NAME]` in the proxies' configuration names them. The longest prefix \
                  decides which group has a name."
)]
pub struct GroupsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Let all locks whose names begin so move to another group
    #[command(
        after_help = "It takes as long as the longest lease may last (limits.max_ttl), and goes on by itself if this command is ended. No lease is lost. Until \
                      it is over, a lock takes a quorum in both groups. Afterwards, write the prefix into the proxies' configuration: a new cluster begins with \
                      what stands there."
    )]
    Move(MoveArgs),
}

#[derive(Args, Debug)]
struct MoveArgs {
    /// How the names begin, such as eu/
    prefix: String,
    /// Where to; `default` is the group of all other names
    group: String,
    /// Why, for the proxy's audit file
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Do not wait until it is over
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Shows the groups, or moves names.
pub async fn run(args: GroupsArgs) -> Result<ExitCode, CliError> {
    if let Some(Action::Move(args)) = args.action {
        return move_names(args).await;
    }
    let channel = args.client.connect(Duration::ZERO, PATIENCE).await?;
    let told = OperatorServiceClient::new(channel).list_nodes(ListNodesRequest {}).await?.into_inner();
    if args.client.output == Output::Json {
        let lines = told.groups.iter().map(|group| Value::Object(fields(group, &told.routes)));
        return out::objects(lines).map(|_| ExitCode::DONE).map_err(CliError::untold);
    }
    out::lines(&page(&told)).map(|_| ExitCode::DONE).map_err(CliError::untold)
}

async fn move_names(args: MoveArgs) -> Result<ExitCode, CliError> {
    let channel = args.client.connect(Duration::ZERO, PATIENCE).await?;
    let mut client = OperatorServiceClient::new(channel);
    let MoveArgs { prefix, group, reason, .. } = args;
    let request = MoveNamesRequest { prefix: prefix.clone(), group: group.clone(), reason };
    let mut route = loop {
        match client.move_names(request.clone()).await {
            Ok(answer) => break answer.into_inner().route.unwrap_or_default(),
            Err(status) => {
                let Some(pause) = too_soon(&status).filter(|_| !args.no_wait) else { return Err(status.into()) };
                out::note(format_args!("waiting: {}", status.message()));
                tokio::time::sleep(pause + LOOK).await;
            }
        }
    };
    if !args.no_wait && !route.moves_to.is_empty() {
        out::note(format_args!(
            "locks below {prefix:?} are on their way from {} to {group}; it goes on if this command is ended",
            route.group
        ));
        while !route.moves_to.is_empty() {
            tokio::time::sleep(LOOK).await;
            let told = client.list_nodes(ListNodesRequest {}).await?.into_inner();
            route = told.routes.into_iter().find(|route| route.prefix == prefix).unwrap_or_default();
        }
    }
    if args.client.output == Output::Json {
        return out::objects([route_json(&route)]).map(|_| ExitCode::DONE).map_err(CliError::untold);
    }
    let said = match &*route.moves_to {
        "" => format!("locks below {prefix:?} are in the group {group}"),
        to => format!("locks below {prefix:?} are on their way from {} to {to}", route.group),
    };
    out::lines(&said).map(|_| ExitCode::DONE).map_err(CliError::untold)
}

/// After how long a move can begin, if time is all that it needs.
fn too_soon(status: &Status) -> Option<Duration> {
    status.get_details_retry_info()?.retry_delay.filter(|_| status.code() == Code::FailedPrecondition)
}

const TABLE: Table = Table(&[(20, Side::Left), (12, Side::Left), (24, Side::Left)]);

fn page(told: &ListNodesResponse) -> String {
    let mut lines = vec![TABLE.row(&["GROUP", "VOTING", "LOCKS"])];
    for group in &told.groups {
        let state = if group.not_ready.is_empty() { "granted" } else { "not granted" };
        lines.push(TABLE.row(&[&group.name, &format!("{} of {}", group.voting, group.nodes), state]));
        lines.extend(group.not_ready.iter().map(|why| format!("  {}", wrapped(why, 2))));
    }
    lines.push("PREFIXES".to_owned());
    lines.extend(told.routes.iter().map(|Route { prefix, group, moves_to }| match &**moves_to {
        "" => format!("{prefix} in {group}"),
        to => format!("{prefix} on its way from {group} to {to}"),
    }));
    lines.push("all other names are in default".to_owned());
    lines.join("\n")
}

fn fields(group: &GroupStatus, routes: &[Route]) -> Map<String, Value> {
    let ours = routes.iter().filter(|route| route.group == group.name);
    object([
        ("group", json!(group.name)),
        ("quorum", json!(group.quorum)),
        ("voting", json!(group.voting)),
        ("nodes", json!(group.nodes)),
        ("not_ready", json!(group.not_ready)),
        ("prefixes", json!(ours.map(route_json).collect::<Vec<_>>())),
    ])
}

fn route_json(route: &Route) -> Value {
    json!({"prefix": route.prefix, "group": route.group, "moves_to": route.moves_to})
}
