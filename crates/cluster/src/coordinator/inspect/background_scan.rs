//! Scans all held locks in the background, with pauses that keep the load low.

use std::time::Duration;

use futures::future::try_join_all;
use redlockd_engine::inspection::lock_listing::LockListingEntry;
use redlockd_engine::inspection::lock_summary::ScannedLock;
use redlockd_engine::lease::LockName;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::lease::resync_guard::is_guard;
use redlockd_engine::lease::validity::RequestTimeSpent;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::quorum::vote_tally::{MembershipProof, ScanEligibility, VoteTally};
use redlockd_engine::voting::reply::{NodeErrorKind, StoredLock};
use redlockd_redis::node::Key;
use tokio::time::Instant;

use super::listing::{ListedLock, MAX_STEP_BUSY_TIME, NodeLockScan};
use crate::coordinator::Coordinator;

/// The pause after each batch of a lock scan, as a multiple of the time that Redis spent on the
/// batch.
///
/// This limits the scan to 5% of a node's time.
const IDLE_FACTOR: u32 = 19;

/// The maximum number of batches that an urgent scan reads from a node without pausing.
///
/// A scan is urgent while a caller waits for its result. These batches take at most a second of the
/// node's time, and cover up to a million other keys.
const MAX_URGENT_STEPS: usize = 1_000;

/// The maximum number of holders of a shared lock that is read together with other locks.
const MAX_HOLDERS_OF_SMALL_LOCK: u32 = 10;

/// The number of small shared locks that one step reads.
const SMALL_LOCKS_PER_STEP: usize = 50;

/// The receiver of the locks that a background scan finds.
///
/// It also supplies the scan's options. The scan rereads them before each batch.
pub trait ScanConsumer {
    /// Receives locks from one node. `asked_ms` is when they were requested, in milliseconds after
    /// the scan began. A shared lock has consecutive rows, one for each holder.
    fn add_rows(&self, rows: Vec<ScannedLock>, asked_ms: u64, is_first_node: bool);

    /// Returns whether to scan a quorum of the nodes instead of only the first.
    fn needs_all_nodes(&self) -> bool;

    /// Returns whether the scan should skip its pauses because a caller has no result yet.
    fn is_urgent(&self) -> bool;
}

impl Coordinator {
    /// Scans the locks on a quorum of the nodes concurrently, and passes them to `consumer`.
    ///
    /// `rotation` selects the voting node to start with. Returns whether the scanned nodes were a
    /// quorum of voters; if not, held locks might be missing. The error explains why a node's scan
    /// failed.
    pub(crate) async fn scan_in_background(
        &self,
        rotation: usize,
        started: Instant,
        consumer: &impl ScanConsumer,
    ) -> Result<bool, String> {
        let quorum = self.quorum();
        let voting: Vec<usize> =
            quorum.members().filter(|node| self.links[*node].can_serve()).collect();
        // Fall back to non-voting nodes, although they may have lost locks.
        let up: Vec<usize> = quorum.members().filter(|node| self.links[*node].is_up()).collect();
        let mut nodes = if voting.is_empty() { up } else { voting };

        let first = rotation.checked_rem(nodes.len()).ok_or("no Redis node is reachable")?;
        nodes.rotate_left(first);
        nodes.truncate(quorum.size());

        let scans = nodes.iter().enumerate().map(|(index, &node)| async move {
            let scan = self.scan_node_slowly(node, index == 0, started, consumer);
            scan.await
                .map(|vote| (node, vote))
                .map_err(|why| format!("{}: {why}", self.links[node].address()))
        });

        let mut tally = VoteTally::new(quorum, ());
        for (node, vote) in try_join_all(scans).await? {
            tally.record(node, (), vote);
        }
        Ok(tally.has_quorum(|()| true))
    }

    /// Scans one node until the scan ends or `consumer` no longer needs that node.
    ///
    /// Returns the node's membership proof, or `None` if it could not vote at some point during the
    /// scan.
    async fn scan_node_slowly(
        &self,
        node: NodeIndex,
        is_first: bool,
        started: Instant,
        consumer: &impl ScanConsumer,
    ) -> Result<Option<MembershipProof>, NodeErrorKind> {
        let mut scan = self.start_scan(node, "");
        let mut urgent_steps = 0;
        let mut proof = ScanEligibility::default();
        let mut vote = None;

        while let Some(step) = scan.next().await? {
            vote = proof.extend(node, step.metadata.vote);
            let asked_ms = step.sent_ms(started);
            let received_at = self.env.now();
            let scanned = (received_at - started)
                .saturating_sub(Duration::from_millis(asked_ms))
                .min(MAX_STEP_BUSY_TIME);

            let (shared, others): (Vec<_>, Vec<_>) =
                step.locks.into_iter().partition(|(_, stored)| stored.shared_holders > 1);
            consumer.add_rows(self.to_rows(node, others).await, asked_ms, is_first);
            let mut busy = scanned + (self.env.now() - received_at).min(MAX_STEP_BUSY_TIME);

            for mut holders in self.holder_scans(&scan, shared) {
                while let Some(mut step) = holders.next().await? {
                    let asked_ms = step.sent_ms(started);
                    step.locks.retain(|(_, it)| !it.value.as_deref().is_some_and(is_guard));
                    consumer.add_rows(self.to_rows(node, step.locks).await, asked_ms, is_first);
                    // The holders and their metadata take one call each.
                    busy += (self.env.now() - step.metadata.sent).min(2 * MAX_STEP_BUSY_TIME);
                }
            }

            if !is_first && !consumer.needs_all_nodes() {
                break;
            }
            if urgent_steps < MAX_URGENT_STEPS && consumer.is_urgent() {
                urgent_steps += 1;
            } else {
                self.env.sleep_until(self.env.now() + IDLE_FACTOR * busy).await;
            }
        }
        Ok(vote)
    }

    /// Returns the scans that read every holder of the `shared` locks that `scan` has found.
    fn holder_scans<'a>(
        &self,
        scan: &NodeLockScan<'a>,
        mut shared: Vec<(Key, StoredLock)>,
    ) -> Vec<NodeLockScan<'a>> {
        shared.retain(|(key, _)| self.lock_name(key).is_some());
        let (small, large): (Vec<_>, Vec<_>) = shared
            .into_iter()
            .partition(|(_, stored)| stored.shared_holders <= MAX_HOLDERS_OF_SMALL_LOCK);

        let small = Vec::from_iter(small.into_iter().map(|(key, _)| key));
        let small = small.chunks(SMALL_LOCKS_PER_STEP).map(|keys| scan.holders_of_all(keys));
        small.chain(large.into_iter().map(|(key, _)| scan.holders_of(key))).collect()
    }

    fn lock_name(&self, key: &str) -> Option<LockName> {
        LockName::new(key.strip_prefix(&*self.settings.key_prefix)?).ok()
    }

    /// Drops the keys that are not lock names, and reads the grant times of the others from `node`.
    async fn to_rows(&self, node: NodeIndex, keys: Vec<(Key, StoredLock)>) -> Vec<ScannedLock> {
        let mut rows = Vec::new();
        for (key, stored) in keys {
            if let Some(name) = self.lock_name(&key) {
                rows.push(ScannedLock { name, stored, since_ms: None });
            }
        }

        let leases =
            rows.iter().map(|row| lease_id(row.stored.value.as_deref().unwrap_or_default()));
        let since = self.held_since(node, leases).await;
        for (row, since_ms) in rows.iter_mut().zip(since) {
            row.since_ms = since_ms;
        }
        rows
    }

    /// Converts scanned locks to list entries that contain no secret lock values.
    ///
    /// `started` is the start time of the scan, from which the expiry times count.
    pub fn to_listed_locks<'a>(
        &self,
        locks: impl Iterator<Item = &'a LockListingEntry>,
        started: Instant,
    ) -> Vec<ListedLock> {
        let spent =
            RequestTimeSpent { elapsed: self.env.now() - started, ..RequestTimeSpent::default() };
        locks.map(|listed| self.listed_lock(listed.clone(), spent)).collect()
    }
}
