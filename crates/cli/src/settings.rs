//! The `redlockd nodes set` and `redlockd limits set` commands, which change the settings that the
//! Redis nodes store.

use std::time::Duration;

use clap::{Args, Subcommand};
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::settings_service_client::SettingsServiceClient;
use redlock_proto::{
    GroupStatus, ListNodesRequest, SetLimitsRequest, SetNodesRequest, SetNodesResponse,
    StoredSettings, proto_duration,
};
use tonic::Status;

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::json::JsonObject;
use crate::output;
use redlockd_format::duration::{format_duration, format_proto_duration, from_proto};
use redlockd_format::settings as describe;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The options shared by `redlockd nodes set` and `redlockd limits set`.
#[derive(Args, Debug)]
struct SettingsChangeArgs {
    /// Check the change and print its steps without making it
    #[arg(long)]
    dry_run: bool,
    /// Exit without waiting for the change to complete
    #[arg(long)]
    no_wait: bool,
    /// Reason to record in the proxy's audit log
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Arguments of `redlockd nodes set`.
#[derive(Args, Debug)]
#[command(
    after_help = "First list all current and new nodes in nodes.urls, in the configuration file \
        of every proxy. The proxies then add or remove one node at a time, twice max_ttl apart, \
        and continue if this command is interrupted. No lease is lost. To roll back, set the \
        previous list. After this command, nodes.urls alone no longer changes the list in effect. \
        Replacing a dead node does not need this command: change its URL and keep its name in \
        nodes.names."
)]
pub(crate) struct SetNodesArgs {
    /// All nodes of the new list, by name, address or URL
    #[arg(required = true, value_delimiter = ',')]
    nodes: Vec<String>,
    /// Node group to change
    #[arg(long, default_value = "default")]
    group: String,
    #[command(flatten)]
    change: SettingsChangeArgs,
}

/// Arguments of `redlockd limits`.
#[derive(Args, Debug)]
pub struct LimitsArgs {
    #[command(subcommand)]
    action: LimitsSubcommand,
}

#[derive(Debug, Subcommand)]
enum LimitsSubcommand {
    /// Change the cluster-wide maximum TTL of a lease
    #[command(
        after_help = "The maximum TTL is stored on the Redis nodes. It also sets how long the \
            cluster stops granting locks after a majority of the nodes loses its data. A lower \
            value applies to new leases and renewals at once, and is stored when all longer leases \
            have expired. To lower it, run this command, and then lower limits.max_ttl in the \
            proxy configuration. Once you have used this command, editing limits.max_ttl no longer \
            changes the stored value."
    )]
    Set {
        /// Longest TTL of a lease, such as 30s
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        max_ttl: Duration,
        #[command(flatten)]
        change: SettingsChangeArgs,
    },
}

/// Runs `redlockd nodes set`.
pub(crate) async fn set_nodes(
    SetNodesArgs { nodes, group, change }: SetNodesArgs,
) -> Result<ExitCode, CliError> {
    let channel = change.client.connect(REQUEST_TIMEOUT).await?;
    let nodes = nodes.iter().flat_map(|list| list.split_whitespace()).map(str::to_owned).collect();
    let request = SetNodesRequest {
        nodes,
        group: group.clone(),
        on_data_loss: String::new(),
        dry_run: change.dry_run,
        reason: change.reason.clone(),
    };
    let plan = SettingsServiceClient::new(channel).set_nodes(request).await?.into_inner();

    let target = plan.steps.last().map_or(&plan.stored, |step| &step.nodes);
    let steps: Vec<_> = plan.steps.iter().map(|step| step.nodes.clone()).collect();
    let json = JsonObject::new()
        .text("group", &group)
        .field("stored", plan.stored.clone())
        .field("steps", steps);
    change
        .follow(
            &plan_text(&plan),
            json,
            |status| status.name == group,
            |settings| node_list_progress(settings, target),
        )
        .await
}

fn node_list_progress(settings: &StoredSettings, target: &[String]) -> SettingsChangeProgress {
    let pinned = &settings.pinned_nodes;
    let is_target = pinned.len() == target.len() && pinned.iter().all(|name| target.contains(name));
    if !is_target {
        return SettingsChangeProgress::Replaced;
    }

    let text = describe::node_list(settings);
    match &settings.list_change {
        Some(change) => {
            let stage = format!("{:?} {}", settings.nodes, change.waiting_for);
            SettingsChangeProgress::Pending(stage, text)
        }
        None => SettingsChangeProgress::Done(text),
    }
}

/// Runs `redlockd limits`.
pub async fn limits(args: LimitsArgs) -> Result<ExitCode, CliError> {
    let LimitsSubcommand::Set { max_ttl, change } = args.action;
    let channel = change.client.connect(REQUEST_TIMEOUT).await?;
    let request = SetLimitsRequest {
        max_ttl: Some(proto_duration(max_ttl)),
        dry_run: change.dry_run,
        reason: change.reason.clone(),
    };
    let response = SettingsServiceClient::new(channel).set_limits(request).await?.into_inner();

    let stored = from_proto(response.stored_max_ttl).unwrap_or_default();
    let before = format_duration(stored);
    let after = format_duration(max_ttl);
    let plan = match max_ttl.cmp(&stored) {
        std::cmp::Ordering::Less => format!(
            "step 1: limit leases to {after}\nstep 2, {before} later: lower max_ttl \
             from {before} to {after}"
        ),
        std::cmp::Ordering::Equal => format!("the max_ttl in effect is already {after}"),
        std::cmp::Ordering::Greater => {
            format!("step 1: raise max_ttl from {before} to {after} on every node")
        }
    };

    let json = JsonObject::new()
        .field("stored_max_ttl_ms", stored.as_millis() as u64)
        .field("max_ttl_ms", max_ttl.as_millis() as u64);
    change.follow(&plan, json, |_| true, |settings| max_ttl_progress(settings, max_ttl)).await
}

fn max_ttl_progress(settings: &StoredSettings, target: Duration) -> SettingsChangeProgress {
    let pinned = from_proto(settings.pinned_max_ttl);
    if pinned.is_none_or(|pinned| pinned.as_millis() != target.as_millis()) {
        return SettingsChangeProgress::Replaced;
    }

    let text = describe::max_ttl(settings);
    match &settings.max_ttl_change {
        Some(change) => SettingsChangeProgress::Pending(change.waiting_for.clone(), text),
        None => SettingsChangeProgress::Done(text),
    }
}

/// The progress of a settings change in one node group.
enum SettingsChangeProgress {
    /// The change is in progress. Contains the current stage's ID and the text to print.
    ///
    /// The ID is used to print each stage only once.
    Pending(String, String),
    /// The change is complete. Contains a description of the new setting.
    Done(String),
    /// Another operator's command has overwritten the requested value.
    Replaced,
}

impl SettingsChangeArgs {
    /// Prints the planned settings change and waits until it is complete.
    ///
    /// Waits only for the node groups that `is_affected` selects. Does not wait with `--dry-run` or
    /// `--no-wait`.
    async fn follow(
        &self,
        plan: &str,
        json: JsonObject,
        is_affected: impl Fn(&GroupStatus) -> bool,
        progress: impl Fn(&StoredSettings) -> SettingsChangeProgress,
    ) -> Result<ExitCode, CliError> {
        self.print_text(plan)?;

        let state = if self.dry_run {
            self.print_text("dry run: nothing was changed")?;
            "planned"
        } else if self.no_wait {
            self.print_text(
                "the proxies make the change in the background; `redlockd nodes` shows its \
                 progress",
            )?;
            "started"
        } else {
            let new_setting = self.wait(is_affected, progress).await?;
            self.print_text(&new_setting)?;
            "done"
        };

        if self.client.output == OutputFormat::Json {
            output::objects([json.text("state", state).into()]).map_err(CliError::output)?;
        }
        Ok(ExitCode::DONE)
    }

    /// Prints `text`, unless the output format is JSON.
    fn print_text(&self, text: &str) -> Result<(), CliError> {
        if self.client.output == OutputFormat::Text {
            output::lines(text).map_err(CliError::output)?;
        }
        Ok(())
    }

    /// Polls until the settings change is complete, and prints each stage to stderr. Returns a
    /// description of the new setting.
    async fn wait(
        &self,
        is_affected: impl Fn(&GroupStatus) -> bool,
        progress: impl Fn(&StoredSettings) -> SettingsChangeProgress,
    ) -> Result<String, CliError> {
        let mut last_stage = String::new();
        loop {
            // The change can outlast a proxy, so connect anew for each poll.
            let channel = self.client.connect(REQUEST_TIMEOUT).await?;
            let groups = OperatorServiceClient::new(channel)
                .list_nodes(ListNodesRequest {})
                .await?
                .into_inner()
                .groups;

            let settings = groups
                .iter()
                .filter(|group| is_affected(group))
                .filter_map(|group| group.settings.as_ref());

            // `false` sorts first, so the result is `Done` only if every group is done.
            match settings
                .map(&progress)
                .min_by_key(|progress| matches!(progress, SettingsChangeProgress::Done(_)))
            {
                Some(SettingsChangeProgress::Done(text)) => return Ok(text),
                Some(SettingsChangeProgress::Replaced) => {
                    return Err(Status::failed_precondition(
                        "another command has replaced this change with a different one; see \
                         `redlockd nodes`",
                    )
                    .into());
                }
                Some(SettingsChangeProgress::Pending(stage, text)) if stage != last_stage => {
                    output::note(text);
                    last_stage = stage;
                }
                _ => {}
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn plan_text(plan: &SetNodesResponse) -> String {
    if plan.steps.is_empty() {
        return format!("the node list in effect is already {}", plan.stored.join(","));
    }

    let mut lines = Vec::new();
    let mut before = &plan.stored;
    for (index, step) in plan.steps.iter().enumerate() {
        let added = step.nodes.iter().find(|name| !before.contains(name));
        let removed = before.iter().find(|name| !step.nodes.contains(name));
        let action = match added {
            Some(name) => format!("add {name}"),
            None => format!("remove {}", removed.map_or("", String::as_str)),
        };
        let delay = if index == 0 {
            String::new()
        } else {
            format!(", {} later", format_proto_duration(plan.step_interval))
        };

        lines.push(format!("step {}{delay}: {action}", index + 1));
        before = &step.nodes;
    }
    lines.join("\n")
}
