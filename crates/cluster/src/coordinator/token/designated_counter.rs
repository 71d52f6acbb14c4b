//! Fetches fencing tokens from the counter server, the one Redis server that issues them.
//!
//! All attempts that reach their quorum before a token request is sent share that request, and get
//! tokens in the order in which they asked. The counter server therefore runs one command per round
//! trip, for any number of locks. If its latency is high, several requests can be in flight.
//!
//! Tokens come from reserved ranges (token blocks) that the lock nodes record; see
//! [`TokenBlockAllocator`]. Tokens keep increasing even if the counter server loses its data or
//! moves, or if its hostname resolves to two servers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::fencing::{self, BLOCK_SIZE, Token, TokenBlockEnd, TokenReservationLimiter};
use redlockd_engine::mutant;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use redlockd_redis::metrics::Metrics;
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::link::operation_queue::ReplyHandler;
use redlockd_redis::node::membership::SharedMembershipState;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::node::{Key, Operation, ReplyMetadata};
use redlockd_redis::task::spawn_boxed;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::coordinator::fanout::{ReplyWithMetadata, ask};
use crate::coordinator::token::block_allocator::TokenBlockAllocator;

/// The Redis key that stores the fencing token counter.
pub const COUNTER_KEY: &str = "redlockd:fence:counter";

/// The maximum number of tokens fetched in one request.
const MAX_TOKENS_PER_REQUEST: usize = 4_096;

/// The maximum number of attempts to fetch fencing tokens from the counter server.
///
/// An attempt is repeated while the server has no token block. This happens, for example, while
/// other proxies are reserving a block or after the server's hostname has moved.
const MAX_FETCH_ATTEMPTS: u32 = 6;

/// The interval between checks that the counter server has a token block to issue tokens from.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before the counter is queried again after an error.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long connection errors are retried after a reconnect to the counter server starts.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);

/// How long a proxy lets another counter server take over. This outlasts the interval at which a
/// rejected file is retried.
const YIELD_TIME: Duration = Duration::from_secs(20);

/// A fencing token from the counter server, with the token block that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedToken {
    /// The fencing token.
    pub token: Token,
    /// The upper bound of the token block that contains this token.
    pub block_end: u64,
    /// The run ID of the Redis process that issued the token.
    pub owner: Arc<str>,
}

/// A callback for a grant that is waiting for its fencing token. It runs in the task that handles
/// Redis replies.
pub trait TokenReceiver: Send + Sync {
    /// Receives the token or the error. Called exactly once per request.
    fn on_token(&self, token: Result<IssuedToken, NodeErrorKind>);
}

/// A client for the counter server, which issues fencing tokens. It batches token requests and
/// reserves token blocks for the server.
pub struct CounterServerClient {
    link: Arc<NodeLink>,
    blocks: TokenBlockAllocator,
    membership: Arc<SharedMembershipState>,
    key: Key,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
    queue: Mutex<TokenRequestQueue>,
    /// The upper bound of the newest known token block.
    ///
    /// Tokens from earlier blocks are discarded.
    min_block_end: AtomicU64,
    state: Mutex<TokenBlockState>,
    /// A mutex that allows only one token block to be reserved at a time.
    renewal: tokio::sync::Mutex<()>,
    began: Instant,
}

#[derive(Default)]
struct TokenRequestQueue {
    waiting: VecDeque<Arc<dyn TokenReceiver>>,
    /// Whether a token request is pending that will also serve the grants in `waiting`.
    ///
    /// If so, a new grant need not send its own request.
    in_flight: bool,
    /// Whether token requests must be sent one at a time, because one of them has to be retried.
    ///
    /// Concurrent retries would compete to install a token block.
    needs_retry: bool,
}

struct TokenBlockState {
    allowance: TokenReservationLimiter,
    resolved_at: Option<Instant>,
    /// The time until which this proxy does not mark its counter server as in use.
    yields_until: Option<Instant>,
}

/// A batch of consecutive fencing tokens from the counter server, identified by its last token.
struct TokenBatch {
    last: u64,
    block_end: u64,
    owner: Arc<str>,
}

/// Returns whether the counter has never been used, given the reply to an inspection of
/// [`COUNTER_KEY`]. Returns `None` for a failure.
pub fn counter_is_unused(reply: &Reply) -> Option<bool> {
    match reply {
        Reply::Absent => Some(true),
        // Version 0.1.0 may have left a `new` marker in the key.
        Reply::Other(stored) => {
            Some(stored.value.as_ref().is_some_and(|value| value.starts_with(b"new ")))
        }
        _ => None,
    }
}

impl CounterServerClient {
    /// Creates a client for the counter server behind `link`.
    pub fn new(
        link: Arc<NodeLink>,
        blocks: TokenBlockAllocator,
        membership: Arc<SharedMembershipState>,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let state = TokenBlockState {
            allowance: TokenReservationLimiter::new(Duration::ZERO),
            resolved_at: None,
            yields_until: None,
        };

        Arc::new(Self {
            link,
            blocks,
            membership,
            key: COUNTER_KEY.into(),
            metrics,
            queue: Mutex::default(),
            min_block_end: AtomicU64::new(0),
            state: Mutex::new(state),
            renewal: tokio::sync::Mutex::default(),
            began: env.now(),
            env,
        })
    }

    /// Returns the connection to the counter server.
    pub fn link(&self) -> &Arc<NodeLink> {
        &self.link
    }

    fn state(&self) -> MutexGuard<'_, TokenBlockState> {
        self.state.lock()
    }

    async fn ask_counter(&self, op: Operation) -> ReplyWithMetadata {
        ask(&self.link, op, &*self.env).await
    }

    /// Checks the counter server periodically and reserves a new token block whenever it needs one.
    /// Never returns.
    ///
    /// If `bootstrap` is set, first reports whether the counter has ever been used, which shows
    /// whether the cluster is new.
    pub async fn run(self: Arc<Self>, bootstrap: bool) {
        if bootstrap {
            self.membership.on_counter(self.is_untouched().await);
        }

        let mut last_error = None;
        loop {
            // A configuration that is not in use must not take the token block.
            if self.membership.is_read_only() {
                self.env.sleep_until(self.env.now() + RETRY_INTERVAL).await;
                continue;
            }

            // A probe also fails if the quorum forms or ends while it runs.
            let had_quorum = self.blocks.has_quorum();
            let failure = self.probe().await.err();
            let error = failure.map(|why| (why, had_quorum && self.blocks.has_quorum()));
            self.publish_use(error.is_none());

            let node = self.link.address();
            match &error {
                _ if error == last_error => {}
                Some((why, true)) => {
                    warn!(%node, %why, "the counter server is unavailable; retrying")
                }
                Some((why, false)) => {
                    info!(%node, %why, "the counter server is waiting for a quorum of Redis \
                         nodes that can vote")
                }
                None => {}
            }

            let pause = if error.is_some() { RETRY_INTERVAL } else { PROBE_INTERVAL };
            last_error = error;
            self.env.sleep_until(self.env.now() + pause).await;
        }
    }

    /// Marks the counter server as in use if it works, unless this proxy yields to another server.
    fn publish_use(&self, is_working: bool) {
        let yields = self.state().yields_until.is_some_and(|until| self.env.now() < until);
        let in_use = match self.link.status().probe {
            Some(probe) if is_working && !yields => {
                Some((self.link.address().clone(), probe.run_id))
            }
            _ => None,
        };
        self.membership.update(|view| view.set_counter_in_use(in_use));
    }

    /// Stops marking the counter server as in use, for [`YIELD_TIME`].
    pub(crate) fn yield_server(&self) {
        self.state().yields_until = Some(self.env.now() + YIELD_TIME);
        self.membership.update(|view| view.set_counter_in_use(None));
    }

    /// Returns the reason why this proxy must not use its counter server, or `None` if it may.
    ///
    /// Two counter servers would keep invalidating each other's token blocks.
    pub(crate) fn conflict(&self) -> Option<String> {
        let address = self.link.address();
        let run_id = self.link.status().probe?.run_id;
        self.membership.update(|view| view.counter_conflict(address, &run_id))
    }

    /// Returns whether the counter has never been used. Retries until the server replies.
    async fn is_untouched(&self) -> bool {
        loop {
            let (reply, _) = self.ask_counter(Operation::Inspect { key: self.key.clone() }).await;
            if let Some(is_unused) = counter_is_unused(&reply) {
                return is_unused;
            }
            self.env.sleep_until(self.env.now() + RETRY_INTERVAL).await;
        }
    }

    /// Checks that the counter server can issue fencing tokens, and reserves a token block if
    /// needed.
    async fn probe(&self) -> Result<(), NodeErrorKind> {
        // The connection closes itself if this probe reveals a failover.
        self.ask_counter(Operation::Replication { key: RECORD_KEY.into() }).await;
        if let Some(latest) = TokenBlockEnd::parse(&self.membership.latest_block()) {
            self.min_block_end.fetch_max(latest.number, Ordering::Relaxed);
        }
        self.fetch_tokens(0).await.map(drop)
    }

    /// Fetches `count` fencing tokens. First reserves a new token block if the counter server has
    /// no current one.
    async fn fetch_tokens(&self, count: usize) -> Result<TokenBatch, NodeErrorKind> {
        let mut attempts = 0;
        while attempts < MAX_FETCH_ATTEMPTS {
            let (reply, _) =
                self.ask_counter(Operation::Tokens { key: self.key.clone(), count }).await;
            let run_id = match reply {
                Reply::Tokens { last, block_end, run_id } if self.is_current_block(block_end) => {
                    return Ok(TokenBatch { last, block_end, owner: run_id });
                }
                Reply::Tokens { run_id, .. } | Reply::NoBlock { run_id } => run_id,
                // The link is reconnecting. `RECONNECT_GRACE` bounds these retries.
                Reply::Unknown(_) if self.is_reconnecting() => {
                    self.blocks.pause().await;
                    continue;
                }
                Reply::Unknown(NodeError { kind, .. }) => return Err(kind),
                _ => {
                    return Err(NodeErrorKind::ServerError(
                        "unexpected reply type from the Redis server".into(),
                    ));
                }
            };

            if let Some(batch) = self.install_block(&run_id, count).await? {
                return Ok(batch);
            }
            attempts += 1;
            self.blocks.pause().await;
        }

        Err(NodeErrorKind::ServerError(
            "cannot issue fencing tokens: the counter server repeatedly lost its reserved range \
             of tokens"
                .into(),
        ))
    }

    fn is_current_block(&self, block_end: u64) -> bool {
        block_end >= self.min_block_end.load(Ordering::Relaxed)
    }

    fn is_reconnecting(&self) -> bool {
        self.state().resolved_at.is_some_and(|at| self.env.now() - at < RECONNECT_GRACE)
    }

    /// Reserves a new token block, installs it on the counter server and fetches `count` tokens
    /// from it.
    ///
    /// One call installs the block and fetches the tokens. Returns `None` if the caller should
    /// retry. A block is sent only once, because installing it twice would issue duplicate tokens.
    async fn install_block(
        &self,
        run_id: &Arc<str>,
        count: usize,
    ) -> Result<Option<TokenBatch>, NodeErrorKind> {
        let Ok(_guard) = self.renewal.try_lock() else {
            // The caller retries with the block that another task is installing.
            drop(self.renewal.lock().await);
            return Ok(None);
        };

        let Some(end) = self.reserve_block(run_id).await? else { return Ok(None) };
        self.metrics.block();
        self.min_block_end.fetch_max(end, Ordering::Relaxed);

        let replid =
            self.link.status().probe.map(|probe| probe.replication.replid).unwrap_or_default();
        let install = Operation::AssignBlock { key: self.key.clone(), count, end, replid };
        match self.ask_counter(install).await.0 {
            Reply::Tokens { last, block_end, run_id } => {
                info!(node = %self.link.address(), end, "the counter server started a new range \
                    of tokens");
                Ok(Some(TokenBatch { last, block_end, owner: run_id }))
            }
            // The next request shows whether the block arrived. Never send it again.
            _ => Ok(None),
        }
    }

    /// Reserves a new token block and returns its upper bound, or `None` if another proxy reserved
    /// it first.
    async fn reserve_block(&self, run_id: &Arc<str>) -> Result<Option<u64>, NodeErrorKind> {
        // A node outside the fastest quorum can store a later block, which would outdate this one.
        let known = self.min_block_end.load(Ordering::Relaxed);
        let end = match self.blocks.next().await? {
            end if end < known => fencing::next_block(known, 0),
            end => end,
        };
        if let Some(why) = self.conflict() {
            return Err(NodeErrorKind::ServerError(why.into()));
        }

        let now = self.env.now();
        if let Some(delay) = self.membership.token_block_delay(end, now) {
            self.env.sleep_until(now + delay).await;
        }

        let waits = self.state().allowance.take(self.env.now() - self.began).err();
        if let Some(after) = waits {
            return Err(self.rate_limit_error(run_id, after));
        }
        Ok(self.blocks.take(end, run_id).await?.then_some(end))
    }

    fn rate_limit_error(&self, ours: &str, after: Duration) -> NodeErrorKind {
        let other = TokenBlockEnd::parse(&self.membership.latest_block())
            .map(|latest| latest.owner)
            .unwrap_or_default();
        NodeErrorKind::ServerError(
            format!(
                "the counter server reserved new token ranges too often; the next one is allowed \
                 in {}. This proxy uses the Redis server with run_id {ours}, and the latest \
                 range went to run_id {other}. If these differ, the server's hostname resolves to \
                 two servers",
                redlock_types::text::format_duration(after)
            )
            .into(),
        )
    }

    /// Returns a number that is greater than every token issued so far.
    pub(crate) async fn token_upper_bound(&self) -> Result<u64, NodeErrorKind> {
        self.blocks.next().await
    }

    /// Ensures that all future fencing tokens exceed `number`.
    ///
    /// Raises the end of the latest token block on the lock nodes, so that the counter server needs
    /// a new block.
    pub(crate) async fn raise_above(&self, number: u64) -> Result<(), NodeErrorKind> {
        let owner = self
            .link
            .status()
            .probe
            .map(|probe| probe.run_id)
            .ok_or_else(|| NodeErrorKind::Down("not connected yet".into()))?;

        // Round up far enough that any accepted block lies entirely above `number`.
        let end = (number / BLOCK_SIZE + 2) * BLOCK_SIZE;
        self.blocks.raise(end, &owner).await?;
        self.min_block_end.fetch_max(end, Ordering::Relaxed);
        Ok(())
    }

    /// Reconnects to the counter server after it issued a fencing token from an outdated token
    /// block.
    ///
    /// `later` is the end of the newer block, which shows that another counter server has taken
    /// over. The hostname is resolved again.
    pub(crate) fn on_stale_block(&self, later: u64) {
        let known = self.min_block_end.fetch_max(later, Ordering::Relaxed);
        if known < later && !self.is_reconnecting() {
            self.state().resolved_at = Some(self.env.now());
            warn!(node = %self.link.address(), "another counter server has reserved a newer range \
                of tokens; resolving the hostname again");
            self.link.request_reconnect();
        }
    }

    fn queue(&self) -> MutexGuard<'_, TokenRequestQueue> {
        self.queue.lock()
    }

    /// Requests a fencing token for a lock that a quorum has just granted.
    ///
    /// Call this only after the quorum is reached: a token requested sooner can be lower than that
    /// of an earlier grant.
    pub fn request(self: &Arc<Self>, receivers: Arc<dyn TokenReceiver>) {
        {
            let mut queue = self.queue();
            queue.waiting.push_back(receivers);
            if queue.in_flight {
                return;
            }
            queue.in_flight = true;
        }
        self.send_request();
    }

    /// Requests fencing tokens for all queued grants in one call, up to `MAX_TOKENS_PER_REQUEST`.
    fn send_request(self: &Arc<Self>) {
        let receivers: Vec<Arc<dyn TokenReceiver>> = {
            let mut queue = self.queue();
            let count = queue.waiting.len().min(MAX_TOKENS_PER_REQUEST);
            queue.in_flight = count > 0;
            queue.waiting.drain(..count).collect()
        };

        if !receivers.is_empty() {
            let op =
                Operation::Tokens { key: self.key.clone(), count: tokens_to_request(&receivers) };
            let request = TokenRequest {
                fence: self.clone(),
                receivers: Mutex::new(receivers),
                overlaps: AtomicBool::new(false),
            };
            self.link.submit(op, Arc::new(request), self.env.now());
        }
    }

    /// Retries the token request of `receivers`. `overlaps` means that others may be in flight.
    fn retry(self: &Arc<Self>, receivers: Vec<Arc<dyn TokenReceiver>>, overlaps: bool) {
        if overlaps {
            self.requeue(receivers);
        } else {
            self.retry_in_task(receivers);
        }
    }

    /// Puts `receivers` back at the front of the queue to retry their token request.
    ///
    /// Used when other requests may be in flight.
    fn requeue(self: &Arc<Self>, receivers: Vec<Arc<dyn TokenReceiver>>) {
        let was_in_flight = {
            let mut queue = self.queue();
            for receiver in receivers.into_iter().rev() {
                queue.waiting.push_front(receiver);
            }

            queue.needs_retry = true;
            std::mem::replace(&mut queue.in_flight, true)
        };
        if !was_in_flight {
            self.send_request();
        }
    }

    /// Marks the in-flight token request as finished, and sends the next queued one.
    fn finish_request(self: &Arc<Self>) {
        self.queue().needs_retry = false;
        self.send_request();
    }

    /// Retries a failed request for fencing tokens in a separate task.
    ///
    /// The task can reserve a new token block. Later requests stay queued until it finishes.
    fn retry_in_task(self: &Arc<Self>, receivers: Vec<Arc<dyn TokenReceiver>>) {
        let fence = self.clone();
        spawn_boxed(async move {
            match fence.fetch_tokens(tokens_to_request(&receivers)).await {
                Ok(batch) => fence.distribute(&batch, &receivers),
                Err(why) => fence.fail(&receivers, &why),
            }
            fence.finish_request();
        });
    }

    fn fail(&self, receivers: &[Arc<dyn TokenReceiver>], why: &NodeErrorKind) {
        self.metrics.tokens_unavailable(receivers.len());
        for receiver in receivers {
            receiver.on_token(Err(why.clone()));
        }
    }

    fn distribute(
        &self,
        TokenBatch { last, block_end, owner }: &TokenBatch,
        receivers: &[Arc<dyn TokenReceiver>],
    ) {
        let Some(tokens) = fencing::token_range(*last, receivers.len()) else {
            let why =
                format!("the counter server's value {last} does not yield valid fencing tokens");
            return self.fail(receivers, &NodeErrorKind::ServerError(why.into()));
        };

        self.metrics.tokens(receivers.len(), *last);
        for (receiver, token) in receivers.iter().zip(tokens) {
            receiver.on_token(Ok(IssuedToken {
                token,
                block_end: *block_end,
                owner: owner.clone(),
            }));
        }
    }
}

/// Returns the number of tokens to fetch for `receivers`.
fn tokens_to_request(receivers: &[Arc<dyn TokenReceiver>]) -> usize {
    if mutant!("token-handed-out-twice") {
        return receivers.len() - 1;
    }
    receivers.len()
}

/// An in-flight request for a batch of tokens.
struct TokenRequest {
    fence: Arc<CounterServerClient>,
    /// The grants that wait for these fencing tokens. Empty after the first reply.
    ///
    /// They are ordered by when they requested a token.
    receivers: Mutex<Vec<Arc<dyn TokenReceiver>>>,
    /// Whether later token requests may be sent before this one gets its reply.
    overlaps: AtomicBool,
}

impl ReplyHandler for TokenRequest {
    /// Enlarges this queued request for fencing tokens to include newly waiting grants.
    ///
    /// Called just before the request is sent. One batch of node replies completes many quorums,
    /// and the first of them posts the request. Without this, the others would wait for two round
    /// trips.
    fn updated_token_request(&self) -> Option<Operation> {
        let mut receivers = self.receivers.lock();
        let queue = &mut *self.fence.queue();
        let more = queue.waiting.len().min(MAX_TOKENS_PER_REQUEST - receivers.len());
        receivers.extend(queue.waiting.drain(..more));

        if self.fence.link.is_distant() && queue.waiting.is_empty() && !queue.needs_retry {
            self.overlaps.store(true, Ordering::Relaxed);
            queue.in_flight = false;
        }

        if more == 0 {
            return None;
        }
        Some(Operation::Tokens {
            key: self.fence.key.clone(),
            count: tokens_to_request(&receivers),
        })
    }

    fn on_reply(&self, _: NodeIndex, reply: Reply, _: Option<ReplyMetadata>) {
        let receivers = std::mem::take(&mut *self.receivers.lock());
        if receivers.is_empty() {
            // A late reply to a request that already failed. Skipping its tokens is harmless.
            return;
        }

        let fence = &self.fence;
        let overlaps = self.overlaps.load(Ordering::Relaxed);
        match reply {
            Reply::Tokens { last, block_end, run_id } if fence.is_current_block(block_end) => {
                fence.distribute(&TokenBatch { last, block_end, owner: run_id }, &receivers);
            }
            Reply::Tokens { .. } | Reply::NoBlock { .. } => {
                return fence.retry(receivers, overlaps);
            }
            Reply::Unknown(_) if fence.is_reconnecting() => {
                return fence.retry(receivers, overlaps);
            }
            Reply::Unknown(NodeError { kind, .. }) => fence.fail(&receivers, &kind),
            _ => fence.fail(
                &receivers,
                &NodeErrorKind::ServerError("unexpected reply type from the Redis server".into()),
            ),
        }

        if !overlaps {
            fence.finish_request();
        }
    }
}
