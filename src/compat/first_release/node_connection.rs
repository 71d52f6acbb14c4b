//! Keeps the first release's Redis connection type available for backward compatibility. Its
//! replacement is in `node::connect::socket`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::node::connect::socket::RedisConnection;
use redlockd_cluster::node::pipeline::CommandTransport;
use redlockd_cluster::node::wire::resp::RespReply;
use redlockd_cluster::node::wire::scripts::Scripts;
use redlockd_cluster::node::{
    BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, Op, ServerInfo,
};
use rustls::ClientConfig;

/// A connection to a lock node.
#[deprecated = "use `node::socket::Socket`"]
pub struct Pipe(RedisConnection);

impl Pipe {
    /// Connects and authenticates. The operating system closes the connection when the server has
    /// been unreachable for `timeout`.
    pub async fn open(
        address: &RedisAddress,
        tls: Option<&ClientConfig>,
        timeout: Duration,
        scripts: Arc<Scripts>,
    ) -> Result<Self, ConnectionError> {
        let is_lock_node = true;
        RedisConnection::open(address, tls.cloned(), timeout, scripts, is_lock_node).await.map(Self)
    }
}

impl CommandTransport for Pipe {
    fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> impl Future<Output = Result<Vec<RespReply>, ConnectionError>> + Send {
        self.0.exchange(commands, write)
    }
}

impl Connection for Pipe {
    fn probe(&self) -> BoxFuture<'_, Result<ServerInfo, ConnectionError>> {
        self.0.probe()
    }

    fn call<'a>(
        &'a self,
        batch: &'a [&'a Op],
        course: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        self.0.call(batch, course)
    }

    fn closed(&self) -> BoxFuture<'static, Arc<str>> {
        self.0.closed()
    }
}
