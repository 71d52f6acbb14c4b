//! Counts the votes of one acquire attempt, obtains its fencing token, and cleans up on the nodes
//! if the attempt fails.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::fencing::{QuorumTokenRound, Token, TokenRoundAction};
use redlockd_engine::lease::{AcquireAttemptId, HoldMode, LockName, LockValue, OwnerLabel, Ttl};
use redlockd_engine::membership::MembershipProof;
use redlockd_engine::mutant;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::reply::{NodeErrorKind, Reply};
use redlockd_engine::round::{AcquireRound, AcquireStep, FencingTokenVerdict, QuorumFailure};
use redlockd_engine::semaphore::slot_of;
use redlockd_engine::validity::{self, RequestTimeSpent, Validity};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::grant::GrantedLocks;
use super::request::{
    AcquireFailure, CallerInfo, GroupMigrationRole, KeyRequest, QueuePosition, request_hash,
};
use crate::coordinator::history::{LeaseEvent, LeaseObserver};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::token::designated_counter::{IssuedToken, TokenReceiver};
use crate::coordinator::token::quorum_counter::bucket;
use crate::coordinator::vote_trace::VoteTrace;
use crate::coordinator::{Coordinator, FencingCounter};
use crate::metrics::AttemptOutcome;
use crate::node::lua_scripts::BLOCK_KEY;
use crate::node::operation_queue::{QueuePermit, ReplyHandler};
use crate::node::{Op, ReplyMetadata};

/// A reply handler that counts the nodes' votes for one acquire attempt and then obtains its
/// fencing token.
pub(crate) struct VoteCollector {
    pub(crate) name: LockName,
    mode: HoldMode,
    owner: Option<OwnerLabel>,
    pub(super) value: LockValue,
    ttl: Ttl,
    min_validity_ms: u64,
    received: Instant,
    /// The time that the client had already waited before it resent this request.
    waited: Duration,
    pub(crate) started: Instant,
    /// The number of host suspends (system sleeps) detected before the attempt started.
    ///
    /// A later suspend invalidates the attempt.
    suspend_count: u32,
    /// How many times in a row the lock has been passed directly from a holder to a waiter,
    /// including this attempt. Zero for an ordinary acquire.
    handovers: u32,
    /// The index of the fencing token counter that the lock name hashes to.
    ///
    /// The index is the same on each node. `None` if a counter server issues the tokens.
    pub(super) bucket: Option<u16>,
    caller_info: Arc<CallerInfo>,
    is_migrating: bool,
    passes_writers: bool,
    coordinator: Arc<Coordinator>,
    /// The attempt's trace state, if the request is traced.
    vote_trace: Option<Box<VoteTrace>>,
    this: Weak<Self>,
    state: Mutex<VoteCollectorState>,
    pub(crate) decided: Notify,
}

pub(crate) struct VoteCollectorState {
    pub(crate) round: AcquireRound,
    /// The fencing token counter values that the nodes returned with their votes. `None` if a
    /// counter server issues the tokens.
    counts: Option<QuorumTokenRound>,
    /// Reserved capacity in each node's send queue, so that a failed attempt can always queue its
    /// release.
    release_permits: Vec<Option<QueuePermit>>,
    pub(crate) result: Option<VoteResult>,
}

/// The result of the vote in one acquire attempt.
#[derive(Clone, Debug)]
pub(crate) enum VoteResult {
    Lost(QuorumFailure),
    /// A quorum voted yes. The field is the fencing token, or the reason why there is none.
    Quorum(Result<Token, NodeErrorKind>),
}

impl VoteCollector {
    pub(crate) fn lock(&self) -> MutexGuard<'_, VoteCollectorState> {
        self.state.lock()
    }

    /// Returns whether this attempt receives the lock directly from the previous holder's release.
    pub(crate) fn is_handover(&self) -> bool {
        self.handovers > 0
    }

    /// Posts the acquire operation to `nodes`.
    pub(crate) fn request_votes(self: &Arc<Self>, nodes: impl IntoIterator<Item = NodeIndex>) {
        let (links, key) = (&self.coordinator.links, self.coordinator.key(&self.name));
        let (value, ttl, bucket) = (self.value.clone(), self.ttl, self.bucket);
        let op = Arc::new(match self.mode {
            HoldMode::Exclusive => Op::Acquire { key, value, ttl, bucket },
            HoldMode::Shared => Op::Join { key, value, ttl, waited_ms: self.waited_ms(), bucket },
        });
        let reply_to = self.with_tracing(self.clone());
        let post = |node: NodeIndex| {
            (node, links[node].post_acquire(op.clone(), reply_to.clone(), self.started))
        };
        self.store_release_permits(nodes.into_iter().map(post).collect());
    }

    /// Returns how long this request for a shared lock has waited, in milliseconds.
    ///
    /// The nodes refuse the request if a writer has waited longer. Returns `u32::MAX` if the
    /// request is allowed to skip waiting writers.
    fn waited_ms(&self) -> u64 {
        if self.passes_writers {
            u32::MAX.into()
        } else {
            whole_millis(self.started - self.received + self.waited)
        }
    }

    /// Copies the lease of a migrating lock to all nodes of the lock's new group.
    ///
    /// The copy replaces the lease's previous value, `before`.
    pub(super) fn post_migration_copy(self: &Arc<Self>, before: &LockValue) {
        let (key, value, before) =
            (self.coordinator.key(&self.name), self.value.clone(), before.clone());
        let op =
            Op::Half { key, value, before, ttl: self.ttl, bucket: self.bucket, mode: self.mode };
        let reply_to = self.with_tracing(self.clone());
        let op = Arc::new(op);
        self.coordinator
            .links
            .iter()
            .for_each(|link| link.post(op.clone(), reply_to.clone(), self.started));
    }

    pub(super) fn with_tracing(&self, reply_to: Arc<dyn ReplyHandler>) -> Arc<dyn ReplyHandler> {
        match &self.vote_trace {
            None => reply_to,
            Some(followed) => followed.wrap_handler(&self.coordinator, reply_to, self.started),
        }
    }

    /// Records the attempt's outcome in the metrics and the trace.
    pub(crate) fn end(&self, outcome: AttemptOutcome) {
        self.coordinator.metrics.attempt(outcome);
        if let Some(followed) = &self.vote_trace {
            followed.end(self.started, self.coordinator.env.now(), outcome);
        }
    }

    /// Stores the queue capacity that was reserved on each node for releasing the lock if this
    /// attempt fails.
    ///
    /// Does nothing if the attempt is already rolled back.
    pub(super) fn store_release_permits(&self, places: Vec<(NodeIndex, Option<QueuePermit>)>) {
        let state = &mut *self.lock();
        if !state.round.is_given_up() {
            places.into_iter().for_each(|(node, place)| state.release_permits[node] = place);
        }
    }

    pub(crate) fn advance(&self, step: AcquireStep) {
        match step {
            AcquireStep::Wait => {}
            // The upgrade below succeeds because the caller holds a reference to the collector.
            AcquireStep::AskTheOthers => {
                let others = self.lock().round.others();
                if let Some(this) = self.this.upgrade() {
                    this.request_votes(others);
                }
            }
            AcquireStep::GiveUp(loss) => self.conclude(VoteResult::Lost(loss)),
            AcquireStep::Grant => {
                if let Some(followed) = &self.vote_trace {
                    followed.record_quorum(self.coordinator.env.now());
                }
                self.fetch_token();
            }
        }
    }

    fn fetch_token(&self) {
        // The upgrade succeeds because the caller holds a reference to the collector.
        match (&self.coordinator.counter, self.this.upgrade()) {
            (FencingCounter::Designated(fence), Some(this)) => fence.request(this),
            (FencingCounter::Quorum, Some(this)) => {
                let count = self.lock().counts.as_mut().map(QuorumTokenRound::on_quorum);
                count.into_iter().for_each(|count| this.advance_quorum_counter(count));
            }
            (_, None) => {}
        }
    }

    /// Checks that a fencing token from the counter server is not outdated.
    ///
    /// Tokens come from reserved ranges (token blocks), and each voter reports the latest block
    /// that it knows. Requests a new token if a voter knows a later block. Stores the token's block
    /// on voters that lack it.
    fn validate_token(self: &Arc<Self>, minted: IssuedToken) {
        let FencingCounter::Designated(fence) = &self.coordinator.counter else { return };
        let step = self.lock().round.check_token(minted.block_end);
        match step {
            FencingTokenVerdict::Good => self.conclude(VoteResult::Quorum(Ok(minted.token))),
            FencingTokenVerdict::LeftBehind { later } => {
                fence.on_stale_block(later);
                fence.request(self.clone());
            }
            FencingTokenVerdict::Tell(nodes) if nodes.is_empty() => {
                let why = "a quorum granted the lock, but some of its nodes failed to store the \
                    newly reserved range of fencing tokens";
                self.conclude(VoteResult::Quorum(Err(NodeErrorKind::ServerError(why.into()))));
            }
            FencingTokenVerdict::Tell(nodes) => {
                let (now, end, owner) =
                    (self.coordinator.env.now(), minted.block_end, minted.owner.clone());
                let acks = Arc::new(TokenBlockAckCollector {
                    collector: self.clone(),
                    minted,
                    missing: Mutex::new(nodes.len()),
                });
                for node in nodes {
                    let op = Op::RaiseBlock { key: BLOCK_KEY.into(), end, owner: owner.clone() };
                    self.coordinator.links[node].post(op, acks.clone(), now);
                }
            }
        }
    }

    /// Performs the next step in getting a fencing token from the nodes' counters.
    ///
    /// Depending on `count`, it delivers the token, reports a failure, or raises the counters that
    /// are too low.
    fn advance_quorum_counter(self: &Arc<Self>, count: TokenRoundAction) {
        match count {
            TokenRoundAction::Token(number) => {
                let out_of_range = || {
                    NodeErrorKind::ServerError(
                        format!("the fencing counter value {number} is not a valid fencing token")
                            .into(),
                    )
                };
                self.coordinator.metrics.tokens(1, number);
                self.conclude(VoteResult::Quorum(Token::new(number).ok_or_else(out_of_range)));
            }
            TokenRoundAction::Failed => {
                self.coordinator.metrics.tokens_unavailable(1);
                let why = "a quorum granted the lock, but one of its nodes failed before it stored \
                    the fencing token";
                self.conclude(VoteResult::Quorum(Err(NodeErrorKind::ServerError(why.into()))));
            }
            TokenRoundAction::Raise(nodes) => {
                let (now, bucket) = (self.coordinator.env.now(), bucket(self.name.as_str()));
                for (node, token) in nodes {
                    let (key, value) = (self.coordinator.key(&self.name), self.value.clone());
                    let op = Op::RaiseBucket { key, value, bucket, token };
                    self.coordinator.links[node].post(
                        op,
                        Arc::new(CounterRaiseReplyHandler(self.clone())),
                        now,
                    );
                }
            }
        }
    }

    fn conclude(&self, result: VoteResult) {
        self.lock().result = Some(result);
        self.decided.notify_one();
    }

    /// Returns the lease's remaining validity, or `None` if it is below the requested minimum.
    pub(crate) fn validity(&self, now: Instant) -> Option<Validity> {
        // The host was suspended during the attempt, so the elapsed time is unknown.
        if self.coordinator.suspend_count() != self.suspend_count {
            return None;
        }
        let spent = RequestTimeSpent::between(self.received, self.started, now);
        let left = validity::validity(self.ttl, spent, self.coordinator.settings.drift)?;
        (left.as_millis() >= self.min_validity_ms).then_some(left)
    }

    /// Undoes the attempt: releases the lock on every node that might have stored it, and cancels
    /// operations not yet sent.
    pub(crate) fn roll_back(self: &Arc<Self>) {
        let coordinator = &self.coordinator;
        let (releases, publish_release): (Vec<(NodeIndex, Option<QueuePermit>)>, bool) = {
            let state = &mut *self.lock();
            let nodes = state.round.give_up();
            let releases =
                nodes.into_iter().map(|node| (node, state.release_permits[node].take())).collect();
            state.release_permits.fill_with(|| None);
            // Publish a release only if others could have seen the lock as held. Otherwise failed
            // attempts would wake each other forever.
            let publish_release = self.is_handover() || state.round.has_quorum();
            (releases, publish_release)
        };
        if releases.is_empty() {
            return;
        }
        let now = coordinator.env.now();
        let wake = publish_release.then(|| coordinator.wake_up());
        let op =
            Arc::new(Op::release(self.mode, coordinator.key(&self.name), self.value.clone(), wake));
        let cleanup = Arc::new(RollbackReplyHandler(self.clone()));
        for (node, place) in releases {
            let (link, op, cleanup) = (&coordinator.links[node], op.clone(), cleanup.clone());
            match place {
                Some(place) => link.post_reserved(place, op, cleanup, now),
                None => link.post(op, cleanup, now),
            }
        }
    }
}

/// Lets a `Grant` deliver or release the lock that this attempt acquired.
///
/// The collector owns the lease until the client receives it.
impl GrantedLocks for VoteCollector {
    fn answer(&self) -> Option<(Validity, Duration)> {
        let now = self.coordinator.env.now();
        Some((self.validity(now)?, now - self.received))
    }

    fn lock_id(&self, token: Option<Token>) -> LockId {
        let first =
            || slot_of(self.name.as_str()).and_then(|(semaphore, _)| LockName::new(semaphore).ok());
        let misnamed = if mutant!("slot-is-called-like-its-semaphore") { first() } else { None };
        LockId {
            name: misnamed.unwrap_or_else(|| self.name.clone()),
            mode: self.mode,
            value: self.value.clone(),
            token,
            granted_at: self.coordinator.env.wall_clock(),
            bundle: None,
        }
    }

    fn delivered(&self, token: Option<Token>, observer: Option<&dyn LeaseObserver>) {
        let id = self.lock_id(token);
        if let Some(observer) = observer {
            let now = self.coordinator.env.now();
            let (ttl, owner) = (self.ttl, self.owner.as_ref());
            let waited = now.saturating_duration_since(self.received) + self.waited;
            let event = LeaseEvent::Granted { ttl, owner, waited, handed_over: self.is_handover() };
            self.coordinator.record_event(&id, event, now, observer);
        }
        self.lock().release_permits.fill_with(|| None);
        self.coordinator.on_granted(
            &id,
            (self.started, self.ttl),
            self.handovers,
            &self.caller_info,
        );
    }

    fn started(&self) -> Instant {
        self.started
    }

    fn contention_error(&self) -> AcquireFailure {
        let ends = self.started + self.ttl.as_duration();
        let retry_after = ends.saturating_duration_since(self.coordinator.env.now());
        let (owner, line) = (self.owner.clone(), QueuePosition::default());
        AcquireFailure::Contended {
            owner,
            retry_after,
            settled: true,
            sharers: 0,
            line,
            name: None,
        }
    }

    fn abandon(&self) {
        self.coordinator.metrics.attempt(AttemptOutcome::Abandoned);
        if mutant!("grant-without-receiver-is-left") {
            return;
        }
        // The upgrade succeeds because the caller holds a reference to the collector.
        if let Some(this) = self.this.upgrade() {
            this.roll_back();
        }
        self.coordinator.wait_queues.on_freed(&self.name);
    }
}

impl ReplyHandler for VoteCollector {
    fn on_sending(&self, node: NodeIndex) -> bool {
        self.lock().round.on_sending(node)
    }

    fn is_half(&self) -> bool {
        self.is_migrating
    }

    fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
        let vote = metadata.and_then(|metadata| metadata.vote);
        let step = {
            let state = &mut *self.lock();
            if let Reply::Counted { number }
            | Reply::HandedOver { number: Some(number), no_vote: None, .. } = reply
            {
                state
                    .counts
                    .iter_mut()
                    .for_each(|counts| counts.record_grant(node, number, counter_proof(metadata)));
            }
            state.round.record(node, reply, vote)
        };
        self.advance(step);
    }
}

/// Returns a reply's proof that the node could vote when it updated its fencing token counter.
fn counter_proof(metadata: Option<ReplyMetadata>) -> Option<MembershipProof> {
    if mutant!("raise-ignores-incarnation") {
        Some(MembershipProof::default())
    } else {
        metadata?.vote
    }
}

/// The reply handler for a request that raises a node's fencing token counter.
///
/// The counter is raised to the token that is being granted.
struct CounterRaiseReplyHandler(Arc<VoteCollector>);

impl ReplyHandler for CounterRaiseReplyHandler {
    fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
        let vote = counter_proof(metadata).filter(|_| reply == Reply::Yes);
        let count =
            self.0.lock().counts.as_mut().and_then(|counts| counts.record_raise(node, vote));
        if let Some(count) = count {
            self.0.advance_quorum_counter(count);
        }
    }
}

impl TokenReceiver for VoteCollector {
    fn on_token(&self, token: Result<IssuedToken, NodeErrorKind>) {
        match (token, self.this.upgrade()) {
            // The upgrade succeeds because the caller holds a reference to the collector.
            (Ok(minted), Some(this)) => this.validate_token(minted),
            (token, _) => self.conclude(VoteResult::Quorum(token.map(|minted| minted.token))),
        }
    }
}

/// The reply handler for recording a newly reserved block of fencing tokens on the nodes that
/// voted.
///
/// The block must be stored before the caller receives a token from it. This is needed once per
/// block.
struct TokenBlockAckCollector {
    collector: Arc<VoteCollector>,
    minted: IssuedToken,
    /// The number of replies still awaited.
    ///
    /// Set to zero as soon as there are enough replies to validate the fencing token again. Later
    /// replies are then ignored.
    missing: Mutex<usize>,
}

impl ReplyHandler for TokenBlockAckCollector {
    fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
        let knows = matches!(reply, Reply::Yes | Reply::Other(_));
        let vote = metadata.and_then(|metadata| metadata.vote).filter(|_| knows);
        let mut state = self.collector.lock();
        state.round.on_block_stored(node, self.minted.block_end, vote);
        let verdict = state.round.check_token(self.minted.block_end);
        let mut missing = self.missing.lock();
        if *missing == 0 || state.result.is_some() {
            return;
        }
        // Continue after the reply that completes the quorum or shows a later range, or after the
        // last reply.
        *missing = if matches!(verdict, FencingTokenVerdict::Tell(_)) { *missing - 1 } else { 0 };
        if *missing == 0 {
            drop((missing, state));
            if matches!(verdict, FencingTokenVerdict::LeftBehind { .. })
                && mutant!("later-block-fails-the-grant")
            {
                return self.collector.conclude(VoteResult::Quorum(Err(
                    NodeErrorKind::ServerError("mutant".into()),
                )));
            }
            self.collector.validate_token(self.minted.clone());
        }
    }
}

/// The reply handler for the release that undoes a failed attempt.
///
/// If a node refuses the acquire while the release is still queued, the release is not sent to it.
struct RollbackReplyHandler(Arc<VoteCollector>);

impl ReplyHandler for RollbackReplyHandler {
    fn on_sending(&self, node: NodeIndex) -> bool {
        self.0.lock().round.needs_release(node)
    }

    fn on_reply(&self, _: NodeIndex, _: Reply, _: Option<ReplyMetadata>) {}
}

/// Creates the vote-counting state for an attempt to acquire the lock named `slot`. Sends nothing
/// to the nodes.
///
/// The attempt's start time is recorded here. For a semaphore, `slot` is the name of one semaphore
/// slot.
pub(crate) fn prepare(
    coordinator: &Arc<Coordinator>,
    spec: &KeyRequest,
    slot: LockName,
    round: AcquireRound,
    handovers: u32,
) -> Arc<VoteCollector> {
    let bucket =
        matches!(coordinator.counter, FencingCounter::Quorum).then(|| bucket(slot.as_str()));
    let no_places = || std::iter::repeat_with(|| None).take(coordinator.links.len()).collect();
    Arc::new_cyclic(|this| VoteCollector {
        name: slot,
        mode: spec.mode,
        owner: spec.owner.clone(),
        value: match &spec.migration_role {
            GroupMigrationRole::Second(value) => value.clone(),
            GroupMigrationRole::Whole | GroupMigrationRole::First => LockValue::with_head(
                nonce(coordinator, spec),
                request_key(coordinator, spec),
                spec.owner.as_ref(),
            ),
        },
        ttl: spec.ttl,
        min_validity_ms: spec.min_validity_ms,
        received: spec.received,
        waited: spec.waited,
        // Read before the operation enters any node's queue, so that queueing time counts against
        // the lease.
        started: coordinator.env.now(),
        suspend_count: coordinator.suspend_count(),
        handovers,
        bucket,
        caller_info: spec.caller.clone(),
        is_migrating: spec.is_migrating(),
        passes_writers: spec.passes_writers(),
        coordinator: coordinator.clone(),
        vote_trace: VoteTrace::from_trace(&spec.trace),
        this: this.clone(),
        state: Mutex::new(VoteCollectorState {
            counts: bucket.map(|_| QuorumTokenRound::new(round.quorum())),
            round,
            release_permits: no_places(),
            result: None,
        }),
        decided: Notify::new(),
    })
}

/// Converts a duration to milliseconds, rounding down.
pub(super) fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn nonce(coordinator: &Coordinator, spec: &KeyRequest) -> u128 {
    match spec.lease_key {
        // Later attempts get later versions, so that a resync never prefers a failed attempt.
        Some(lease_key) => {
            lease_key.nonce(coordinator.next_try_number.fetch_add(1, Ordering::Relaxed) as u32)
        }
        None => coordinator.env.secret(),
    }
}

fn request_key(coordinator: &Coordinator, spec: &KeyRequest) -> Option<AcquireAttemptId> {
    let (request, attempt) = (request_hash(spec)?, spec.request_id.as_ref()?.1);
    let try_number = coordinator.next_try_number.fetch_add(1, Ordering::Relaxed);
    Some(AcquireAttemptId { request, attempt, try_number })
}
