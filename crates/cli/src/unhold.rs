//! The `redlockd unhold` command, which ends a *hold* early. A hold keeps a lock unavailable until
//! a set time, without a running process.

use clap::Args;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{GetRequest, GetResponse, Holder, RevokeRequest};
use redlock_types::text;

use super::{CliError, ClientArgs, ExitCode, ServerOptions, list, retry};
use crate::json::JsonObject;
use redlockd_format::holder::{counts_as_released, owner_label};
use redlockd_format::job::RunResult;
use redlockd_format::lock;

/// Arguments of `redlockd unhold`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  # Allow deployments again
  redlockd unhold deploy

  # Let today's job run again
  redlockd unhold report@2026-12-27 --reason \"the input was incomplete\"

Unlike `revoke --now`, this command never frees a lock under a running job.

Exit codes: 0 if the lock is now free, 1 if a job holds it or only other periods of that job have a marker, 69 if no \
proxy responds, 77 if permission was denied.")]
pub struct UnholdArgs {
    /// Lock name
    name: String,
    /// Reason to record in the lock's history, the proxy's log and the audit log
    #[arg(long, default_value = "the hold was lifted", value_name = "TEXT")]
    reason: String,
    /// Treat the name as a semaphore that allows N holders (1 to 1000), and end the hold of each slot
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000), value_name = "N")]
    slots: Option<u32>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Ends a lock's hold early, which frees the lock.
///
/// Returns exit code 1 if the holder has not yet released its lease, because its job might still be
/// running.
pub async fn run(args: UnholdArgs) -> Result<ExitCode, CliError> {
    let mut slots = Vec::new();
    if let Some(count @ 2..) = args.slots {
        let semaphore = get(&args, &args.name, count).await?;
        slots.extend(semaphore.holders.iter().map(|holder| holder.slot));
    }
    if slots.is_empty() {
        slots.push(0);
    }

    let mut code = ExitCode::DONE;
    for slot in slots {
        let name = if slot == 0 { args.name.clone() } else { format!("{}#{slot}", args.name) };
        if !unhold(&args, &name).await? {
            code = ExitCode::CONFLICT;
        }
    }
    Ok(code)
}

async fn get(args: &UnholdArgs, name: &str, slots: u32) -> Result<GetResponse, CliError> {
    let request = GetRequest { name: name.to_owned(), slots };
    args.client.call(async |calls| LockServiceClient::new(calls).get(request.clone()).await).await
}

/// Ends the hold on one lock, prints the result, and returns whether it is a success.
async fn unhold(args: &UnholdArgs, lock: &str) -> Result<bool, CliError> {
    let name = text::name(lock);
    let state = get(args, lock, 0).await?;

    let Some(holder) = lock::holder(&state) else {
        let others = other_markers(&args.client, lock).await;
        args.client.print(
            outcome_json("free", lock).unless_default("markers", others.clone()),
            || {
                let separator = if others.is_empty() { "" } else { "; the job's markers are " };
                format!("free: {name} has no hold{separator}{}", others.join(", "))
            },
        );
        return Ok(others.is_empty());
    };

    let owner = owner_label(&holder.owner);
    if !counts_as_released(holder) {
        args.client.print(outcome_json("contended", lock).text("owner", &holder.owner), || {
            format!(
                "contended: {owner} has not released {name}, so a job may still be running. \
                 `redlockd revoke` stops the job; after a crash, use `redlockd revoke --now`"
            )
        });
        return Ok(false);
    }

    block_end(&args.client.servers, lock, holder, &args.reason).await?;
    args.client.print(outcome_json("lifted", lock).text("owner", &holder.owner), || {
        format!("free: {name}; lifted the hold of {owner}")
    });
    Ok(true)
}

fn outcome_json(outcome: &str, name: &str) -> JsonObject {
    JsonObject::new().text("outcome", outcome).text("name", name)
}

/// Returns the markers of a job if `name` has the form `JOB@PERIOD`, to reveal a mistyped period.
/// Returns none if the lookup fails.
async fn other_markers(client: &ClientArgs, name: &str) -> Vec<String> {
    let Some((job, _)) = name.rsplit_once('@') else { return Vec::new() };
    let locks = list::with_prefix(client, format!("{job}@")).await.unwrap_or_default();
    let markers = locks.into_iter().filter(|lock| RunResult::parse(&lock.reason).is_some());
    markers.map(|lock| lock.name).collect()
}

/// Deletes the hold of `holder` on the lock `name`.
pub(crate) async fn block_end(
    servers: &ServerOptions,
    name: &str,
    holder: &Holder,
    reason: &str,
) -> Result<(), CliError> {
    let revoke = RevokeRequest {
        name: name.to_owned(),
        reason: reason.to_owned(),
        // The lease ID protects a job that acquires the lock in the meantime.
        if_lease: holder.lease.clone(),
        now: true,
    };

    retry::call(servers, async |calls| {
        OperatorServiceClient::new(calls).revoke(revoke.clone()).await
    })
    .await
    .map(drop)
}
