//! The `redlockd unhold` command, which ends a *hold* early. A hold keeps a lock unavailable until
//! a set time, without a running process.

use clap::Args;
use redlock_proto::get_response::State;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{GetRequest, RevokeRequest};
use redlock_types::text;

use super::{CliError, ClientArgs, ExitCode};
use crate::format::holder::owner_label;
use crate::json::JsonObject;

/// Arguments of `redlockd unhold`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  # Allow deployments again
  redlockd unhold deploy

  # Let today's job run again
  redlockd unhold report@2026-12-27 --reason \"the input was incomplete\"

Unlike `revoke --now`, this command never frees a lock under a running job.

Exit codes: 0 if the lock is now free, 1 if a job holds it, 69 if no proxy responds, 77 if permission was denied.")]
pub struct UnholdArgs {
    /// Lock name
    name: String,
    /// Reason to record in the lock's history, the proxy's log and the audit log
    #[arg(long, default_value = "the hold was lifted", value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Ends a lock's hold early, which frees the lock.
///
/// Returns exit code 1 if the holder has not yet released its lease, because its job might still be
/// running.
pub async fn run(args: UnholdArgs) -> Result<ExitCode, CliError> {
    let (name, get) =
        (text::name(&args.name), GetRequest { name: args.name.clone(), ..Default::default() });
    let fields = |outcome| JsonObject::new().text("outcome", outcome).text("name", &args.name);
    let Some(State::Held(holder)) = args
        .client
        .call(async |calls| LockServiceClient::new(calls).get(get.clone()).await)
        .await?
        .state
    else {
        args.client.print(fields("free"), || format!("free: {name} has no hold"));
        return Ok(ExitCode::DONE);
    };
    if !holder.released {
        args.client.print(fields("contended").text("owner", &holder.owner), || {
            format!(
                "contended: {} has not released {name}, so a job may still be running. `redlockd \
                 revoke` stops the job; after a crash, use `redlockd revoke --now`",
                owner_label(&holder.owner)
            )
        });
        return Ok(ExitCode::CONFLICT);
    }
    // The lease ID protects a job that acquires the lock in the meantime.
    let revoke = RevokeRequest {
        name: args.name.clone(),
        reason: args.reason.clone(),
        if_lease: holder.lease,
        now: true,
    };
    args.client
        .call(async |calls| OperatorServiceClient::new(calls).revoke(revoke.clone()).await)
        .await?;
    args.client.print(fields("lifted").text("owner", &holder.owner), || {
        format!("free: {name}; lifted the hold of {}", owner_label(&holder.owner))
    });
    Ok(ExitCode::DONE)
}
