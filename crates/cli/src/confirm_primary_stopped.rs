//! The `redlockd nodes confirm-stopped` command. An operator runs it to confirm that a node's old
//! primary or lost replica has stopped, so that the node's current server can grant locks.

use clap::Args;
use redlock_proto::ConfirmStoppedRequest;
use redlock_proto::recovery_service_client::RecoveryServiceClient;

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::{OutputFormat, REQUEST_TIMEOUT};
use crate::json::JsonObject;
use crate::output;
use redlockd_format::duration::{format_duration, from_proto};

/// Arguments of `redlockd nodes confirm-stopped`.
#[derive(Args, Debug)]
#[command(
    after_help = "After a replica is promoted, its node does not vote until a majority of the \
        other nodes has recorded the new server as that node's primary. If they are unreachable, \
        stop the old primary and run this command. The node then votes once limits.max_ttl has \
        passed.\n\nTo remove the last replica of a node, stop it and run this command. Otherwise \
        the proxy must assume that the replica was promoted, and can stop locking.\n\nIf the old \
        primary or a promoted replica still runs, two clients can hold the same lock."
)]
pub(crate) struct ConfirmStoppedArgs {
    /// Node that has failed over or lost its replica, by name, address or URL
    node: String,
    /// Node group that contains the node
    #[arg(long, default_value = "default")]
    group: String,
    /// Reason to record in the proxy's audit log
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Runs `redlockd nodes confirm-stopped`.
pub(crate) async fn run(
    ConfirmStoppedArgs { node, group, reason, client }: ConfirmStoppedArgs,
) -> Result<ExitCode, CliError> {
    let channel = client.connect(REQUEST_TIMEOUT).await?;
    let result = RecoveryServiceClient::new(channel)
        .confirm_stopped(ConfirmStoppedRequest { node, group, reason })
        .await;
    let response = result?.into_inner();

    let left = from_proto(response.quarantine_left);
    let written = if client.output == OutputFormat::Json {
        let left_ms = left.map(|left| left.as_millis() as u64);
        let json = JsonObject::new()
            .field("was_waiting", response.was_waiting)
            .field("quarantine_left_ms", left_ms);
        output::objects([json.into()])
    } else {
        let result = if response.was_waiting {
            "confirmed"
        } else {
            "nothing to confirm: the node neither waits for its old primary nor has lost its replica"
        };
        let votes = left.map(|left| format!("; the node votes again in {}", format_duration(left)));
        output::lines(&format!("{result}{}", votes.unwrap_or_default()))
    };
    written.map_err(CliError::output)?;
    Ok(ExitCode::DONE)
}
