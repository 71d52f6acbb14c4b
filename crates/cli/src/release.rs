//! The `redlockd release` command, which releases a lock by its lock ID.

use std::time::Duration;

use clap::Args;
use redlock_proto::{ReleaseOutcome, ReleaseRequest, proto_duration};

use super::{CliError, ClientArgs, ExitCode};
use crate::error::unexpected_response;
use crate::json::JsonObject;
use crate::lock_id_arg::LockIdArg;

/// Arguments of `redlockd release`.
#[derive(Args, Debug)]
pub struct ReleaseArgs {
    #[command(flatten)]
    lock_id: LockIdArg,
    /// Prevent other clients from acquiring the lock for this long after the release, but not
    /// beyond the lease's expiry time
    #[arg(long, value_parser = crate::duration_flag::parse, value_name = "DURATION")]
    keep_for: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Releases the lock. Returns exit code 1 if it was not held.
pub async fn run(args: ReleaseArgs) -> Result<ExitCode, CliError> {
    let request = ReleaseRequest {
        lock_id: args.lock_id.read()?,
        keep_for: args.keep_for.map(proto_duration),
    };
    let response = args.client.release(request).await?;

    let (word, text, code) = match response.outcome() {
        ReleaseOutcome::Released => ("released", "released", ExitCode::DONE),
        ReleaseOutcome::NotHeld => (
            "not_held",
            "not held: the lease has expired or was already released",
            ExitCode::CONFLICT,
        ),
        ReleaseOutcome::Unspecified => return Err(unexpected_response()),
    };
    args.client.print(JsonObject::new().text("outcome", word), || text.to_owned());
    Ok(code)
}
