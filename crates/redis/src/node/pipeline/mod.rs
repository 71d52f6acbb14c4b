//! Turns a batch of operations into pipelined Redis commands, and their responses into replies.
//! This module uses no sockets and no clock.
//!
//! Most operations on a lock node are plain acquires and releases, and a script costs the server
//! several times as much as a native command. A batch is therefore sent as one pipeline of up to
//! three parts, in the order of its operations:
//!
//! 1. the leading releases, as one call of `fast_release.lua`;
//! 2. the acquires that follow, each as `SET key value NX PX ttl`, in a transaction if they also
//!    increment a fencing token counter (see `acquire_transaction.rs`);
//! 3. the rest, as one call of `batch.lua`.
//!
//! After the `SET`s, the pipeline reads the membership record and `TIME`, which every vote needs
//! (`docs/design/protocol/membership.md`, "Which votes count"), and the subscriber counts.
//!
//! A whole recovery can happen between two commands of a pipeline, so the results of the first two
//! parts count only if the record has the same incarnation ID as when this connection last read it.
//! Those parts are not used until the connection has read a record that shows no recovery.
//!
//! Most calls end there. A second round trip runs the batch script in four cases:
//!
//! - A `SET` was refused. It may be a retry that can replace an earlier attempt, and otherwise the
//!   caller needs to know the holder.
//! - A watch has started since the last call, so the grants must be published.
//! - A fencing token counter was not above its base value.
//! - The server had not cached a script.
//!
//! A second round trip delays the whole batch. Acquires therefore go directly to the script when
//! there is no time for one ([`BatchRoundTripLimit`]), and after a call with a refusal, because
//! more refusals are likely. The same applies while clients watch locks, because the script
//! publishes events in order.
//!
//! An *opaque* node can lose writes without a trace in `INFO`. It gets only the batch script, which
//! then takes fencing tokens from the server's clock.

use std::future::Future;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::mutant;
use redlockd_engine::nodes::membership_record::{EVICTED, MembershipRecord};
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use rustc_hash::FxHashSet;

use super::wire::resp::{self, RespReply, RespValue};
use super::wire::script_args;
use super::wire::scripts::Scripts;
use super::{
    BatchReplies, BatchRoundTripLimit, ConnectionError, NodeTimestamp, Operation, ServerInfo,
};
use acquire_transaction::{
    AcquireTransaction, AcquireTransactionState, TransactionSupport, bucket_of,
};
pub use data_loss_detection::SharedDataLossState;
use data_loss_detection::{DataLossDetector, STATISTICS_READS};

mod acquire_transaction;
mod batch_progress;
mod data_loss_detection;
mod merged_tombstones;
mod probe;
#[cfg(test)]
mod tests;

use batch_progress::BatchProgress;
use merged_tombstones::MergedTombstones;

const MEMBERSHIP_CHANGED: &str = "the node's cluster membership changed during the call, for example after data loss; its replies are discarded";

/// A transport that sends pipelined Redis commands and receives their responses.
pub trait CommandTransport: Sync {
    /// Sends one pipeline of Redis commands and returns their responses. `write` encodes the
    /// commands, and `commands` is their number.
    fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> impl Future<Output = Result<Vec<RespReply>, ConnectionError>> + Send;
}

/// The per-connection state that decides how each batch is encoded as Redis commands.
#[derive(Debug)]
pub struct PipelinePlanner {
    scripts: Arc<Scripts>,
    /// Whether the server stores locks, as opposed to being the counter server.
    ///
    /// The counter server has no membership record, and its ACL might forbid `MGET`.
    pub(super) is_lock_node: bool,
    pub(super) monitor: DataLossDetector,
    /// The server's first reply to `INFO`.
    pub(super) info: Arc<OnceLock<String>>,
    /// The server's `repl-backlog-ttl`, or `None` if it is unknown.
    pub(super) backlog_ttl: Mutex<Option<Duration>>,
    /// Whether the node list in effect has no other node.
    pub(super) is_only_node: AtomicBool,
    /// Whether the server is a gateway to several shards, of which `INFO` and `TIME` describe any.
    pub(super) is_sharded: bool,
    /// Whether any proxy subscribes to this node's lock events, according to the latest
    /// `PUBSUB NUMSUB` reply.
    has_watchers: AtomicBool,
    /// Whether any proxy subscribes to this node's lock release notifications, according to the
    /// latest `PUBSUB NUMSUB` reply.
    has_waiters: AtomicBool,
    /// Whether the most recent batch of acquires found any lock already held.
    refused: AtomicBool,
    /// Whether the server is known to have cached the Lua script that releases locks.
    ///
    /// Until then its source is sent, so that `NOSCRIPT` cannot leave keys locked for later
    /// operations in the pipeline.
    release_script_cached: AtomicBool,
    counting: Mutex<AcquireTransactionState>,
    /// The number of round trips started so far.
    round_trips: AtomicU64,
    /// The newest snapshot of the node's state among the finished calls.
    newest_snapshot: Mutex<Option<MembershipSnapshot>>,
}

impl PipelinePlanner {
    /// Creates the planner for a new connection.
    pub fn new(scripts: Arc<Scripts>, is_lock_node: bool) -> Self {
        Self {
            scripts,
            is_lock_node,
            monitor: DataLossDetector::default(),
            info: Arc::default(),
            backlog_ttl: Mutex::default(),
            is_only_node: AtomicBool::new(false),
            is_sharded: false,
            has_watchers: AtomicBool::new(false),
            has_waiters: AtomicBool::new(false),
            refused: AtomicBool::new(false),
            release_script_cached: AtomicBool::new(false),
            counting: Mutex::default(),
            round_trips: AtomicU64::new(0),
            newest_snapshot: Mutex::new(None),
        }
    }

    /// Remembers `run_id` as the identity of this connection's server, unless one is already known.
    /// Returns the remembered value.
    pub fn bind_run_id(&self, run_id: Arc<str>) -> Arc<str> {
        self.monitor.run_id.get_or_init(|| run_id).clone()
    }

    /// Remembers the server's `run_id` and replication ID. Later calls fail with
    /// [`ConnectionError::Closed`] if they detect a failover.
    pub fn on_probe(&self, probe: &ServerInfo) {
        self.monitor.on_probe(probe);
    }

    /// Makes the next call check for a failover and for evicted keys. See
    /// [`Connection::request_data_loss_check`](super::Connection::request_data_loss_check).
    pub fn request_data_loss_check(&self) {
        self.monitor.request_check();
    }

    /// Sets the state that all connections to this Redis address share. Call this before the probe.
    pub fn share_data_loss_state(&mut self, state: Arc<SharedDataLossState>) {
        self.monitor = DataLossDetector::new(state);
    }

    fn is_opaque(&self) -> bool {
        // Several nodes would disagree on every token, which costs each grant a second round.
        let is_only_node = self.is_only_node.load(Ordering::Relaxed);
        let hides_failovers = is_only_node && self.monitor.lacks_replication_id();
        self.is_lock_node && (hides_failovers || self.is_sharded || self.monitor.is_anonymous())
    }

    /// Checks whether the Redis server has evicted keys, and if so, excludes it from voting.
    ///
    /// The check invalidates the node's stored membership record.
    async fn check_evictions(&self, wire: &impl CommandTransport) -> Result<(), ConnectionError> {
        let mut answers =
            wire.exchange(1, |out| self.monitor.write_eviction_check(out, &[])).await?;

        // Redis Enterprise does not let scripts run INFO.
        if let [Ok(RespValue::Nil)] = answers[..]
            && !mutant!("eviction-check-needs-info-in-scripts")
        {
            let statistics =
                wire.exchange(STATISTICS_READS, DataLossDetector::write_statistics_reads).await?;
            answers =
                wire.exchange(1, |out| self.monitor.write_eviction_check(out, &statistics)).await?;
        }

        self.monitor.on_eviction_check(answers.pop().unwrap_or(Ok(RespValue::Nil)))
    }

    /// Runs a batch of operations. An error means that the outcome of every operation is unknown.
    pub async fn execute(
        &self,
        wire: &impl CommandTransport,
        batch: &[&Operation],
        limit: BatchRoundTripLimit,
    ) -> Result<BatchReplies, ConnectionError> {
        let invalidations = self.monitor.invalidations();
        let merged = MergedTombstones::of(batch);
        let merged_batch = merged.as_ref().map(MergedTombstones::batch);
        let batch = merged_batch.as_deref().unwrap_or(batch);

        let previous = self.newest_snapshot.lock().as_ref().map(|snapshot| snapshot.record.clone());
        let mut previous = previous.filter(|record| !is_recovering(record));
        let mut has_reading = previous.is_some() || !self.is_lock_node;
        if mutant!("record-is-read-only-afterwards") {
            has_reading = true;
            previous = None;
        }

        let first = self.first_round_trip(batch, limit, has_reading);
        // The batch script reads the record atomically with its operations, so only other commands
        // need the comparison with the previous record.
        if first.free.is_empty() && first.sets.is_empty() {
            previous = None;
        }

        let mut call = BatchProgress::new(self, batch, first);
        let is_check_requested = self.monitor.take_check_request();
        while let commands @ 1.. = call.start_round_trip() {
            let sections = self.monitor.sections(is_check_requested);
            let mut answers = wire
                .exchange(commands + sections.len(), |out| {
                    call.write(out);
                    for section in sections {
                        resp::write_command(out, &["INFO", section]);
                    }
                })
                .await?;
            for _ in sections {
                self.monitor.on_section(answers.pop().unwrap_or(Ok(RespValue::Nil)))?;
            }
            call.process_replies(answers)?;
        }

        if self.monitor.needs_eviction_check() && !mutant!("evictions-are-not-checked") {
            Box::pin(self.check_evictions(wire)).await?;
        }

        let mut replies = call.finish()?;
        if previous.is_some_and(|previous| has_rejoined(&previous, &replies.record)) {
            return Err(ConnectionError::Server(MEMBERSHIP_CHANGED.into()));
        }
        if let Some(merged) = &merged {
            replies.replies = merged.split_replies(replies.replies);
        }

        // The check that found the evictions can be that of an overlapping call.
        if self.monitor.invalidations() != invalidations
            && !mutant!("call-that-finds-evictions-votes")
            && let Some(record) = MembershipRecord::parse(&replies.record)
        {
            replies.record =
                MembershipRecord { run_id: EVICTED.into(), ..record }.to_string().into();
        }

        check_not_demoted(&replies)?;
        Ok(replies)
    }

    /// Fails if `snapshot` is out of date.
    ///
    /// It is out of date if another call has already returned a newer snapshot with a different
    /// membership record or token block.
    ///
    /// That can happen because a call with several round trips can finish after a call that started
    /// later.
    fn check_order(&self, snapshot: &MembershipSnapshot) -> Result<(), ConnectionError> {
        let mut newest = self.newest_snapshot.lock();
        match newest.as_ref().filter(|newest| newest.round_trip > snapshot.round_trip) {
            Some(newest) if newest.record != snapshot.record || newest.block != snapshot.block => {
                return Err(ConnectionError::Server(MEMBERSHIP_CHANGED.into()));
            }
            Some(_) => {}
            None => *newest = Some(snapshot.clone()),
        }
        Ok(())
    }

    /// Plans the first round trip of a batch.
    ///
    /// `has_reading` is false if this connection has not read the lock node's membership record
    /// yet, or if the record shows a recovery. Only the batch script is then used, because it reads
    /// the record atomically with its operations.
    fn first_round_trip(
        &self,
        batch: &[&Operation],
        limit: BatchRoundTripLimit,
        has_reading: bool,
    ) -> RoundTripCommands {
        let is_opaque = self.is_opaque();
        let has_reading = has_reading && !is_opaque;
        let releases = if has_reading { count_fast_releases(batch) } else { 0 };

        let has_watchers = self.has_watchers.load(Ordering::Relaxed);
        let may_use_set = limit == BatchRoundTripLimit::RoundTrips
            && !has_watchers
            && !self.refused.load(Ordering::Relaxed);
        // A batch that changes the record must be evaluated against the previous record, which only
        // the script returns.
        let changes_record = batch.iter().any(|op| matches!(op, Operation::Record { .. }));
        let (sets, transaction) = if may_use_set && has_reading && !changes_record {
            self.native_acquires(&batch[releases..])
        } else {
            (0, None)
        };
        let sets = releases..releases + sets;

        // The release script expects the releases without a wake-up first.
        let mut indexes: Vec<usize> = (0..releases).collect();
        if batch[..releases].iter().any(|op| script_args::notifying_proxy(op).is_none()) {
            indexes.sort_by_key(|at| script_args::notifying_proxy(batch[*at]).is_some());
        }
        let eval_mode = if self.release_script_cached.load(Ordering::Relaxed) {
            ScriptEvalMode::Hash
        } else {
            ScriptEvalMode::Text
        };
        let free = if releases > 0 { vec![(indexes, eval_mode)] } else { Vec::new() };

        let (info_ops, rest): (Vec<usize>, Vec<usize>) = (sets.end..batch.len())
            .partition(|index| matches!(batch[*index], Operation::Replication { .. }));
        let rest: Vec<LuaOperationIndex> = rest.into_iter().map(LuaOperationIndex::Run).collect();
        let reads_state = !batch.is_empty()
            && !is_opaque
            && !changes_record
            && (has_watchers || !sets.is_empty() || rest.is_empty());
        let needs_script = !rest.is_empty() || !reads_state;

        RoundTripCommands {
            free,
            script: if needs_script { Some((rest, ScriptEvalMode::Hash)) } else { None },
            sets,
            transaction,
            reads_state,
            info_ops,
        }
    }

    /// Returns how many leading `ops` are sent as plain `SET`s, and in which transaction.
    ///
    /// An empty transaction tests whether the Redis user may run one.
    fn native_acquires(&self, ops: &[&Operation]) -> (usize, Option<AcquireTransaction>) {
        let counting = self.counting.lock();
        if counting.support == TransactionSupport::Unknown
            && ops.iter().any(|op| bucket_of(op).is_some())
        {
            return (0, Some(AcquireTransaction::default()));
        }

        let others = ops.iter().filter(|op| !is_plain_set(op));
        let rest: FxHashSet<&str> = others.map(|op| &**op.key()).collect();
        // A refused SET is retried after the rest of the batch, so none of the rest may use its
        // key.
        let native = ops.iter().take_while(|op| {
            is_plain_set(op)
                && bucket_of(op).is_none_or(|bucket| counting.can_count(bucket))
                && !rest.contains(&**op.key())
        });
        let count = native.count();
        (count, counting.transaction_for(&ops[..count]))
    }
}

/// Returns how many leading operations of `batch` fit in one call of the release script.
fn count_fast_releases(batch: &[&Operation]) -> usize {
    let count = batch.iter().take_while(|op| matches!(op, Operation::Release { .. })).count();
    let releases = &batch[..count];

    // The release script takes a single sender ID.
    let first_sender = releases.iter().find_map(|op| script_args::notifying_proxy(op));
    releases
        .iter()
        .take_while(|op| {
            script_args::notifying_proxy(op).is_none_or(|sender| Some(sender) == first_sender)
        })
        .count()
}

fn check_not_demoted(replies: &BatchReplies) -> Result<(), ConnectionError> {
    for reply in &replies.replies {
        // The server has been demoted. Its hostname may already resolve to the new primary.
        if let Reply::Unknown(NodeError { kind: NodeErrorKind::ServerError(error), .. }) = reply
            && error.contains("READONLY You can't write")
        {
            return Err(ConnectionError::Closed(error.clone().into()));
        }
    }
    Ok(())
}

fn is_recovering(record: &str) -> bool {
    record.contains(" joining=")
}

/// Returns whether the node's identity changed between two reads of its membership record.
///
/// The identity consists of the `run_id`, the incarnation ID and the recovery ID.
fn has_other_identity(earlier: &str, later: &str) -> bool {
    if earlier == later {
        return false;
    }

    match (MembershipRecord::parse(earlier), MembershipRecord::parse(later)) {
        (Some(old), Some(new)) => {
            old.run_id != new.run_id
                || old.id != new.id
                || old.recovery.map(|it| it.recovery_id) != new.recovery.map(|it| it.recovery_id)
        }
        (None, None) => earlier.is_empty() != later.is_empty(),
        _ => true,
    }
}

/// Returns whether the node completed a recovery between the `earlier` and the `later` read of its
/// membership record.
fn has_rejoined(earlier: &str, later: &str) -> bool {
    has_other_identity(earlier, later)
        && MembershipRecord::parse(later)
            .is_some_and(|record| record.recovery.is_none() && *record.run_id != *EVICTED)
}

/// Returns whether `op` is an acquire that can be sent as a native `SET`.
pub(super) fn is_plain_set(op: &Operation) -> bool {
    matches!(op, Operation::Acquire { .. })
}

/// The way to invoke a script: by hash (`EVALSHA`) or by source (`EVAL`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScriptEvalMode {
    Hash,
    Text,
}

/// An operation for the Lua batch script, identified by its index in the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LuaOperationIndex {
    /// Runs the operation at this batch index.
    Run(usize),
    /// Publishes a "lock granted" event for the acquire at this batch index.
    ///
    /// The acquire has already run as a plain `SET`.
    PublishGrant(usize),
    /// Raises a fencing token counter. The value is an index into `BatchProgress::raises`.
    Raise(usize),
}

/// The Redis commands to send in one round trip. Each lock operation is identified by its position
/// in the batch.
#[derive(Debug, Default)]
struct RoundTripCommands {
    free: Vec<(Vec<usize>, ScriptEvalMode)>,
    sets: Range<usize>,
    /// The transaction around the `SET`s, which also increments their fencing token counters.
    transaction: Option<AcquireTransaction>,
    script: Option<(Vec<LuaOperationIndex>, ScriptEvalMode)>,
    /// Whether this round trip also reads the node's cluster membership data, clock and pub/sub
    /// subscriber counts.
    reads_state: bool,
    /// The operations that request the replication state with `INFO`.
    info_ops: Vec<usize>,
}

impl RoundTripCommands {
    fn commands(&self, batch: &[&Operation], is_lock_node: bool) -> usize {
        let sets = if let Some(transaction) = self.transaction {
            transaction.command_count(&batch[self.sets.clone()])
        } else {
            self.sets.len()
        };
        // `MGET` or `GET`, and `TIME`. The counter server publishes nothing, so it gets no `PUBSUB`.
        let state_reads = if self.reads_state { 2 + usize::from(is_lock_node) } else { 0 };
        self.free.len()
            + sets
            + usize::from(self.script.is_some())
            + state_reads
            + self.info_ops.len()
    }
}

/// One reading of a node's cluster membership data, highest reserved fencing token and clock.
#[derive(Clone, Debug)]
struct MembershipSnapshot {
    /// The sequence number of the round trip that took the reading, counted per connection.
    round_trip: u64,
    record: Arc<str>,
    block: Arc<str>,
    time: NodeTimestamp,
}
