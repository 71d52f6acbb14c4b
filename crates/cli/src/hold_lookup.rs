//! Looks up when a lock's hold expires. A *hold* keeps a lock unavailable until a set time, without
//! a running process.

use std::time::Duration;

use redlock_proto::check_response::Outcome;
use redlock_proto::get_response::State;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{CheckRequest, GetRequest, GetResponse, Holder, NodeVote, WhoAmIRequest};

use crate::client_args::OutputFormat;
use crate::{CliError, ClientArgs, ServerOptions, retry};
use redlockd_format::duration::from_proto;
use redlockd_format::lock::hold_left;

/// Timeout for the request that looks up a lock's holder.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for looking up the hold limit. It leaves `run` time to store a marker after a signal.
const LIMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The details of a hold, which keeps a lock unavailable until a set time.
///
/// Covers both minimum holds and long holds (see `docs/lock-types.md`).
pub(crate) struct StoredHold {
    pub(crate) owner: String,
    pub(crate) reason: String,
    /// The time until the nodes free the lock.
    pub(crate) left: Duration,
}

/// Looks up the hold on the lock `name`. Returns `None` if there is none or the lookup fails.
pub(crate) async fn find(servers: &ServerOptions, name: &str) -> Option<StoredHold> {
    let (holder, votes) = find_holder(servers, name).await?;
    Some(StoredHold {
        left: hold_left(&holder, &votes)?,
        owner: holder.owner,
        reason: holder.reason,
    })
}

/// Returns the holder of the lock `name`, and the lock's state on each Redis node. Returns `None`
/// if the lock is free, or if the lookup fails.
pub(crate) async fn find_holder(
    servers: &ServerOptions,
    name: &str,
) -> Option<(Holder, Vec<NodeVote>)> {
    let response = get_once(servers, name).await?.ok()?;
    let Some(State::Held(holder)) = response.state else { return None };
    Some((holder, response.votes))
}

/// Reads the state of the lock `name`, without retries. Returns `None` if no proxy responds.
pub(crate) async fn get_once(
    servers: &ServerOptions,
    name: &str,
) -> Option<Result<GetResponse, CliError>> {
    let client = ClientArgs { servers: servers.clone(), output: OutputFormat::Text };
    let request = GetRequest { name: name.to_owned(), ..Default::default() };
    let get = async |calls| LockServiceClient::new(calls).get(request.clone()).await;
    client.call_all(LOOKUP_TIMEOUT, get).await
}

/// Reads the state of the lock `name`, with retries. Use it if a decision depends on the result.
pub(crate) async fn get(servers: &ServerOptions, name: &str) -> Result<GetResponse, CliError> {
    let request = GetRequest { name: name.to_owned(), ..Default::default() };
    retry::call(servers, async |calls| LockServiceClient::new(calls).get(request.clone()).await)
        .await
}

/// Returns whether the proxies in `servers` hold the lease with this lock ID.
pub(crate) async fn is_held(servers: &ServerOptions, lock_id: &str) -> Result<bool, CliError> {
    let request = CheckRequest { lock_id: lock_id.to_owned() };
    let check = async |calls| LockServiceClient::new(calls).check(request.clone()).await;
    Ok(matches!(retry::call(servers, check).await?.outcome, Some(Outcome::Held(_))))
}

/// Returns the longest hold that this client may request. Returns `None` if the lookup fails.
pub(crate) async fn max_hold(servers: &ServerOptions) -> Option<Duration> {
    let client = ClientArgs { servers: servers.clone(), output: OutputFormat::Text };
    let call = async |calls| OperatorServiceClient::new(calls).who_am_i(WhoAmIRequest {}).await;
    let response = client.call_all(LIMIT_TIMEOUT, call).await?.ok()?;
    from_proto(response.max_hold)
}
