//! Lists locks in no particular order, at a cost that is linear in the number of keys.
//!
//! Each step scans a few keys on one node and then reads those keys on all nodes. The copies are
//! merged by the same rules as for a sorted page. `redlockd_engine::inspection::listing_progress`
//! decides which node to scan and when the listing is complete.

use redlockd_engine::inspection::listing_progress::ListingProgress;
use redlockd_engine::inspection::lock_listing::{
    LockListingEntry, LockPage, LockPageQuery, NodeLockPage,
};
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_redis::node::Key;
use tokio::time::Instant;

use super::{NodeLockScan, SCAN_COMPLETED, SCAN_HAS_NO_VOTE, SCAN_RETRY_TIMEOUT, ScanBatch};
use crate::coordinator::{Coordinator, NoQuorum};

/// The maximum number of scan steps for one page, so that a request ends even if few keys match.
const MAX_STEPS_PER_PAGE: usize = 250;

impl Coordinator {
    /// Continues an unordered listing until it has found `spec.size` locks, and advances
    /// `progress`.
    ///
    /// Returns the locks, whose expiry times count from `started`, and whether the listing of this
    /// group is complete.
    pub(crate) async fn continue_listing(
        &self,
        spec: &LockPageQuery,
        host: Option<&str>,
        progress: &mut ListingProgress,
        started: Instant,
    ) -> Result<(Vec<LockListingEntry>, bool), NoQuorum> {
        // The size of a scan step bounds these pages.
        let empty =
            NodeLockPage::new(&LockPageQuery { size: usize::MAX, ..spec.clone() }).on_host(host);

        let quorum = self.quorum();
        let processes: Vec<_> = (0..self.links.len()).map(|node| self.process_hash(node)).collect();
        progress.discard_stale(&processes);

        let mut failed = NodeSet::default();
        let mut messages = vec![SCAN_COMPLETED.to_owned(); self.links.len()];
        let mut listed = Vec::new();
        for _ in 0..MAX_STEPS_PER_PAGE {
            if progress.is_complete(quorum) || listed.len() >= spec.size {
                break;
            }
            let Some((node, cursor)) = progress.next_step(quorum, failed) else {
                return Err(self.no_quorum(messages));
            };

            match self.advance_scan(spec, progress, node, cursor).await {
                Ok(step) => listed.extend(self.resolve_batch(step, &empty, started).await?),
                Err(message) => {
                    progress.discard(node);
                    failed = failed.with(node);
                    messages[node] = message;
                }
            }
        }
        Ok((listed, progress.is_complete(quorum)))
    }

    fn process_hash(&self, node: NodeIndex) -> Option<u32> {
        self.node_run_id(node).map(|run_id| crc32fast::hash(run_id.as_bytes()))
    }

    /// Runs one scan step on `node` and records it in `progress`. The error explains why the node's
    /// scan cannot count towards a quorum.
    async fn advance_scan(
        &self,
        spec: &LockPageQuery,
        progress: &mut ListingProgress,
        node: NodeIndex,
        cursor: u64,
    ) -> Result<ScanBatch, String> {
        let mut scan = self.start_scan(node, spec.prefix.as_str());
        if cursor != 0 {
            scan.cursor = Some(cursor.to_string().into());
            scan.retry_timeout = SCAN_RETRY_TIMEOUT;
        }

        let step = scan
            .next()
            .await
            .and_then(|step| step.ok_or(NodeErrorKind::NotAwaited))
            .map_err(|why| why.to_string())?;
        let next = step.next.as_deref().map_or(Ok(0), |next| {
            next.parse()
                .map_err(|_| format!("the server returned the invalid SCAN cursor {next:?}"))
        })?;

        let process = self.process_hash(node).unwrap_or_default();
        match progress.advance(self.quorum(), node, process, next, step.metadata.vote) {
            true => Ok(step),
            false => Err(SCAN_HAS_NO_VOTE.to_owned()),
        }
    }

    /// Checks one node's scan results against all nodes, and returns the locks that might be held.
    async fn resolve_batch(
        &self,
        step: ScanBatch,
        empty: &NodeLockPage,
        started: Instant,
    ) -> Result<Vec<LockListingEntry>, NoQuorum> {
        let candidates = step.locks.into_iter().filter(|(key, stored)| {
            key.strip_prefix(&*self.settings.key_prefix)
                .is_some_and(|name| empty.is_candidate(name, stored))
        });
        let keys: Vec<Key> = candidates.map(|(key, _)| key).collect();
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        // Retry timeouts only if the quorum depends on it, or one silent node would delay every
        // step.
        let mut scanned =
            self.scan_all_nodes(empty, started, |node| self.start_scan(node, "").only(&keys)).await;
        if scanned.is_err() {
            scanned = self
                .scan_all_nodes(empty, started, |node| NodeLockScan {
                    retry_timeout: SCAN_RETRY_TIMEOUT,
                    ..self.start_scan(node, "").only(&keys)
                })
                .await;
        }

        let (pages, quorum) = scanned?;
        Ok(LockPage::merge(&pages, keys.len(), quorum).listed)
    }
}
