//! Lists held locks by scanning all nodes in parallel, in small steps.
//!
//! Each node runs at most one scan step at a time, however many listings are in progress. While
//! other clients are active, the scan pauses between steps. A lock operation therefore rarely waits
//! for a step and never waits for two.
//!
//! A listing is a single future. Dropping it stops the scan, except for steps already posted.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redlockd_engine::fencing::Token;
use redlockd_engine::inspection::lock_listing::{
    LockListingEntry, LockPage, LockPageQuery, NodeLockPage,
};
use redlockd_engine::lease::validity::{self, RequestTimeSpent, Validity};
use redlockd_engine::lease::{LeaseId, LockName, LockValue, OwnerLabel, Ttl};
use redlockd_engine::mutant;
use redlockd_engine::quorum::vote_tally::{MembershipProof, ScanEligibility, VoteTally};
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::recovery::foreign_value::is_application_data;
use redlockd_engine::voting::reply::{NodeErrorKind, Reply, StoredLock};
use tokio::time::Instant;

use crate::coordinator::fanout::ask;
use crate::coordinator::{Coordinator, NoQuorum};
use redlockd_engine::lease::identity::lease_id;
use redlockd_redis::node::calls::{CallReply, FIRST_PAGE, ScanPage, locks};
use redlockd_redis::node::{Key, Operation, ReplyMetadata};

mod unordered;

/// How long a lock scan keeps retrying a batch that timed out.
///
/// Applies once the first batch has succeeded. Among thousands of batches one is occasionally slow,
/// and failing would waste the whole scan.
const SCAN_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after each batch of a lock scan, as a multiple of the batch's duration.
///
/// Applies only while other clients are active.
const SCAN_PAUSE_FACTOR: u32 = 3;

/// The assumed maximum server time of one scan step. Any further latency is network or queueing
/// time.
pub(super) const MAX_STEP_BUSY_TIME: Duration = Duration::from_millis(1);

/// The delay before a timed-out scan step is retried.
const SCAN_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The message for a node whose scan completed, as reported in a [`NoQuorum`] error.
const SCAN_COMPLETED: &str = "the lock scan of this node completed";
const SCAN_UNFINISHED: &str = "the lock scan of this node has not finished";
const NOT_LISTED: &str = "the node is not in the stored node list";
const SCAN_HAS_NO_VOTE: &str = "the node cannot vote, so its list of locks may be incomplete";

/// Public information about a lock that a listing found on the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedLock {
    /// The name of the lock.
    pub name: LockName,
    /// The public lease ID.
    pub lease: LeaseId,
    /// Whether the lease was revoked and can no longer be renewed.
    pub revoked: bool,
    /// The holder's owner label.
    pub owner: Option<OwnerLabel>,
    /// The time for which a quorum still holds the lease. Zero means that the lease might have
    /// expired.
    ///
    /// If fewer nodes than a quorum are known to hold the lease, this is the remaining validity on
    /// those nodes.
    pub left: Duration,
    /// The fencing token, if this proxy granted or renewed the lease.
    pub token: Option<Token>,
    /// The number of callers waiting for the lock at this proxy.
    pub waiters: usize,
    /// The number of nodes known to hold the lease.
    pub nodes: usize,
    /// The number of shared holders, or 0 for an exclusive lock.
    pub shared_holders: u32,
}

/// One page of held locks, sorted by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockListPage {
    /// The locks on this page.
    pub held: Vec<ListedLock>,
    /// The name after which the next page starts, or `None` on the last page.
    pub next_after: Option<LockName>,
}

/// The locks that one scan step returned from a node.
pub(super) struct ScanBatch {
    /// The cursor for the next step, or `None` after the last one.
    next: Option<Arc<str>>,
    /// The Redis key and stored value of each lock.
    pub locks: Vec<(Arc<str>, StoredLock)>,
    pub metadata: ReplyMetadata,
}

impl ScanBatch {
    /// Returns when this batch was requested, in milliseconds after the scan's start time,
    /// `started`.
    ///
    /// Rounds down, like the TTLs that nodes report.
    pub(super) fn sent_ms(&self, started: Instant) -> u64 {
        u64::try_from((self.metadata.sent - started).as_millis()).unwrap_or(u64::MAX)
    }
}

/// The locks that a [`NodeLockScan`] reads.
enum ScanTarget {
    /// The locks whose keys start with the scan's key.
    Prefix,
    /// The holders of the shared lock at the scan's key.
    Holders,
    /// These keys, in a single step.
    Keys(Vec<Key>),
    /// Every holder of these shared locks, in a single step.
    HoldersOfKeys(Vec<Key>),
}

/// A cursor-based scan over the locks on one node.
pub(super) struct NodeLockScan<'a> {
    coordinator: &'a Coordinator,
    node: NodeIndex,
    key: Key,
    run_id: Option<Arc<str>>,
    /// The cursor for the next step, or `None` once the scan is complete.
    cursor: Option<Arc<str>>,
    target: ScanTarget,
    retry_timeout: Duration,
}

impl NodeLockScan<'_> {
    /// Starts a scan of the holders of the shared lock `key` on the same node.
    pub(super) fn holders_of(&self, key: Key) -> Self {
        Self {
            key,
            cursor: Some(FIRST_PAGE.into()),
            target: ScanTarget::Holders,
            run_id: self.run_id.clone(),
            ..*self
        }
    }

    /// Starts a scan of the same node that reads all holders of `keys` in one step.
    pub(super) fn holders_of_all(&self, keys: &[Key]) -> Self {
        let target = ScanTarget::HoldersOfKeys(keys.to_vec());
        Self { target, ..self.holders_of(self.key.clone()) }
    }

    /// Restricts the scan to the given keys, which it reads in a single step.
    fn only(self, keys: &[Key]) -> Self {
        Self { target: ScanTarget::Keys(keys.to_vec()), ..self }
    }

    /// Runs the scan to its end and adds the locks to `page`.
    ///
    /// Returns the node's membership proof, or `None` if it could not vote at some point during the
    /// scan.
    async fn fill(
        mut self,
        page: &mut NodeLockPage,
        started: Instant,
    ) -> Result<Option<MembershipProof>, NodeErrorKind> {
        let mut proof = ScanEligibility::default();
        let mut vote = None;

        while let Some(step) = self.next().await? {
            vote = proof.extend(self.node, step.metadata.vote);
            let asked_ms = step.sent_ms(started);
            for (key, stored) in step.locks {
                let Some(name) = key.strip_prefix(&*self.coordinator.settings.key_prefix) else {
                    continue;
                };
                if !page.needs_all_holders(name, &stored) {
                    page.put(name, stored, asked_ms);
                    continue;
                }

                let mut holders = self.holders_of(key.clone());
                while let Some(step) = holders.next().await? {
                    vote = proof.extend(self.node, step.metadata.vote);
                    let asked_ms = step.sent_ms(started);
                    for (_, holder) in step.locks {
                        page.put(name, holder, asked_ms);
                    }
                }
            }
        }
        Ok(vote)
    }

    /// Returns the next batch of locks, or `None` once the scan is complete.
    pub(super) async fn next(&mut self) -> Result<Option<ScanBatch>, NodeErrorKind> {
        let Some(from) = self.cursor.take() else { return Ok(None) };
        let key = self.key.clone();
        let op = match &self.target {
            ScanTarget::Prefix => Operation::Scan { key, from },
            ScanTarget::Holders => locks::scan_holders(key, from).into(),
            ScanTarget::Keys(keys) => locks::read_keys(key, keys).into(),
            ScanTarget::HoldersOfKeys(keys) => locks::read_locks(key, keys).into(),
        };
        let mut step = self.coordinator.scan_step(self.node, op, self.retry_timeout).await?;

        // A cursor is not valid across a server restart.
        if self.coordinator.node_run_id(self.node) != self.run_id {
            return Err(NodeErrorKind::ConnectionLost(
                "the node restarted while its locks were being scanned".into(),
            ));
        }

        // The key names of other programs can be secrets.
        let longest_lease = self.coordinator.longest_lease();
        step.locks.retain(|(_, stored)| !is_application_data(stored, longest_lease));

        self.cursor.clone_from(&step.next);
        self.retry_timeout = SCAN_RETRY_TIMEOUT;
        Ok(Some(step))
    }
}

impl Coordinator {
    /// Returns one page of held locks.
    pub async fn list(&self, spec: &LockPageQuery) -> Result<LockListPage, NoQuorum> {
        self.list_for(spec, |_| self).await
    }

    /// Returns one page of held locks, with details that other coordinators supply.
    ///
    /// `shard_for` maps a lock name to the coordinator that knows the lock's fencing token and
    /// waiter count.
    pub(crate) async fn list_for<'a>(
        &self,
        spec: &LockPageQuery,
        shard_for: impl Fn(&LockName) -> &'a Self,
    ) -> Result<LockListPage, NoQuorum> {
        self.list_on_host(spec, None, shard_for).await
    }

    /// Returns one page of the locks whose holder runs on the client host `host`. `None` matches
    /// any host.
    pub(crate) async fn list_on_host<'a>(
        &self,
        spec: &LockPageQuery,
        host: Option<&str>,
        shard_for: impl Fn(&LockName) -> &'a Self,
    ) -> Result<LockListPage, NoQuorum> {
        let started = self.env.now();
        let empty = NodeLockPage::new(spec).on_host(host);
        let (pages, quorum) = self
            .scan_all_nodes(&empty, started, |node| self.start_scan(node, spec.prefix.as_str()))
            .await?;
        let page = LockPage::merge(&pages, spec.size, quorum);

        let spent =
            RequestTimeSpent { elapsed: self.env.now() - started, ..RequestTimeSpent::default() };
        let held = page
            .listed
            .into_iter()
            .map(|listed| shard_for(&listed.name).listed_lock(listed, spent))
            .collect();
        Ok(LockListPage { held, next_after: page.next_after })
    }

    /// Scans every node and returns one page of locks per node.
    ///
    /// Each page starts as a copy of `empty`, and `scan_of` starts a node's scan. Fails unless a
    /// quorum of voting nodes completes its scan.
    async fn scan_all_nodes<'a>(
        &'a self,
        empty: &NodeLockPage,
        started: Instant,
        scan_of: impl Fn(NodeIndex) -> NodeLockScan<'a>,
    ) -> Result<(Vec<NodeLockPage>, Quorum), NoQuorum> {
        let quorum = self.quorum();
        let mut messages: Vec<String> = (0..self.links.len())
            .map(|node| if quorum.includes(node) { SCAN_UNFINISHED } else { NOT_LISTED })
            .map(str::to_owned)
            .collect();

        let mut scans = FuturesUnordered::new();
        for node in quorum.members() {
            let scan = scan_of(node);
            let mut page = empty.clone();
            scans.push(async move {
                let result = scan.fill(&mut page, started).await;
                (node, result.map(|vote| (page, vote)))
            });
        }

        let mut pages = Vec::new();
        let mut silent = quorum.listed() - scans.len();
        let mut complete = VoteTally::new(quorum, ());
        while let Some((node, result)) = scans.next().await {
            match result {
                Ok((page, mut vote)) => {
                    let message = if vote.is_some() { SCAN_COMPLETED } else { SCAN_HAS_NO_VOTE };
                    message.clone_into(&mut messages[node]);

                    if mutant!("list-counts-non-voters") {
                        vote = Some(MembershipProof::default());
                    }
                    complete.record(node, (), vote);
                    pages.push((node, page));
                }
                Err(why) => {
                    messages[node] = why.to_string();
                    silent += 1;
                }
            }

            if quorum.impossible(silent) {
                return Err(self.no_quorum(messages));
            }
        }

        let voters = complete.voters(|()| true);
        if !quorum.reached(voters.count()) {
            return Err(self.no_quorum(messages));
        }

        for (node, page) in &mut pages {
            if !voters.has(*node) {
                page.mark_as_non_voting();
            }
        }
        Ok((pages.into_iter().map(|(_, page)| page).collect(), quorum))
    }

    /// Starts an unordered scan of the locks on `node` whose names start with `prefix`.
    pub(super) fn start_scan(&self, node: NodeIndex, prefix: &str) -> NodeLockScan<'_> {
        let key = format!("{}{prefix}", self.settings.key_prefix).into();
        NodeLockScan {
            coordinator: self,
            node,
            key,
            run_id: self.node_run_id(node),
            cursor: Some(FIRST_PAGE.into()),
            target: ScanTarget::Prefix,
            retry_timeout: Duration::ZERO,
        }
    }

    fn node_run_id(&self, node: NodeIndex) -> Option<Arc<str>> {
        self.links[node].status().probe.map(|probe| probe.run_id)
    }

    /// Runs one scan step, retrying after timeouts for up to `retry_timeout`.
    async fn scan_step(
        &self,
        node: NodeIndex,
        op: Operation,
        retry_timeout: Duration,
    ) -> Result<ScanBatch, NodeErrorKind> {
        let retry_until = self.env.now() + retry_timeout;
        loop {
            let (reply, metadata) = self.send_paced(node, op.clone()).await;
            let error = match (ScanPage::decode(reply), metadata) {
                (Ok(ScanPage { next, locks }), Some(metadata)) => {
                    return Ok(ScanBatch { next, locks, metadata });
                }
                (Ok(_), None) => NodeErrorKind::NotAwaited,
                (Err(error), _) => error,
            };

            let is_timeout = matches!(error, NodeErrorKind::Timeout(_) | NodeErrorKind::Silent);
            if !is_timeout || self.env.now() >= retry_until {
                return Err(error);
            }
            self.env.sleep_until(self.env.now() + SCAN_RETRY_INTERVAL).await;
        }
    }

    /// Sends a scan step once no other step is running on the node. Pauses first if other clients
    /// are active.
    async fn send_paced(&self, node: NodeIndex, op: Operation) -> (Reply, Option<ReplyMetadata>) {
        let mut free_from = self.scan_locks[node].lock().await;
        if let Some(at) = *free_from
            && self.client_activity().has_multiple_clients()
        {
            self.env.sleep_until(at).await;
        }

        let sent_at = self.env.now();
        let answer = ask(&self.links[node], op, &*self.env).await;
        let now = self.env.now();
        self.trace_reply(node, &answer, sent_at, now);

        *free_from = Some(now + SCAN_PAUSE_FACTOR * (now - sent_at).min(MAX_STEP_BUSY_TIME));
        answer
    }

    pub(super) fn listed_lock(
        &self,
        listed: LockListingEntry,
        spent: RequestTimeSpent,
    ) -> ListedLock {
        let LockListingEntry { name, value, ends_ms, nodes, shared_holders } = listed;
        let left = validity::remaining(
            ends_ms.unwrap_or(Ttl::LONGEST.as_millis()),
            spent,
            self.settings.drift,
        );

        ListedLock {
            lease: lease_id(&value),
            revoked: LockValue::revoked_lease(&value).is_some(),
            owner: LockValue::public_label(&value),
            left: left.map(Validity::as_duration).unwrap_or_default(),
            token: self.lease_cache.token(&name, &value),
            waiters: self.waiters(&name),
            nodes,
            shared_holders,
            name,
        }
    }
}
