//! Manages the connection to one node: connects, probes, sends batches, enforces timeouts, and
//! reconnects after a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use redlock_types::text::format_duration;
use redlockd_engine::membership::{LostReplica, VoteStatus};
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::voting::reply::Reply;
use redlockd_engine::waiting::backoff::Backoff;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::membership::settings_in_use::SettingsInUseAnnouncer;
use super::membership::{ClockEstimate, MembershipHandle};
use super::reserved_keys::{COUNTERS_KEY, RECORD_KEY};
use super::time_and_random::Env;
use super::{Node, Operation, ReplyMetadata, ServerInfo};
use operation_queue::{
    DiscardReplyHandler, OperationQueue, QueuePermit, Reachability, ReplyHandler,
};
use refused_releases::RefusedReleases;
use subscription::{MessageHandler, Subscription, SubscriptionTimeouts};
use write_probe::WriteProbe;

mod batch_execution;
mod concurrent_batches;
mod dispatch;
mod failover_proof;
mod identity_check;
mod late_replies;
mod loss_history;
mod opening;
pub mod operation_queue;
mod overdue_calls;
mod refused_releases;
mod reply_delivery;
pub mod subscription;
pub mod write_probe;

pub use loss_history::LossHistory;

/// The default maximum number of operations queued for one node.
///
/// This is slightly more than twice the default limit of in-flight requests.
const QUEUE_CAPACITY: usize = 32_768;

/// The extra time to wait for a reply if the proxy process was paused when the timeout expired.
///
/// A timer that fires late reveals the stall. After a stall, timers and sockets become ready
/// together, and the node might not be at fault.
pub const STALL_GRACE: Duration = Duration::from_millis(10);

/// The backoff between connection attempts. The maximum is low enough that a recovered node is used
/// again within a second.
const RECONNECT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_millis(800));

/// The shorter interval between node health checks, used while any node in the group is recovering
/// from data loss.
const RECOVERY_PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The timeouts and the queue capacity for the connection to one Redis node.
#[derive(Clone, Copy, Debug)]
pub struct LinkConfig {
    /// The timeout of one call. Its operations then have an unknown result, unless their quorum
    /// needs this node.
    pub call_timeout: Duration,
    /// The total timeout for connecting to the server and reading its identity and settings.
    pub connect_timeout: Duration,
    /// How long a call may stay unanswered before the proxy closes the connection and reconnects.
    pub reconnect_after: Duration,
    /// How long to keep a lock release queued while the node is unreachable. This is the maximum
    /// lease TTL, after which the key has expired anyway.
    pub release_retention: Duration,
    /// The interval between periodic checks of the node's liveness, clock and cluster membership.
    pub probe_interval: Duration,
    /// The capacity of the node's operation queue. Lock releases may fill the queue to twice this
    /// size.
    pub queue_capacity: usize,
}

impl LinkConfig {
    /// Builds the connection settings from the timeout of one call and the maximum lease TTL.
    pub fn new(call_timeout: Duration, longest_ttl: Duration) -> Self {
        let second = Duration::from_secs(1);
        Self {
            call_timeout,
            // TLS, the login and a discovery together take up to ten round trips.
            connect_timeout: second.max(4 * call_timeout),
            reconnect_after: second.max(4 * call_timeout),
            release_retention: longest_ttl,
            probe_interval: second,
            queue_capacity: QUEUE_CAPACITY,
        }
    }
}

/// Callbacks that receive the events of one node's connection, for metrics and logs.
pub trait LinkObserver: Send + Sync + 'static {
    /// Reports that the node has answered a batch of operations, even if the answer came after the
    /// timeout.
    fn on_call(&self, _operations: usize, _took: Duration) {}
    /// Reports a failed operation, call or connection.
    fn on_error(&self, _kind: &'static str) {}
    /// Reports a new connection to the Redis server. `_restarted` is true if the server has
    /// restarted since the previous connection.
    fn on_probe(&self, _probe: &ServerInfo, _took: Duration, _restarted: bool) {}
    /// Reports a change in the node's reachability.
    fn on_reach(&self, _reach: &Reachability) {}
    /// Reports a change in whether the node may vote.
    fn on_vote_status(&self, _status: &VoteStatus) {}
    /// Reports a successful reply that was ignored because the node was not allowed to vote.
    fn on_vote_lost(&self) {}
    /// Reports how many long holds were copied to the node at the end of its recovery.
    ///
    /// A long hold is a lock key that outlives its lease.
    fn on_holds_restored(&self, _holds: u64) {}
    /// Reports that this proxy has proven a failover lossless.
    fn on_lossless_failover(&self) {}
    /// Reports that this proxy has let the node vote without a resync or a quarantine.
    fn on_resumed(&self) {}
    /// Reports that any proxy has resumed the node after earlier use, so it may have lost locks.
    fn on_resumed_after_use(&self) {}
    /// Reports the number of keys that the server has evicted since the last report.
    fn on_evictions(&self, _keys: u64) {}
    /// Reports that the server has begun to reject writes, or with `None` accepts them again.
    fn on_write_refusal(&self, _error: Option<&str>) {}
    /// Reports that the server has lost its replica, or with `None` that this is resolved.
    fn on_lost_replica(&self, _loss: Option<&LostReplica>) {}
}

/// A snapshot of a node's connection, queue and vote status.
#[derive(Clone, Debug)]
pub struct LinkStatus {
    /// The state of the connection to the node.
    pub reachability: Reachability,
    /// The Redis server's identity and settings, or `None` if the proxy has never connected to it.
    ///
    /// They are read on each new connection.
    pub probe: Option<ServerInfo>,
    /// The duration of the latest completed call.
    pub round_trip: Option<Duration>,
    /// The number of operations that are waiting to be sent.
    pub queued: usize,
    /// The number of operations that have been sent and are awaiting a reply.
    pub in_flight: usize,
    /// The number of server restarts detected, by a changed `run_id`.
    pub restarts: u64,
    /// Whether the node may vote, and if not, why. `None` for the counter server, which never
    /// votes.
    pub vote_status: Option<VoteStatus>,
    /// The offset and drift of the node's clock relative to the proxy's.
    pub clock: ClockEstimate,
    /// The number of successful replies that were ignored because the node was not allowed to vote.
    pub votes_lost: u64,
    /// The server's error message, if it currently rejects writes.
    pub write_error: Option<Arc<str>>,
    /// The description of a lost replica, even if the node still votes.
    pub lost_replica: Option<LostReplica>,
}

#[derive(Debug, Default)]
struct LinkState {
    probe: Option<ServerInfo>,
    /// The last known Redis Cluster or Sentinel primary, or `None` if the node has a fixed address.
    primary: Option<Arc<str>>,
    is_slot: bool,
    /// The time at which the server's identity and settings were read, just after connecting.
    probed: Option<Instant>,
    last_reply: Option<Instant>,
    /// The time of the last call that included a check for data loss.
    last_check: Option<Instant>,
    round_trip: Option<Duration>,
    restarts: u64,
    in_flight: usize,
    /// The reason why the node's latest replies did not count as votes, or `None` if they counted.
    no_vote: Option<VoteStatus>,
    votes_lost: u64,
    losses: LossHistory,
    /// Whether the observer has received a lost replica last.
    has_lost_replica: bool,
}

/// The managed connection to one Redis node, with its operation queue and subscriptions.
pub struct NodeLink {
    index: NodeIndex,
    address: Arc<str>,
    node: Box<dyn Node>,
    queue: OperationQueue,
    timing: LinkConfig,
    env: Arc<dyn Env>,
    observer: Box<dyn LinkObserver>,
    membership: Option<MembershipHandle>,
    state: Mutex<LinkState>,
    subscription: Subscription,
    /// The number of consecutive calls that have timed out.
    consecutive_timeouts: AtomicU32,
    failed_calls: AtomicU32,
    marks_holds: AtomicBool,
    call_timed_out: Notify,
    change: Arc<MembershipUpdateHandler>,
    writes: Arc<WriteProbe>,
    refused_releases: RefusedReleases,
    announcer: SettingsInUseAnnouncer,
    identity: Arc<identity_check::IdentityCheck>,
    /// Whether the node may store ended leases, which a renewal must not extend.
    withholds_renewals: AtomicBool,
    /// A signal that requests a new DNS lookup and a reconnect. Only the connection to the counter
    /// server uses it.
    ///
    /// Lock nodes use their membership state for this instead.
    reconnect_request: Notify,
    must_reconnect: AtomicBool,
    is_distant: AtomicBool,
    /// The duration of the last answered call in microseconds, which every release reads.
    round_trip_us: AtomicU32,
}

/// The reply handler for updates to a node's membership record.
///
/// At most one such update is in flight.
#[derive(Default)]
struct MembershipUpdateHandler {
    in_flight: AtomicBool,
    membership: Option<MembershipHandle>,
}

impl ReplyHandler for MembershipUpdateHandler {
    fn on_reply(&self, _: NodeIndex, reply: Reply, _: Option<ReplyMetadata>) {
        self.in_flight.store(false, Ordering::Relaxed);
        // Probe now to read the current record. After an error, wait for the regular probe.
        if let Reply::Yes | Reply::Absent = reply
            && let Some(membership) = &self.membership
        {
            membership.request_probe();
        }
    }
}

/// A reply handler that records whether a node already stores fencing token counters.
///
/// Such counters are left over from an earlier cluster.
///
/// Used while a new cluster is being set up.
struct TokenCounterCheckHandler(MembershipHandle);

impl ReplyHandler for TokenCounterCheckHandler {
    fn on_reply(&self, _: NodeIndex, reply: Reply, _: Option<ReplyMetadata>) {
        if let Reply::Absent | Reply::Other(_) = reply {
            self.0.set_unused(reply == Reply::Absent);
        }
    }
}

impl NodeLink {
    /// Creates the connection manager for one Redis server. It stays idle until [`NodeLink::run`]
    /// is called.
    ///
    /// If `membership` is `None`, the server never votes.
    pub fn new(
        index: NodeIndex,
        address: Arc<str>,
        node: Box<dyn Node>,
        timing: LinkConfig,
        env: Arc<dyn Env>,
        observer: Box<dyn LinkObserver>,
        membership: Option<MembershipHandle>,
    ) -> Self {
        let queue = OperationQueue::new(index, timing.queue_capacity, timing.release_retention);
        let change = Arc::new(MembershipUpdateHandler {
            in_flight: AtomicBool::new(false),
            membership: membership.clone(),
        });

        Self {
            index,
            address,
            node,
            queue,
            timing,
            env,
            observer,
            membership,
            state: Mutex::default(),
            subscription: Subscription::default(),
            consecutive_timeouts: AtomicU32::new(0),
            failed_calls: AtomicU32::new(0),
            marks_holds: AtomicBool::new(false),
            call_timed_out: Notify::new(),
            change,
            writes: Arc::default(),
            refused_releases: RefusedReleases::default(),
            announcer: SettingsInUseAnnouncer::default(),
            identity: Arc::default(),
            withholds_renewals: AtomicBool::new(false),
            reconnect_request: Notify::new(),
            must_reconnect: AtomicBool::new(false),
            is_distant: AtomicBool::new(false),
            round_trip_us: AtomicU32::new(0),
        }
    }

    /// Returns the node's pub/sub subscription state.
    pub fn subscription(&self) -> &Subscription {
        &self.subscription
    }

    /// Passes the node's pub/sub messages to `handler`. Never returns.
    ///
    /// The proxy is subscribed only while clients are waiting for or watching locks.
    pub async fn run_subscription(&self, handler: &dyn MessageHandler) {
        // Opening takes five round trips, where a command connection can take two.
        let timing = SubscriptionTimeouts {
            connect: 3 * self.timing.connect_timeout,
            answer: self.timing.reconnect_after,
        };
        self.subscription.run(&*self.node, &*self.env, timing, handler).await;
    }

    /// Returns the position of this node in the configured list of nodes.
    pub fn index(&self) -> NodeIndex {
        self.index
    }

    /// Returns the number of calls that have failed or timed out. The number wraps around.
    pub fn failed_calls(&self) -> u32 {
        self.failed_calls.load(Ordering::Relaxed)
    }

    /// Returns whether the server can evict keys, so that its scripts mark the holds that they end.
    pub fn marks_holds(&self) -> bool {
        self.marks_holds.load(Ordering::Relaxed)
    }

    /// Returns `host:port` or the socket path, for display.
    pub fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// Returns the `host:port` of the node's last known Redis Cluster or Sentinel primary, or
    /// `None` if the node has a fixed address.
    pub fn primary(&self) -> Option<Arc<str>> {
        self.state().primary.clone()
    }

    /// Queues an operation for this node. See [`OperationQueue::submit`].
    pub fn submit(
        &self,
        op: impl Into<Arc<Operation>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        self.queue.submit(op, reply_to, now);
    }

    /// Queues an operation that acquires a lock, and reserves queue capacity for releasing the lock
    /// later. See [`OperationQueue::submit_acquire`].
    pub fn submit_acquire(
        &self,
        op: impl Into<Arc<Operation>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) -> Option<QueuePermit> {
        self.queue.submit_acquire(op, reply_to, now)
    }

    /// Queues an operation, using the queue space that `permit` has reserved. See
    /// [`OperationQueue::submit_reserved`].
    pub fn submit_reserved(
        &self,
        permit: QueuePermit,
        op: impl Into<Arc<Operation>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        self.queue.submit_reserved(permit, op, reply_to, now);
    }

    /// Returns a snapshot of the node's current state.
    pub fn status(&self) -> LinkStatus {
        let now = self.env.now();
        let vote_status = self.membership.as_ref().map(|membership| membership.vote_status(now));
        let lost_replica = self.membership.as_ref().and_then(MembershipHandle::lost_replica);
        let wall_us =
            self.env.wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let clock = self
            .membership
            .as_ref()
            .map(|membership| membership.clock(now, wall_us))
            .unwrap_or_default();

        let state = self.state();
        let since = state
            .last_reply
            .zip(state.probed)
            .map(|(replied, probed)| replied - probed)
            .unwrap_or_default();

        LinkStatus {
            vote_status,
            clock,
            votes_lost: state.votes_lost,
            reachability: self.queue.reach(),
            probe: state
                .probe
                .clone()
                .map(|probe| ServerInfo { uptime: probe.uptime + since, ..probe }),
            round_trip: state.round_trip,
            queued: self.queue.len(),
            in_flight: state.in_flight,
            restarts: state.restarts,
            write_error: self.writes.refused(),
            lost_replica,
        }
    }

    /// Returns whether no operation is queued or in flight.
    pub fn is_idle(&self) -> bool {
        self.queue.is_idle()
    }

    /// Returns whether the node is connected and responding.
    pub fn is_up(&self) -> bool {
        self.queue.reach() == Reachability::Up
    }

    /// Returns whether the server's latency is so high that batches are sent without waiting for
    /// the replies to earlier ones.
    pub fn is_distant(&self) -> bool {
        self.is_distant.load(Ordering::Relaxed)
    }

    /// Requests a reconnect to the counter server, because its hostname might now resolve to
    /// another server. Has no effect on a lock node.
    pub fn request_reconnect(&self) {
        self.reconnect_request.notify_one();
    }

    /// Makes the periodic write check use the same Redis commands and key prefix as a lock acquire.
    pub fn probe_acquires(&self, key_prefix: &str, has_quorum_counter: bool) {
        self.writes.test_acquires(key_prefix, has_quorum_counter);
    }

    /// Returns whether the server responds, accepts writes and, if it is a lock node, may vote.
    pub fn can_serve(&self) -> bool {
        self.is_up() && self.writes.refused().is_none() && self.has_vote()
    }

    /// Returns whether the server [can serve](Self::can_serve), and its votes count for new leases.
    pub fn can_grant(&self) -> bool {
        self.can_serve() && !self.is_unsafe()
    }

    /// Returns whether the server can lose a lock unnoticed, so that it only keeps existing leases.
    pub fn is_unsafe(&self) -> bool {
        self.membership.as_ref().is_some_and(MembershipHandle::is_unsafe)
    }

    /// Returns whether this link has ever found the node not to be [unsafe](Self::is_unsafe).
    pub fn has_been_safe(&self) -> bool {
        self.membership.as_ref().is_none_or(MembershipHandle::has_been_safe)
    }

    /// Returns whether only a lack of memory keeps the server from serving.
    pub fn is_only_full(&self) -> bool {
        self.is_up() && self.writes.is_full() && self.has_vote()
    }

    /// Returns whether the server has ever accepted a test write from this link.
    pub fn has_accepted_writes(&self) -> bool {
        self.writes.has_succeeded()
    }

    fn has_vote(&self) -> bool {
        self.membership.as_ref().is_none_or(MembershipHandle::may_vote)
    }

    /// Returns how many system suspends (such as a paused VM) the proxy has detected on its own
    /// machine.
    pub fn suspend_count(&self) -> u32 {
        self.membership.as_ref().map_or(0, MembershipHandle::suspend_count)
    }

    /// Returns the longest time for which a lease in the node's group can be valid, or `None` for
    /// the counter server.
    pub fn longest_lease(&self) -> Option<Duration> {
        self.membership.as_ref().map(MembershipHandle::longest_lease)
    }

    /// Returns why the data loss policy of the node's group forbids grants, if it does.
    pub fn policy_conflict(&self) -> Option<String> {
        self.membership.as_ref()?.policy_conflict()
    }

    /// Returns the key prefixes that a resync scans, including `own`. Empty for the counter server.
    pub fn prefixes_to_recover(&self, own: &Arc<str>) -> Vec<Arc<str>> {
        self.membership.iter().flat_map(|handle| handle.prefixes_to_recover(own)).collect()
    }

    /// Returns the interval between health checks of an idle node.
    pub fn probe_interval(&self) -> Duration {
        self.timing.probe_interval
    }

    /// Returns the lowest `max_ttl` setting stored on the group's nodes.
    ///
    /// Returns `None` for the counter server.
    pub fn stored_max_ttl(&self) -> Option<Duration> {
        self.membership.as_ref().map(MembershipHandle::stored_max_ttl)
    }

    /// Reports to the observer how many long holds were copied at the end of the node's recovery.
    pub fn on_holds_restored(&self, holds: u64) {
        self.observer.on_holds_restored(holds);
    }

    /// Reports that this proxy has let the node vote without a resync or a quarantine.
    pub fn on_resumed(&self) {
        self.observer.on_resumed();
    }

    /// Reports that any proxy has resumed the node after earlier use, so it may have lost locks.
    pub fn on_resumed_after_use(&self) {
        self.state().losses.resumed_at = Some(self.env.now());
        self.observer.on_resumed_after_use();
    }

    /// Returns the node's latest eviction and resumption.
    pub fn loss_history(&self) -> LossHistory {
        self.state().losses
    }

    /// Returns the current quorum of the node's group, or `None` for the counter server.
    pub fn quorum(&self) -> Option<Quorum> {
        self.membership.as_ref().map(MembershipHandle::quorum)
    }

    /// Returns the quorum that applied before a node was added to or removed from the group.
    ///
    /// Returns `None` once the previous node list can no longer reach a quorum.
    pub fn previous_quorum(&self) -> Option<Quorum> {
        self.membership.as_ref()?.previous_quorum()
    }

    /// Formats one of the link's timeouts for an error, with the setting that it is derived from.
    fn describe_timeout(&self, timeout: Duration) -> String {
        let setting = if self.membership.is_some() { "nodes.timeout" } else { "fencing.timeout" };
        format!("{} (see {setting})", format_duration(timeout))
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock()
    }

    fn set_reach(&self, reach: Reachability) {
        let now = self.env.now();
        if self.queue.reach() != reach {
            self.observer.on_reach(&reach);
            if let Some(membership) = &self.membership {
                membership.on_reach(reach == Reachability::Up, now);
            }
        }
        self.queue.set_reach(reach, now);
        self.publish_responsiveness();
    }

    /// Connects to the node and sends it the queued operations, reconnecting with backoff after a
    /// failure. Never returns.
    pub async fn run(&self) {
        let mut failures = 0;
        let mut was_connected = false;
        loop {
            let opened = self.open(was_connected).await;
            was_connected = opened.is_ok();
            match opened {
                Ok(connection) => {
                    failures = 0;
                    let why = self.serve(&*connection).await;
                    self.observer.on_error("connection_lost");
                    self.set_reach(Reachability::Down(why));
                }
                Err(reach) => {
                    self.observer.on_error("connect");
                    self.on_open_failed(&reach);
                    self.set_reach(reach);
                }
            }

            // The server that the node has left may now be that of another node.
            if self.primary().is_some()
                && let Some(membership) = &self.membership
            {
                membership.forget_server();
            }

            failures += 1;
            let pause = RECONNECT_BACKOFF.delay(failures, self.env.random());
            self.env.sleep_until(self.env.now() + pause).await;
        }
    }

    /// Boxes [`Self::run`], so that it is compiled in this crate and not in the caller's.
    fn run_boxed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.run())
    }

    /// Runs the connection like [`Self::run`] until `stop` completes and no call is in flight.
    /// Later operations fail at once.
    pub async fn run_until(&self, stop: impl Future<Output = ()>) {
        let idle = async {
            stop.await;
            while self.state().in_flight > 0 {
                self.env.sleep_until(self.env.now() + STALL_GRACE).await;
            }
        };
        tokio::select! {
            biased;
            () = self.run_boxed() => {}
            () = idle => {}
        }
        let why = "the proxy has reloaded its node addresses; retry";
        self.queue.set_reach(Reachability::Down(why.into()), self.env.now());
    }

    async fn probe_requested(&self) {
        match &self.membership {
            Some(membership) => membership.probe_requested().await,
            None => self.reconnect_request.notified().await,
        }
    }

    /// Queues the periodic health checks of the node, and returns a timer that fires when the next
    /// ones are due.
    fn queue_probe(&self) -> BoxFuture<'static, ()> {
        let now = self.env.now();
        self.publish_responsiveness();

        if self.writes.take_change() {
            self.observer.on_write_refusal(self.writes.refused().as_deref());
        }

        // A server that is out of memory still deletes keys.
        if self.writes.refused().is_none() || self.writes.is_full() {
            for (release, posted_at) in
                self.refused_releases.take(now, self.timing.release_retention)
            {
                self.queue.submit(release, Arc::new(DiscardReplyHandler), posted_at);
            }
        }

        let is_periodic = self.membership.is_some() || self.writes.tests_acquires();
        if let Some(op) = self.writes.due_operation(now, is_periodic, || self.env.secret()) {
            self.queue.submit(op, self.writes.clone(), now);
        }

        let Some(membership) = &self.membership else {
            return self.env.sleep_until(now + self.timing.probe_interval);
        };
        self.queue.submit(
            Operation::Replication { key: RECORD_KEY.into() },
            Arc::new(DiscardReplyHandler),
            now,
        );
        let max_pause = self.queue_replica_probe(membership, now);
        if membership.may_be_new() {
            self.queue.submit(
                Operation::Inspect { key: COUNTERS_KEY.into() },
                Arc::new(TokenCounterCheckHandler(membership.clone())),
                now,
            );
        }

        membership.review();
        self.queue_identity_check(now);
        for op in self.announcer.due(now, self.timing.probe_interval, membership.settings_in_use())
        {
            self.queue.submit(op, Arc::new(DiscardReplyHandler), now);
        }

        let pause = if membership.has_recovering_nodes() {
            max_pause.min(RECOVERY_PROBE_INTERVAL)
        } else {
            max_pause
        };
        self.env.sleep_until(now + pause)
    }

    /// Queues the due update of the replica flag, and reports a lost replica. Returns the longest
    /// time until the next probe.
    fn queue_replica_probe(&self, membership: &MembershipHandle, now: Instant) -> Duration {
        let loss = membership.lost_replica();
        let was_lost = std::mem::replace(&mut self.state().has_lost_replica, loss.is_some());
        if was_lost != loss.is_some() {
            self.observer.on_lost_replica(loss.as_ref());
        }

        let Some(probe) = membership.replica_probe() else { return self.timing.probe_interval };
        let update = Operation::replica_flag(probe.action);
        self.queue.submit(update, Arc::new(DiscardReplyHandler), now);
        self.timing.probe_interval.min(probe.max_pause)
    }
}

/// The state of an in-flight call relative to its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallTimeoutState {
    /// The call has not timed out.
    Fresh,
    /// The timeout has passed, but the proxy process was stalled. The reply might already be
    /// waiting in the socket.
    Stalled,
    /// The call has timed out. Only operations whose quorum needs the node keep waiting for it.
    Overdue,
}
