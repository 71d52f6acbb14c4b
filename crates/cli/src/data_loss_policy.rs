//! The `redlockd nodes on-data-loss` command, which changes the data loss policy that the nodes store.

use clap::Args;
use redlock_proto::SetNodesRequest;
use redlock_proto::settings_service_client::SettingsServiceClient;

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::REQUEST_TIMEOUT;
use crate::json::JsonObject;

/// Arguments of `redlockd nodes on-data-loss`.
#[derive(Args, Debug)]
#[command(
    after_help = "The policy applies when a node may have lost data and too few other nodes can \
        resync it. With `wait`, locking stops until every lease has expired. With `resume`, the \
        node votes at once, and a lock that it has lost can be granted to a second client. \
        `resume` also ends a running quarantine. Set nodes.on_data_loss to the same value in \
        every proxy's file, which applies after a loss of all data."
)]
pub(crate) struct OnDataLossArgs {
    /// Policy to store on the nodes
    #[arg(value_parser = ["wait", "resume"])]
    policy: String,
    /// Node group to change
    #[arg(long, default_value = "default")]
    group: String,
    /// Reason to record in the proxy's audit log
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: OnDataLossArgs) -> Result<ExitCode, CliError> {
    let OnDataLossArgs { policy, group, reason, client } = args;
    let channel = client.connect(REQUEST_TIMEOUT).await?;
    let json = JsonObject::new().text("group", &group).text("on_data_loss", &policy);
    let text = format!("on_data_loss in effect: {policy}");

    let request = SetNodesRequest { on_data_loss: policy, group, reason, ..Default::default() };
    SettingsServiceClient::new(channel).set_nodes(request).await?;

    client.try_print(json, || text)?;
    Ok(ExitCode::DONE)
}
