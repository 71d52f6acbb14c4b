//! The `bare` benchmark target, which gives an upper bound on the coordinator's performance.
//!
//! It sends the same commands as redlockd, using the same connection code, and only counts the
//! replies. It has no cleanup, clock checks, membership checks or wait queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlockd_engine::lease::{LockValue, Ttl};
use redlockd_engine::quorum::Quorum;
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::connect::redis::RedisNode;
use redlockd_redis::node::wire::script_args::MAX_BATCH;
use redlockd_redis::node::{
    BatchRoundTripLimit, Connection, Key, Node, Operation, ReleaseNotification, ServerInfo,
};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;
use tonic::Code;

use crate::Error;
use crate::servers::BenchServers;
use crate::targets::client::{LockClient, LockOptions, ObservedLease, OperationError};

/// The timeout for connecting to a Redis server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The Redis key of this target's token counter, separate from the key that the proxies use.
const COUNTER_KEY: &str = "redlockd:bench:tokens";

/// The number of fencing tokens in each token block.
const TOKEN_BLOCK_SIZE: u64 = 1_000_000;

/// The channels to the Redis connections that all `bare` clients share. The connections close when
/// the last client is dropped.
struct NodeConnections {
    nodes: Vec<mpsc::UnboundedSender<PendingOperation>>,
    counter: mpsc::UnboundedSender<oneshot::Sender<u64>>,
    quorum: usize,
    prefix: String,
    wake: ReleaseNotification,
}

/// A benchmark client that sends redlockd's Redis commands without a coordinator.
pub struct BareClient {
    connections: Arc<NodeConnections>,
    options: LockOptions,
    ttl: Ttl,
}

/// An operation queued for a node, with the vote count that its reply updates.
struct PendingOperation {
    op: Operation,
    count: Arc<VoteCount>,
}

/// The count of the nodes' replies to one operation.
struct VoteCount {
    votes_needed: AtomicUsize,
    replies_pending: AtomicUsize,
    changed: Notify,
}

/// Creates `count` clients that share one connection to each Redis server.
pub async fn clients(
    servers: &BenchServers,
    count: usize,
    options: LockOptions,
) -> Result<Vec<BareClient>, Error> {
    let ttl = Ttl::from_millis(options.ttl.as_millis() as u64, Ttl::LONGEST)
        .ok_or("--ttl is outside the range that target bare supports")?;
    let fence = servers.fencing_url().ok_or(
        "target bare requires a separate Redis server for fencing tokens; remove --quorum-counter \
         or specify --fencing-url",
    )?;

    let (connection, probe) = connect(fence, false).await?;
    let (counter, waiting) = mpsc::unbounded_channel();
    tokio::spawn(issue_tokens(connection, probe, waiting));

    let mut nodes = Vec::new();
    for url in servers.urls() {
        let (node, posted) = mpsc::unbounded_channel();
        tokio::spawn(send_batches(connect(&url, true).await?.0, posted));
        nodes.push(node);
    }

    let quorum = Quorum::of(nodes.len())
        .ok_or("target bare has no valid set of Redis nodes; check --nodes or --start-nodes")?
        .size();
    let prefix = servers.key_prefix().to_owned();
    let wake = ReleaseNotification { sender: "bare".into() };
    let connections = Arc::new(NodeConnections { nodes, counter, quorum, prefix, wake });
    Ok((0..count).map(|_| BareClient { connections: connections.clone(), options, ttl }).collect())
}

async fn connect(url: &str, votes: bool) -> Result<(Box<dyn Connection>, ServerInfo), Error> {
    let connection =
        RedisNode::new(&ServerAddress::parse(url)?, None, CONNECT_TIMEOUT, votes).connect().await?;
    let probe = connection.probe().await?;
    Ok((connection, probe))
}

/// Sends all queued operations to a node as one batch, with one batch in flight at a time.
async fn send_batches(
    connection: Box<dyn Connection>,
    mut posted: mpsc::UnboundedReceiver<PendingOperation>,
) {
    let mut batch = Vec::new();
    while posted.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let ops: Vec<&Operation> = batch.iter().map(|sent| &sent.op).collect();
        // On an error, stop without counting the batch. Operations that needed this node's reply
        // never complete.
        let Ok(answer) = connection.execute(&ops, BatchRoundTripLimit::RoundTrips).await else {
            return;
        };
        for (sent, reply) in batch.drain(..).zip(answer.replies) {
            sent.count.record_reply(&reply);
        }
    }
}

/// Fetches fencing tokens for all waiting clients with one call to the counter, and repeats until
/// the channel closes.
async fn issue_tokens(
    connection: Box<dyn Connection>,
    probe: ServerInfo,
    mut waiting: mpsc::UnboundedReceiver<oneshot::Sender<u64>>,
) {
    let key: Key = COUNTER_KEY.into();
    let mut end = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_micros() as u64)
        .next_multiple_of(TOKEN_BLOCK_SIZE);

    let mut batch = Vec::new();
    while waiting.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let count = batch.len();
        let last = loop {
            let tokens = Operation::Tokens { key: key.clone(), count };
            let response = connection.execute(&[&tokens], BatchRoundTripLimit::RoundTrips).await;
            match response.map(|mut response| response.replies.pop()) {
                Ok(Some(Reply::Tokens { last, .. })) => break last,
                Ok(_) => end += TOKEN_BLOCK_SIZE,
                Err(_) => return,
            }

            let block = Operation::AssignBlock {
                key: key.clone(),
                count: 0,
                end,
                replid: probe.replication.replid.clone(),
            };
            if connection.execute(&[&block], BatchRoundTripLimit::RoundTrips).await.is_err() {
                return;
            }
        };

        for (token, waiter) in (last + 1 - count as u64..=last).zip(batch.drain(..)) {
            // The send fails only if the client no longer needs the token.
            let _ = waiter.send(token);
        }
    }
}

impl VoteCount {
    fn record_reply(&self, reply: &Reply) {
        if matches!(reply, Reply::Yes | Reply::Held { .. } | Reply::Released { .. })
            && self.votes_needed.load(Ordering::Relaxed) > 0
        {
            self.votes_needed.fetch_sub(1, Ordering::Relaxed);
        }
        self.replies_pending.fetch_sub(1, Ordering::Relaxed);
        if self.is_decided() {
            self.changed.notify_one();
        }
    }

    fn is_decided(&self) -> bool {
        self.votes_needed.load(Ordering::Relaxed) == 0
            || self.replies_pending.load(Ordering::Relaxed) == 0
    }
}

impl NodeConnections {
    /// Sends `op` to all nodes and returns whether it succeeded on a quorum.
    async fn broadcast(&self, op: Operation) -> bool {
        let count = Arc::new(VoteCount {
            votes_needed: AtomicUsize::new(self.quorum),
            replies_pending: AtomicUsize::new(self.nodes.len()),
            changed: Notify::new(),
        });

        // A node whose task has exited never replies.
        for node in &self.nodes {
            drop(node.send(PendingOperation { op: op.clone(), count: count.clone() }));
        }

        while !count.is_decided() {
            count.changed.notified().await;
        }
        count.votes_needed.load(Ordering::Relaxed) == 0
    }
}

impl LockClient for BareClient {
    type Held = (Key, LockValue);

    async fn acquire(&mut self, name: &str) -> Result<(Self::Held, ObservedLease), OperationError> {
        let sent = Instant::now();
        let key = Key::from(format!("{}{name}", self.connections.prefix));
        let value = LockValue::new(rand::random(), None, None);
        let op = Operation::Acquire {
            key: key.clone(),
            value: value.clone(),
            ttl: self.ttl,
            bucket: None,
        };
        if !self.connections.broadcast(op).await {
            return Err(OperationError::contended());
        }

        let (answer, token) = oneshot::channel();
        drop(self.connections.counter.send(answer));
        let token = token.await.map_err(|_| {
            OperationError::from_code("acquire", Code::Unavailable, "the token counter is down")
        })?;

        Ok((
            (key, value),
            ObservedLease { expires_at: sent + self.options.ttl, token: Some(token) },
        ))
    }

    async fn renew(&mut self, held: &Self::Held) -> Result<Option<Instant>, OperationError> {
        let sent = Instant::now();
        let (key, value) = held.clone();
        if self.connections.broadcast(Operation::Renew { key, value, ttl: self.ttl }).await {
            return Ok(Some(sent + self.options.ttl));
        }
        Err(OperationError::not_held("renew"))
    }

    async fn release(&mut self, (key, value): Self::Held) -> Result<(), OperationError> {
        let wake = Some(self.connections.wake.clone());
        if self.connections.broadcast(Operation::Release { key, value, wake }).await {
            return Ok(());
        }
        Err(OperationError::not_held("release"))
    }
}
