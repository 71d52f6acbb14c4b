//! Ties a node's pub/sub connection to its command connection.
//!
//! A server publishes lock events only while it has subscribers of its own. A subscription on any
//! other server, such as a former primary, stays open and receives nothing.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use redlockd_engine::mutant;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::node::wire::server_info::field;
use crate::node::{ConnectionError, PubSubChannel, PubSubConnection};

/// The server of a node's latest command connection. Clones share their state.
#[derive(Clone)]
pub(super) struct CurrentServer<Address>(watch::Sender<Option<CommandServer<Address>>>);

/// The server that one command connection has reached.
#[derive(Clone)]
pub(super) struct CommandServer<Address> {
    pub address: Address,
    /// The `run_id` field of the server's `INFO`, or `None` if it has none.
    pub run_id: Option<Arc<str>>,
    /// A token that is cancelled when the command connection is dropped.
    pub ended: CancellationToken,
}

impl<Address: Clone> CurrentServer<Address> {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    pub(super) fn set(&self, server: CommandServer<Address>) {
        self.0.send_replace(Some(server));
    }

    /// Returns the address of the latest command connection, even if that has ended.
    pub(super) fn last_address(&self) -> Option<Address> {
        self.0.borrow().as_ref().map(|server| server.address.clone())
    }

    /// Opens a pub/sub connection that ends with the command connection. Waits up to `max_wait` if
    /// the node has no command connection.
    ///
    /// `open` connects to an address, and also returns the server's reply to `INFO server`.
    pub(super) async fn listen<Listener, Opening>(
        &self,
        max_wait: Duration,
        open: impl FnOnce(Address) -> Opening,
    ) -> Result<Box<dyn PubSubConnection>, ConnectionError>
    where
        Listener: PubSubConnection + 'static,
        Opening: Future<Output = Result<(Listener, String), ConnectionError>>,
    {
        let Ok(Some(server)) = timeout(max_wait, self.connected()).await else {
            return Err(ConnectionError::Closed("the node has no usable primary".into()));
        };
        let CommandServer { address, run_id, mut ended } = server;
        if mutant!("subscription-outlives-connection") {
            ended = CancellationToken::new();
        }

        // Behind a load balancer, one address can lead to several servers.
        let (listener, info) = unless_ended(&ended, open(address)).await?;
        let reached = field(&info, "run_id");
        if reached != run_id.as_deref() {
            let why = format!(
                "the subscription reached another Redis server (run_id {:?}) than the command \
                 connection ({:?}); make the node's address lead only to the primary",
                reached.unwrap_or_default(),
                run_id.unwrap_or_default(),
            );
            return Err(ConnectionError::Closed(why.into()));
        }

        Ok(Box::new(TiedListener { listener, ended }))
    }

    async fn connected(&self) -> Option<CommandServer<Address>> {
        let mut servers = self.0.subscribe();
        let server = servers
            .wait_for(|server| server.as_ref().is_some_and(|server| !server.ended.is_cancelled()));
        server.await.ok()?.clone()
    }
}

/// A pub/sub connection that fails once the command connection has ended.
struct TiedListener<Listener> {
    listener: Listener,
    ended: CancellationToken,
}

impl<Listener: PubSubConnection> PubSubConnection for TiedListener<Listener> {
    fn subscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(unless_ended(&self.ended, self.listener.subscribe(channels)))
    }

    fn unsubscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(unless_ended(&self.ended, self.listener.unsubscribe(channels)))
    }

    fn next(&mut self) -> BoxFuture<'_, Result<Arc<str>, ConnectionError>> {
        Box::pin(unless_ended(&self.ended, self.listener.next()))
    }
}

async fn unless_ended<T>(
    ended: &CancellationToken,
    work: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, ConnectionError> {
    let why = "the subscription was closed because the node's command connection has ended";
    ended
        .run_until_cancelled(work)
        .await
        .unwrap_or_else(|| Err(ConnectionError::Closed(why.into())))
}
