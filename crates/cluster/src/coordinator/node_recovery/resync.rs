//! Copies locks from healthy nodes to a recovering node
//! (`docs/design/protocol/recovery.md`, "Resync").
//!
//! The copy is called a resync, and the healthy nodes are its source nodes. It includes the
//! tombstones, which record ended leases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{TryFutureExt as _, join_all, try_join_all};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use redlock_types::text;
use redlockd_engine::lease::Ttl;
use redlockd_engine::lease::tombstone::Tombstones;
use redlockd_engine::membership::RecoveringNode;
use redlockd_engine::operations::long_hold::{self, HoldIndex};
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::quorum::vote_tally::ScanEligibility;
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::recovery::resync_writes::{HashSeed, ResyncOp, ResyncState, SourceNodeLocks};
use redlockd_engine::voting::reply::{NodeErrorKind, StoredLock};
use redlockd_redis::node::calls::{
    self, Call, CallReply, FIRST_PAGE, ScanPage, WriteOutcome, holds, locks,
};
use redlockd_redis::node::{Key, Operation, ReplyMetadata};
use tracing::warn;

use super::{NodeRecovery, RETRY_DELAY, RecoveryError, RecoverySuperseded, verify_source};
use crate::coordinator::fanout::ask;
use crate::coordinator::holds::repair::is_denied;

/// The number of locks copied to a recovering node per call. A batch delays other operations by
/// less than 1 ms.
const RESYNC_BATCH_SIZE: usize = 50;

/// The number of batches of locks that are copied to a recovering node concurrently, so that reads
/// and writes overlap.
const MAX_CONCURRENT_BATCHES: usize = 4;

/// The maximum number of passes to copy one batch of locks to a recovering node.
///
/// A batch is copied again if its keys changed on the source nodes.
const MAX_RESYNC_PASSES: usize = 3;

/// How long recovery waits for the source nodes to agree when they store different values for one
/// key.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between reads of a key for which the source nodes store different values.
const CONFLICT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long to keep retrying a failed request while copying locks to a recovering node. The copy
/// then fails, so that the next attempt can use other source nodes.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay before a failed request is repeated.
const RESUME_INTERVAL: Duration = Duration::from_millis(100);

/// The number of tombstones per page in `lua/tombstones.lua`.
const TOMBSTONE_PAGE_SIZE: usize = 500;

/// The number of shared holders per page in `lua/scan.lua`.
const HOLDER_PAGE_SIZE: usize = 500;

/// The maximum number of lock values that a batch processes on the async thread.
///
/// For a larger batch, a blocking thread computes the writes to the recovering node, so that a
/// large shared lock does not delay requests.
const MAX_INLINE_VALUES: usize = 2_000;

/// One attempt to copy the locks from the healthy nodes to a recovering node.
pub(super) struct Resync<'a> {
    recovery: &'a NodeRecovery,
    recovering: &'a RecoveringNode,
    sources: NodeSet,
    /// The incarnation ID of each source node that has replied, used to detect data loss.
    ///
    /// An ID must not change during the resync. A scan that continues after its node has lost data
    /// could miss entries.
    incarnations: Mutex<BTreeMap<NodeIndex, ScanEligibility>>,
    /// The quorum of the node list at the start of the resync.
    quorum: Quorum,
    tombstones: Arc<Tombstones>,
    /// The shared locks that are too large for one reply, and are therefore read in pages.
    large_keys: Mutex<BTreeSet<Key>>,
}

/// A callback that receives each page of locks that a node returns.
trait LockPageHandler: FnMut(Vec<(Key, StoredLock)>) {}

impl<F: FnMut(Vec<(Key, StoredLock)>)> LockPageHandler for F {}

fn add_locks(held: &mut SourceNodeLocks, source: NodeIndex, locks: Vec<(Key, StoredLock)>) {
    for (key, stored) in locks {
        held.add(source, key, &stored, Ttl::LONGEST.as_millis());
    }
}

/// Returns the shared locks for which a scan step has returned only the first page of holders.
fn truncated_keys(locks: &[(Key, StoredLock)]) -> Vec<Key> {
    let mut truncated = Vec::new();
    for holders in locks.chunk_by(|one, other| one.0 == other.0) {
        let (key, stored) = &holders[0];
        if holders.len() >= HOLDER_PAGE_SIZE && holders.len() < stored.shared_holders as usize {
            truncated.push(key.clone());
        }
    }
    truncated
}

/// Runs `plan` on a blocking thread if it processes many values, and otherwise directly.
async fn compute<T: Send + 'static>(
    values: usize,
    plan: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RecoveryError> {
    if values <= MAX_INLINE_VALUES {
        return Ok(plan());
    }
    tokio::task::spawn_blocking(plan).await.map_err(|_| NodeErrorKind::NotAwaited.into())
}

impl<'a> Resync<'a> {
    /// Copies the locks from the source nodes to the recovering node. Returns the number of locks
    /// found.
    pub(super) async fn run(
        recovery: &'a NodeRecovery,
        recovering: &'a RecoveringNode,
        sources: NodeSet,
    ) -> Result<usize, RecoveryError> {
        let quorum = recovery
            .membership
            .resync_quorum(sources)
            .ok_or(RecoveryError::RecoverySuperseded(super::RecoverySuperseded))?;
        let mut resync = Self {
            recovery,
            recovering,
            sources,
            quorum,
            incarnations: Mutex::default(),
            tombstones: Arc::default(),
            large_keys: Mutex::default(),
        };

        let mut holds = HoldIndex::default();
        resync.tombstones = Arc::new(resync.copy_tombstones(&mut holds).await?);

        let prefixes = recovery.membership.prefixes_to_recover(&recovery.key_prefix);
        let mut locks = 0;
        for prefix in &prefixes {
            let mut outcome = resync.copy_locks(prefix).await;
            if matches!(&outcome, Err(RecoveryError::Node(why)) if is_denied(why))
                && *prefix != recovery.key_prefix
                && recovery.key_prefix.starts_with(&**prefix)
            {
                // The denied prefix includes this proxy's own, whose long holds outlast any wait.
                outcome = resync.copy_locks(&recovery.key_prefix).await.and(outcome);
            }
            locks += recovery.outlast_if_denied(recovering, prefix, outcome).await?;
        }

        // A long hold can outlast the entry of its prefix.
        let others: Vec<Key> = holds
            .keys()
            .filter(|key| !prefixes.iter().any(|prefix| key.starts_with(&**prefix)))
            .cloned()
            .collect();
        match resync.read_keys(&others).await {
            Err(RecoveryError::Node(why)) if is_denied(&why) => {}
            Err(error) => return Err(error),
            Ok(held) => {
                resync.resync_keys(ResyncState::new(HashSeed::default()), held).await?;
            }
        }
        Ok(locks)
    }

    /// Copies each source node's tombstones to the recovering node, and returns them.
    ///
    /// Also copies each node's index of long holds, and adds its entries to `holds`.
    async fn copy_tombstones(&self, holds: &mut HoldIndex) -> Result<Tombstones, RecoveryError> {
        let mut tombstones = Tombstones::default();
        for source in self.sources.iter() {
            for skip in (0..).step_by(TOMBSTONE_PAGE_SIZE) {
                let mut page = self.request(source, calls::recovery::read_tombstones(skip)).await?;
                page.retain(|(_, left_ms)| *left_ms > 0);
                let Some(ms) = page.iter().map(|(_, left_ms)| *left_ms).max() else { break };

                let members: Vec<&str> = page.iter().map(|(member, _)| &**member).collect();
                for (member, left_ms) in &page {
                    tombstones.add(member, *left_ms);
                }

                let copy = Operation::add_tombstones(members.join(" ").into(), ms, Arc::default());
                self.retry(|| self.store_tombstones(copy.clone())).await?;
            }
            self.copy_hold_index(source, &mut tombstones, holds).await?;
        }
        holds.report_pruning(&mut tombstones);
        Ok(tombstones)
    }

    async fn store_tombstones(&self, op: Operation) -> Result<(), RecoveryError> {
        let NodeRecovery { links, env, .. } = self.recovery;
        let (reply, _) = ask(&links[self.recovering.node], op, &**env).await;
        Ok(<()>::decode(reply)?)
    }

    /// Copies a source node's index of long holds to the recovering node.
    ///
    /// Adds the entries for ended holds to `tombstones`, and the other entries to `holds`.
    async fn copy_hold_index(
        &self,
        source: NodeIndex,
        tombstones: &mut Tombstones,
        holds: &mut HoldIndex,
    ) -> Result<(), RecoveryError> {
        let mut cursor = Some(Arc::from(FIRST_PAGE));
        while let Some(from) = cursor {
            let page = self.request(source, holds::read_index(from)).await?;
            cursor = page.next;

            for (member, ms) in &page.members {
                if long_hold::is_tombstone(member) {
                    tombstones.add(member, *ms)
                } else {
                    holds.add(source, member, *ms)
                }
            }

            if !page.members.is_empty() {
                self.request(self.recovering.node, holds::update_index(&page.members)).await?;
            }
        }
        Ok(())
    }

    /// Runs `step`, and repeats it for up to `RESUME_TIMEOUT` while it fails with a node error.
    /// `step` must be safe to repeat.
    ///
    /// Stops if the recovering node has lost data again, because the locks copied so far might be
    /// gone.
    async fn retry<T, F>(&self, step: impl Fn() -> F) -> Result<T, RecoveryError>
    where
        F: Future<Output = Result<T, RecoveryError>>,
    {
        let NodeRecovery { env, membership, .. } = self.recovery;
        let mut outcome = step().await;
        let deadline = env.now() + RESUME_TIMEOUT;

        while matches!(outcome, Err(RecoveryError::Node(_))) && env.now() < deadline {
            env.sleep_until(env.now() + RESUME_INTERVAL).await;
            outcome = step().await;
            // Check after the step, whose reply may be the first one from a restarted node.
            if membership
                .admission(self.recovering.node, &self.recovering.recovery_id, None)
                .is_none()
            {
                return Err(RecoveryError::RecoverySuperseded(RecoverySuperseded));
            }
        }
        outcome
    }

    /// Sends `call` to a source node or to the recovering node, with retries, and returns the reply.
    ///
    /// Fails without a retry if a source node can no longer vote or its incarnation ID has changed.
    async fn request<T: CallReply>(
        &self,
        node: NodeIndex,
        call: Call<T>,
    ) -> Result<T, RecoveryError> {
        let send = || self.recovery.send(node, call.clone()).err_into();
        let (reply, metadata) = self.retry(send).await?;

        if node != self.recovering.node {
            let vote = metadata.and_then(|metadata| metadata.vote);
            let vote = self.incarnations.lock().entry(node).or_default().extend(node, vote);
            let metadata = metadata.map(|metadata| ReplyMetadata { vote, ..metadata });
            verify_source(self.recovering, metadata)?;
        }
        Ok(reply)
    }

    fn no_locks(&self, seed: HashSeed) -> SourceNodeLocks {
        SourceNodeLocks::with_tombstones(
            self.sources.count(),
            self.quorum,
            seed,
            self.tombstones.clone(),
        )
        .with_longest_lease(self.recovery.membership.longest_lease())
    }

    async fn copy_locks(&self, prefix: &str) -> Result<usize, RecoveryError> {
        // 64 of the 128 random bits are enough for the seed.
        let seed = HashSeed(self.recovery.env.secret() as u64);
        let found = self.scan_existing_locks(prefix, seed).await?;
        let mut held = self.read_all(prefix, seed).await?;
        let locks = held.len();
        held.include_names(found.names());

        let mut blocked = self.resync_keys(found, held).await?;
        if let Some(key) = blocked.first() {
            let node = self.recovery.links[self.recovering.node].address();
            let key = text::visible(key);
            let keys = blocked.len();
            warn!(%node, %key, keys, "another program's key blocks the resync of locks to a \
                recovering node; the node rejoins when the conflict ends, or after max_ttl");
        }

        // The other program could delete its key later, which would leave the lease without a
        // quorum.
        while !blocked.is_empty()
            && self.recovery.membership.may_lack_leases(self.recovering, self.recovery.env.now())
        {
            self.recovery.env.sleep_until(self.recovery.env.now() + RETRY_DELAY).await;
            let held = self.read_keys(&blocked).await?;
            blocked = self.resync_keys(ResyncState::new(seed), held).await?;
        }
        Ok(locks)
    }

    /// Copies locks to the recovering node in small batches, so that other requests can run in
    /// between.
    ///
    /// Returns the keys that could not be written because another program uses them.
    async fn resync_keys(
        &self,
        mut found: ResyncState,
        held: SourceNodeLocks,
    ) -> Result<Vec<Key>, RecoveryError> {
        let parts = held
            .into_chunks(RESYNC_BATCH_SIZE)
            .map(|part| self.resync_batch(found.take(part.names()), part));
        stream::iter(parts).buffer_unordered(MAX_CONCURRENT_BATCHES).try_concat().await
    }

    /// Copies one batch of locks to the recovering node, and repeats until the batch stops
    /// changing.
    ///
    /// Returns the keys that could not be written because another program uses them. The sources
    /// can change during a resync. Rereading per batch converges, whereas a full rescan of a
    /// million locks would find many new changes each time.
    async fn resync_batch(
        &self,
        mut resync: ResyncState,
        mut held: SourceNodeLocks,
    ) -> Result<Vec<Key>, RecoveryError> {
        let names: Vec<Key> = held.names().cloned().collect();
        let mut blocked = BTreeSet::new();

        for pass in 0..=MAX_RESYNC_PASSES {
            held = self.await_conflicts(held).await?;
            let env = self.recovery.env.clone();
            let (updated, writes) = compute(held.value_count(), move || {
                let writes = match pass {
                    MAX_RESYNC_PASSES => resync.final_writes(&held),
                    _ => resync.next_writes(&held, || format!("{:032x}", env.secret()).into()),
                };
                resync.record_applied(&writes);
                (resync, writes)
            })
            .await?;
            resync = updated;
            if writes.is_empty() {
                break;
            }

            blocked.extend(self.send_writes(writes).await?);
            held = self.read_keys(&names).await?;
        }
        Ok(blocked.into_iter().collect())
    }

    /// Scans the locks that the recovering node already stores.
    ///
    /// Locks that the source nodes lack are deleted later. This scan runs before those nodes are
    /// read, so that a newly granted lock is not mistaken for one of them.
    async fn scan_existing_locks(
        &self,
        prefix: &str,
        seed: HashSeed,
    ) -> Result<ResyncState, RecoveryError> {
        let mut resync = ResyncState::new(seed);
        self.scan(self.recovering.node, prefix, |locks| {
            for (key, stored) in locks {
                resync.record_existing(key, &stored);
            }
        })
        .await?;
        Ok(resync)
    }

    async fn read_all(
        &self,
        prefix: &str,
        seed: HashSeed,
    ) -> Result<SourceNodeLocks, RecoveryError> {
        let held = Mutex::new(self.no_locks(seed));
        try_join_all(self.sources.iter().map(|source| self.read_one(source, prefix, &held)))
            .await?;
        Ok(held.into_inner())
    }

    async fn read_one(
        &self,
        source: NodeIndex,
        prefix: &str,
        held: &Mutex<SourceNodeLocks>,
    ) -> Result<(), RecoveryError> {
        self.scan(source, prefix, |locks| {
            let mut held = held.lock();
            add_locks(&mut held, source, locks);
            self.recovery.membership.on_progress(self.recovering.node, held.len() as u64);
        })
        .await
    }

    /// Reads all locks under `prefix` on `node`, and passes each reply to `on_page`.
    async fn scan(
        &self,
        node: NodeIndex,
        prefix: &str,
        mut on_page: impl LockPageHandler,
    ) -> Result<(), RecoveryError> {
        let mut cursor = Some(Arc::from(FIRST_PAGE));
        while let Some(from) = cursor {
            let ScanPage { locks, next } =
                self.request(node, locks::scan_prefix(prefix, from)).await?;
            let truncated = truncated_keys(&locks);
            on_page(locks);

            for key in truncated {
                self.large_keys.lock().insert(key.clone());
                self.scan_holders(node, &key, &mut on_page).await?;
            }
            cursor = next;
        }
        Ok(())
    }

    /// Reads the holders of a large shared lock on `node`, and passes each reply to `on_page`.
    async fn scan_holders(
        &self,
        node: NodeIndex,
        key: &Key,
        on_page: &mut impl LockPageHandler,
    ) -> Result<(), RecoveryError> {
        let mut cursor = Some(Arc::from(FIRST_PAGE));
        while let Some(from) = cursor {
            let page = self.request(node, locks::scan_holders(key.clone(), from)).await?;
            on_page(page.locks);
            cursor = page.next;
        }
        Ok(())
    }

    /// Rereads the keys for which the source nodes store different values, until the nodes agree or
    /// `CONFLICT_TIMEOUT` passes.
    async fn await_conflicts(
        &self,
        mut held: SourceNodeLocks,
    ) -> Result<SourceNodeLocks, RecoveryError> {
        let env = &self.recovery.env;
        let ends = env.now() + CONFLICT_TIMEOUT;
        let mut is_reread = false;

        loop {
            let (disputed, unchanged) =
                compute(held.value_count(), move || (held.disputed(), held)).await?;
            held = unchanged;
            if disputed.is_empty() || env.now() >= ends {
                return Ok(held);
            }

            if is_reread {
                env.sleep_until(env.now() + CONFLICT_POLL_INTERVAL).await;
            }
            is_reread = true;
            held.replace(&disputed, self.read_keys(&disputed).await?);
        }
    }

    /// Reads the current values of the keys `names` from the source nodes.
    async fn read_keys(&self, names: &[Key]) -> Result<SourceNodeLocks, RecoveryError> {
        let mut held = self.no_locks(HashSeed::default());
        let (large, small): (Vec<Key>, Vec<Key>) =
            names.iter().cloned().partition(|key| self.large_keys.lock().contains(key));

        for key in &large {
            for source in self.sources.iter() {
                self.scan_holders(source, key, &mut |locks| add_locks(&mut held, source, locks))
                    .await?;
            }
        }

        for part in small.chunks(RESYNC_BATCH_SIZE) {
            let read = locks::read_locks(self.recovery.key_prefix.clone(), part);
            let reads = self.sources.iter().map(|source| self.request(source, read.clone()));
            for (source, page) in self.sources.iter().zip(join_all(reads).await) {
                add_locks(&mut held, source, page?.locks);
            }
        }
        Ok(held)
    }

    /// Applies `writes` to the recovering node. Returns the keys that could not be written because
    /// another program uses them.
    async fn send_writes(&self, writes: Vec<(Key, ResyncOp)>) -> Result<Vec<Key>, RecoveryError> {
        // The writes for one large shared lock would overflow the node's queue if sent at once.
        let mut blocked = Vec::new();
        for batch in writes.chunks(2 * RESYNC_BATCH_SIZE) {
            // Repeat the whole batch, because holders must be added before others are removed.
            blocked.extend(self.retry(|| self.write_batch(batch)).await?);
        }
        Ok(blocked)
    }

    /// Sends `writes` concurrently, once. Returns the keys that another program uses.
    async fn write_batch(&self, writes: &[(Key, ResyncOp)]) -> Result<Vec<Key>, RecoveryError> {
        let mut requests = Vec::with_capacity(writes.len());
        for (key, resync_op) in writes {
            let recovery_id = self.recovering.recovery_id.clone();
            let call = calls::recovery::resync(key.clone(), recovery_id, resync_op.clone());
            requests.push(self.recovery.send(self.recovering.node, call));
        }
        let replies = join_all(requests).await;

        let mut blocked = Vec::new();
        for ((key, _), reply) in writes.iter().zip(replies) {
            match reply?.0 {
                WriteOutcome::Applied => {}
                WriteOutcome::Skipped => return Err(RecoverySuperseded.into()),
                WriteOutcome::Blocked(_) => blocked.push(key.clone()),
            }
        }
        Ok(blocked)
    }
}
