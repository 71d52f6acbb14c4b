//! Runs queries about many locks on every relevant group and merges the results.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redlockd_engine::admission::permissions::PermissionSet;
use redlockd_engine::inspection::listing_progress::{ListingPosition, ListingProgress};
use redlockd_engine::inspection::lock_listing::{LockListingEntry, LockPageQuery};
use redlockd_engine::inspection::lock_summary::ScannedLock;
use redlockd_engine::lease::metadata::LeaseMetadata;
use redlockd_engine::lease::{LeaseId, LockName, LockSelector};
use redlockd_engine::waiting::wait_report::WaitReport;
use tokio::time::Instant;

use super::{NodeGroup, NodeGroupRouter};
use crate::coordinator::inspect::background_scan::ScanConsumer;
use crate::coordinator::inspect::history::HistoryQueryResult;
use crate::coordinator::inspect::listing::{ListedLock, LockListPage};
use crate::coordinator::{Coordinator, NoQuorum};

/// A wrapper around a scan consumer that filters out locks which have moved to another group.
struct MovedLockFilter<'a, C> {
    router: &'a NodeGroupRouter,
    group: &'a str,
    consumer: &'a C,
}

impl<C: ScanConsumer> ScanConsumer for MovedLockFilter<'_, C> {
    fn add_rows(&self, mut rows: Vec<ScannedLock>, asked_ms: u64, is_first_node: bool) {
        rows.retain(|row| {
            self.router.all.len() == 1 || self.router.group_serves(self.group, &row.name)
        });
        self.consumer.add_rows(rows, asked_ms, is_first_node);
    }

    fn needs_all_nodes(&self) -> bool {
        self.consumer.needs_all_nodes()
    }

    fn is_urgent(&self) -> bool {
        self.consumer.is_urgent()
    }
}

impl NodeGroupRouter {
    /// Looks up the named groups, ignoring duplicates. Fails if a group is not configured.
    pub(super) fn resolve_groups(
        &self,
        mut names: Vec<Arc<str>>,
    ) -> Result<Vec<&NodeGroup>, NoQuorum> {
        names.sort();
        names.dedup();
        names.iter().map(|name| self.group_named(name)).collect()
    }

    /// Returns one page of held locks, merged over all groups that might serve the prefix.
    pub async fn list(&self, spec: &LockPageQuery) -> Result<LockListPage, NoQuorum> {
        self.list_on_host(spec, None).await
    }

    /// Returns one page of the locks that have a holder on `host`. `None` matches any host.
    pub async fn list_on_host(
        &self,
        spec: &LockPageQuery,
        host: Option<&str>,
    ) -> Result<LockListPage, NoQuorum> {
        loop {
            let changes = self.routing.changes();
            let page = self.list_once(spec, host).await;
            // After a routing change, a lock may belong to a group that was not scanned.
            if self.routing.changes() == changes {
                return page;
            }
        }
    }

    async fn list_once(
        &self,
        spec: &LockPageQuery,
        host: Option<&str>,
    ) -> Result<LockListPage, NoQuorum> {
        let groups =
            self.resolve_groups(self.routing.current().groups_below(spec.prefix.as_str()))?;
        let pages = try_join_all(
            groups
                .iter()
                .map(|group| group.first().list_on_host(spec, host, |name| group.shard_for(name))),
        )
        .await?;

        // The merged page is complete only up to the earliest end among the groups' pages.
        let complete_to = pages.iter().filter_map(|page| page.next_after.clone()).min();
        let names = groups.iter().zip(pages).flat_map(|(group, page)| {
            page.held.into_iter().filter(|held| self.group_serves(&group.name, &held.name))
        });
        let mut held: Vec<ListedLock> =
            names.filter(|held| complete_to.as_ref().is_none_or(|end| held.name <= *end)).collect();
        held.sort_by(|a, b| a.name.cmp(&b.name));

        let is_cut = held.len() > spec.size;
        held.truncate(spec.size);
        let next_after =
            if is_cut { held.last().map(|last| last.name.clone()) } else { complete_to };
        Ok(LockListPage { held, next_after })
    }

    /// Returns one page of held locks in no particular order, with the position of the next page if
    /// there is one. The groups are listed one after another.
    pub async fn list_unordered(
        &self,
        spec: &LockPageQuery,
        host: Option<&str>,
        mut position: ListingPosition,
    ) -> Result<(Vec<ListedLock>, Option<ListingPosition>), NoQuorum> {
        let table = self.routing.current();
        let started = self.now();
        let routing_hash = crc32fast::hash(table.to_string().as_bytes());
        let groups = self.resolve_groups(table.groups_below(spec.prefix.as_str()))?;

        // After a routing change, a lock may belong to a group that has been scanned already.
        if position.routing_hash != routing_hash || position.group >= groups.len() {
            position = ListingPosition::default();
            position.routing_hash = routing_hash;
        }

        let group = groups[position.group];
        let (listed, is_complete) =
            group.first().continue_listing(spec, host, &mut position.progress, started).await?;
        let held = self.to_listed_locks(
            listed.iter().filter(|listed| self.group_serves(&group.name, &listed.name)),
            started,
        );

        if is_complete {
            position.group += 1;
            position.progress = ListingProgress::default();
        }
        let is_last = position.group == groups.len() && self.routing.current() == table;
        let next = if is_last { None } else { Some(position) };
        Ok((held, next))
    }

    /// Scans the held locks of each group, with pauses that keep the load low, and passes them to
    /// `consumer`.
    ///
    /// Returns whether a quorum of voters was scanned in every group. The error explains why the
    /// scan failed.
    pub async fn scan_in_background(
        &self,
        rotation: usize,
        started: Instant,
        consumer: &impl ScanConsumer,
    ) -> Result<bool, String> {
        let mut has_quorum = true;
        for group in self.iter() {
            let rows = MovedLockFilter { router: self, group: &group.name, consumer };
            has_quorum &= match group.first().scan_in_background(rotation, started, &rows).await {
                Ok(has_quorum) => has_quorum,
                // Skip a group that is already reported as not ready. Failing the scan would leave
                // the other groups' results stale for as long as that group is down.
                Err(_) if self.ready().is_ok() && group.first().ready().is_err() => false,
                Err(why) if self.all.len() == 1 => return Err(why),
                Err(why) => return Err(format!("group {}: {why}", group.name)),
            };
        }
        Ok(has_quorum)
    }

    /// Converts scanned locks to list entries that contain no secret lock values.
    ///
    /// `started` is the start time of the scan, from which the expiry times count.
    pub fn to_listed_locks<'a>(
        &self,
        locks: impl Iterator<Item = &'a LockListingEntry>,
        started: Instant,
    ) -> Vec<ListedLock> {
        let mut listed = Vec::new();
        for lock in locks {
            let coordinator = self.reporter_for(&lock.name);
            listed.extend(coordinator.to_listed_locks(std::iter::once(lock), started));
        }
        listed
    }

    /// Returns each lease's stored metadata and how long it has been held, or `None` for a lease
    /// without metadata.
    pub async fn lease_metadata(
        &self,
        leases: &[(LockName, LeaseId)],
    ) -> Vec<Option<(LeaseMetadata, Duration)>> {
        self.read_by_group(leases, |group, ids| async move {
            group.lease_metadata(ids.into_iter()).await
        })
        .await
    }

    /// Returns the key for which the owner of each lease waits, or `None` for a granted lease.
    pub async fn awaited_keys(&self, leases: &[(LockName, LeaseId)]) -> Vec<Option<LockName>> {
        self.read_by_group(leases, |group, ids| async move { group.awaited_keys(ids).await }).await
    }

    /// Calls `read` with each group's leases. Returns the results in the order of `leases`.
    async fn read_by_group<T: Clone, F: Future<Output = Vec<Option<T>>>>(
        &self,
        leases: &[(LockName, LeaseId)],
        read: impl Fn(Arc<Coordinator>, Vec<LeaseId>) -> F,
    ) -> Vec<Option<T>> {
        // Groups are assigned before the first read, so that a routing change cannot skip a lease.
        let serving: Vec<_> = leases
            .iter()
            .map(|(name, _)| self.group_for(name).ok().map(|group| &group.name))
            .collect();

        // A group that serves none of the leases gets no request, since it may be slow or distant.
        let mut reads = Vec::new();
        for group in self.iter() {
            let ours =
                leases.iter().enumerate().filter(|(at, _)| serving[*at] == Some(&group.name));
            let (indexes, ids): (Vec<usize>, Vec<LeaseId>) =
                ours.map(|(at, (_, lease))| (at, *lease)).unzip();
            let results = read(group.first().clone(), ids);
            reads.push(async move { indexes.into_iter().zip(results.await) });
        }

        let mut all = vec![None; leases.len()];
        for (index, result) in join_all(reads).await.into_iter().flatten() {
            all[index] = result;
        }
        all
    }

    /// Returns the time since each lease on the lock `name` was last renewed.
    ///
    /// `leases` pairs each lease ID with its remaining validity. A result is `None` if no renewal
    /// is recorded.
    pub async fn times_since_renewal(
        &self,
        name: &LockName,
        leases: &[(LeaseId, Duration)],
    ) -> Vec<Option<Duration>> {
        self.reporter_for(name).times_since_renewal(leases).await
    }

    /// Returns each proxy's report of its waiting callers, for all groups of nodes. Omits reports
    /// that cannot be read.
    pub async fn waits(&self) -> Arc<[WaitReport]> {
        if self.all.len() == 1 {
            let only = self.default_group();
            return only.first().waits().await;
        }

        let reports = join_all(self.iter().map(|group| group.first().waits())).await;
        reports.iter().flat_map(|reports| reports.iter().cloned()).collect()
    }

    /// Returns each proxy's report of its waiting callers, for the group of nodes that serves the
    /// lock `name`.
    pub async fn waits_in_group_of(&self, name: &LockName) -> Arc<[WaitReport]> {
        self.reporter_for(name).waits().await
    }

    /// Returns the latest `limit` events for the lock name or prefix in `scope`, across all groups
    /// of nodes. Omits locks that `rights` do not allow the caller to see.
    pub fn query_history(
        &self,
        scope: &LockSelector,
        rights: Option<&PermissionSet>,
        limit: usize,
    ) -> HistoryQueryResult {
        let mut results =
            self.coordinators().map(|coordinator| coordinator.query_history(scope, rights, limit));
        let mut all = results.next().expect("the default group always exists");
        for more in results {
            all.events.extend(more.events);
            all.reaches_back = all.reaches_back.min(more.reaches_back);
        }

        // The result is complete only back to the newest event that the limit removes.
        all.events.sort_by_key(|event| std::cmp::Reverse(event.ago));
        let excess = all.events.len().saturating_sub(limit);
        for removed in all.events.drain(..excess) {
            all.reaches_back = all.reaches_back.min(removed.ago);
        }
        all
    }
}
