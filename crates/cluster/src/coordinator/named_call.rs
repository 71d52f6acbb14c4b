//! Sends a named call to one server and decodes its reply.

use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_redis::node::ReplyMetadata;
use redlockd_redis::node::calls::{Call, CallReply};
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::time_and_random::Env;

use super::fanout::ask;

/// The typed reply to a named call, and the metadata that arrived with it.
pub(super) type CallResult<T> = Result<(T, Option<ReplyMetadata>), NodeErrorKind>;

/// Sends `call` to one server. Always completes, because the server either replies or times out.
pub(super) async fn send<T: CallReply>(
    link: &NodeLink,
    call: Call<T>,
    env: &dyn Env,
) -> CallResult<T> {
    let (reply, metadata) = ask(link, call.into(), env).await;
    Ok((T::decode(reply)?, metadata))
}
