//! Finds out when a hold ends.
//!
//! A proxy's `hold_left` is the time that is guaranteed even if the nodes' clocks run fast. The
//! nodes keep the key longer by the drift margin, which is minutes for a hold of a day. The end
//! that the commands show is therefore read from the nodes' own expiry times.

use std::time::Duration;

use redlock_proto::get_response::State;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::{GetRequest, Holder, NodeVote, NodeVoteState};

use crate::format::duration::from_proto;
use crate::{ClientArgs, OutputFormat, ServerOptions};

/// The time for which a command waits for the details of a hold.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// A long hold or minimum hold, as the nodes store it.
pub(crate) struct StoredHold {
    pub(crate) owner: String,
    pub(crate) reason: String,
    /// The time until the nodes free the lock.
    pub(crate) left: Duration,
}

/// Returns the hold on the lock `name`. Returns `None` if it has none, or if the lookup fails.
pub(crate) async fn find(servers: &ServerOptions, name: &str) -> Option<StoredHold> {
    let (holder, votes) = find_holder(servers, name).await?;
    Some(StoredHold {
        left: time_left(&holder, &votes)?,
        owner: holder.owner,
        reason: holder.reason,
    })
}

/// Returns the holder of the lock `name` and the nodes' votes. Returns `None` if the lock is free,
/// or if the lookup fails.
pub(crate) async fn find_holder(
    servers: &ServerOptions,
    name: &str,
) -> Option<(Holder, Vec<NodeVote>)> {
    let client = ClientArgs { servers: servers.clone(), output: OutputFormat::Text };
    let request = GetRequest { name: name.to_owned(), ..Default::default() };
    let get = client.call(async |calls| LockServiceClient::new(calls).get(request.clone()).await);
    let response = tokio::time::timeout(LOOKUP_TIMEOUT, get).await.ok()?.ok()?;
    let Some(State::Held(holder)) = response.state else { return None };
    Some((holder, response.votes))
}

/// Returns the time until the nodes free a lock with a hold, or `None` if `holder` has a plain
/// lease.
///
/// This is the median of the nodes' times, so that one node with a stepped clock does not change
/// it.
pub(crate) fn time_left(holder: &Holder, votes: &[NodeVote]) -> Option<Duration> {
    let guaranteed = from_proto(holder.hold_left)?;
    let copies = votes.iter().filter(|vote| vote.state() == NodeVoteState::Holder);
    let mut times: Vec<Duration> = copies.filter_map(|vote| from_proto(vote.time_left)).collect();
    times.sort_unstable();
    Some(times.get(times.len() / 2).copied().unwrap_or(guaranteed))
}
