//! What a coordinator could reach at most: the commands that redlockd gives to the nodes, on its own connections to them, with nothing around them but a
//! count of the answers. It cleans nothing up, checks no clock and no record, and has no line.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use redlockd::engine::lease::{LockValue, Ttl};
use redlockd::engine::quorum::Quorum;
use redlockd::engine::reply::Reply;
use redlockd::node::address::Address;
use redlockd::node::redis::RedisNode;
use redlockd::node::script::MAX_BATCH;
use redlockd::node::{Connection, Course, Key, Node, Op, Probe, WakeUp};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::Error;
use crate::client::{Client, Failure, Terms};
use crate::servers::Servers;
use crate::witness::Lease;

/// How long a server may take to let us in.
const PATIENCE: Duration = Duration::from_secs(5);

/// A key of its own: the proxies count in theirs.
const COUNTER: &str = "bench:tokens";

/// Numbers that a counter gets at a time.
const BLOCK: u64 = 1_000_000;

/// What all clients share. Its connections end with the last of them.
struct Wires {
    nodes: Vec<mpsc::UnboundedSender<Sent>>,
    counter: mpsc::UnboundedSender<oneshot::Sender<u64>>,
    quorum: usize,
    prefix: String,
    wake: WakeUp,
}

/// One client.
pub struct Bare {
    wires: Arc<Wires>,
    terms: Terms,
    ttl: Ttl,
}

/// An operation on its way to a node.
struct Sent {
    op: Op,
    count: Arc<Count>,
}

/// The answers to one operation on all nodes.
struct Count {
    missing: AtomicUsize,
    unanswered: AtomicUsize,
    changed: Notify,
}

/// So many clients on one connection to each server.
pub async fn clients(servers: &Servers, count: usize, terms: Terms) -> Result<Vec<Bare>, Error> {
    let ttl = Ttl::from_millis(terms.ttl.as_millis() as u64, Ttl::LONGEST).ok_or("the target bare can not have such a TTL")?;
    let fence = servers.fence().ok_or("the target bare needs a designated server for its tokens")?;
    let (connection, probe) = connect(fence, false).await?;
    let (counter, waiting) = mpsc::unbounded_channel();
    tokio::spawn(count_tokens(connection, probe, waiting));
    let mut nodes = Vec::new();
    for url in servers.urls() {
        let (node, posted) = mpsc::unbounded_channel();
        tokio::spawn(carry(connect(&url, true).await?.0, posted));
        nodes.push(node);
    }
    let quorum = Quorum::of(nodes.len()).ok_or("there are no nodes")?.size();
    let (prefix, wake) = (servers.key_prefix().to_owned(), WakeUp { sender: "bare".into() });
    let wires = Arc::new(Wires { nodes, counter, quorum, prefix, wake });
    Ok((0..count).map(|_| Bare { wires: wires.clone(), terms, ttl }).collect())
}

async fn connect(url: &str, votes: bool) -> Result<(Box<dyn Connection>, Probe), Error> {
    let connection = RedisNode::new(&Address::parse(url)?, None, PATIENCE, votes).connect().await?;
    let probe = connection.probe().await?;
    Ok((connection, probe))
}

/// Sends all that waits in one call, one call at a time.
async fn carry(connection: Box<dyn Connection>, mut posted: mpsc::UnboundedReceiver<Sent>) {
    let mut batch = Vec::new();
    while posted.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let ops: Vec<&Op> = batch.iter().map(|sent| &sent.op).collect();
        // Without an answer nobody is told: who waits fails.
        let Ok(answer) = connection.call(&ops, Course::RoundTrips).await else { return };
        for (sent, reply) in batch.drain(..).zip(answer.replies) {
            sent.count.take(&reply);
        }
    }
}

/// Takes a number for each who waits, in one call.
async fn count_tokens(
    connection: Box<dyn Connection>,
    probe: Probe,
    mut waiting: mpsc::UnboundedReceiver<oneshot::Sender<u64>>,
) {
    let key: Key = COUNTER.into();
    let mut end =
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64).next_multiple_of(BLOCK);
    let mut batch = Vec::new();
    while waiting.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let count = batch.len();
        let last = loop {
            let tokens = Op::Tokens { key: key.clone(), count };
            match connection.call(&[&tokens], Course::RoundTrips).await.map(|mut answer| answer.replies.pop()) {
                Ok(Some(Reply::Tokens { last, .. })) => break last,
                Ok(_) => end += BLOCK,
                Err(_) => return,
            }
            let block = Op::GiveBlock { key: key.clone(), count: 0, end, replid: probe.replication.replid.clone() };
            if connection.call(&[&block], Course::RoundTrips).await.is_err() {
                return;
            }
        };
        for (token, waiter) in (last + 1 - count as u64..=last).zip(batch.drain(..)) {
            // Whoever is gone needs none.
            let _ = waiter.send(token);
        }
    }
}

impl Count {
    fn take(&self, reply: &Reply) {
        if matches!(reply, Reply::Yes | Reply::Released { .. }) && self.missing.load(Ordering::Relaxed) > 0 {
            self.missing.fetch_sub(1, Ordering::Relaxed);
        }
        self.unanswered.fetch_sub(1, Ordering::Relaxed);
        if self.is_decided() {
            self.changed.notify_one();
        }
    }

    fn is_decided(&self) -> bool {
        self.missing.load(Ordering::Relaxed) == 0 || self.unanswered.load(Ordering::Relaxed) == 0
    }
}

impl Wires {
    /// Whether a quorum said yes.
    async fn ask(&self, op: Op) -> bool {
        let (missing, unanswered) = (AtomicUsize::new(self.quorum), AtomicUsize::new(self.nodes.len()));
        let count = Arc::new(Count { missing, unanswered, changed: Notify::new() });
        // A node whose task has ended is never heard of.
        self.nodes.iter().for_each(|node| drop(node.send(Sent { op: op.clone(), count: count.clone() })));
        while !count.is_decided() {
            count.changed.notified().await;
        }
        count.missing.load(Ordering::Relaxed) == 0
    }
}

impl Client for Bare {
    type Held = (Key, LockValue);

    async fn take(&mut self, name: &str) -> Result<(Self::Held, Lease), Failure> {
        let (sent, key) = (Instant::now(), Key::from(format!("{}{name}", self.wires.prefix)));
        let value = LockValue::new(rand::random(), None, None);
        let op = Op::Acquire { key: key.clone(), value: value.clone(), ttl: self.ttl, bucket: None };
        if !self.wires.ask(op).await {
            return Err(Failure::new("acquire: refused", format!("acquire: {name} is taken")));
        }
        let (answer, token) = oneshot::channel();
        drop(self.wires.counter.send(answer));
        let token = token.await.map_err(|_| Failure::new("acquire: unavailable", "acquire: the counter is gone"))?;
        Ok(((key, value), Lease { ends: sent + self.terms.ttl, token: Some(token) }))
    }

    async fn give_back(&mut self, (key, value): Self::Held) -> Result<(), Failure> {
        match self.wires.ask(Op::Release { key, value, wake: Some(self.wires.wake.clone()) }).await {
            true => Ok(()),
            false => Err(Failure::new("release: not held", "release: a quorum did not hold it")),
        }
    }
}
