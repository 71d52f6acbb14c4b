//! The `redlockd nodes end-quarantine` command, which restores locking after a majority of the
//! nodes has restarted or lost data.

use clap::Args;
use redlock_proto::EndQuarantineRequest;
use redlock_proto::quarantine_service_client::QuarantineServiceClient;

use super::{CliError, ClientArgs, ExitCode};
use crate::client_args::REQUEST_TIMEOUT;
use crate::json::JsonObject;

/// Arguments of `redlockd nodes end-quarantine`.
#[derive(Args, Debug)]
#[command(
    after_help = "After the only node or a majority has restarted, no locks are granted for \
        limits.max_ttl. This command ends that wait once, and leaves the data loss policy \
        unchanged. Locks that the nodes still store stay held. A lost lock can be granted again, \
        so run it only if no holder of such a lock is still working. It changes nothing if a \
        quorum votes."
)]
pub(crate) struct EndQuarantineArgs {
    /// Node group whose quarantine ends
    #[arg(long, default_value = "default")]
    group: String,
    /// Reason to record in the proxy's audit log
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Runs `redlockd nodes end-quarantine`.
pub(crate) async fn run(
    EndQuarantineArgs { group, reason, client }: EndQuarantineArgs,
) -> Result<ExitCode, CliError> {
    let channel = client.connect(REQUEST_TIMEOUT).await?;
    let request = EndQuarantineRequest { group: group.clone(), reason };
    let result = QuarantineServiceClient::new(channel).end_quarantine(request).await;
    let nodes = result?.into_inner().resumed_nodes;

    let json = JsonObject::new().text("group", &group).field("resumed_nodes", nodes.as_slice());
    client.try_print(json, || {
        if nodes.is_empty() {
            format!("nothing to end: group {group} needs no further node for a quorum")
        } else {
            let nodes = nodes.join(", ");
            format!("resumed {nodes}; a quorum votes again and resyncs the other nodes, if any")
        }
    })?;
    Ok(ExitCode::DONE)
}
