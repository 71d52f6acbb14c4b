//! Repairs missing and outdated copies of long holds, which keep a lock taken after its lease ends.
//!
//! A long hold is a lock key that outlives its lease. Each node lists its long holds in a sorted
//! set, the hold index.
//!
//! `redlockd_engine::operations::long_hold` makes every decision. This module reads the nodes and
//! sends the writes, for a repair within one group, a migration to another group, or a quarantine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use redlockd_engine::lease::Ttl;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::operations::long_hold::{
    DesiredHoldState, Hold, HoldIndex, IndexUpdate, LockValuesByNode, NodeHoldUpdate,
    RepairThresholds, removed_members,
};
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::quorum::vote_tally::ScanEligibility;
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::voting::reply::{NodeErrorKind, StoredLock};
use redlockd_redis::node::calls::{
    Call, CallReply, ExpiringEntries, FIRST_PAGE, WriteOutcome, holds, locks, notes,
};
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::operation::CopyPrecondition;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::node::{Key, Operation};

use crate::coordinator::fanout::ask;
use crate::coordinator::inspect::lease_metadata::{delete_metadata, metadata_key};
use crate::coordinator::named_call::{self, CallResult};
use crate::coordinator::operation_log::{self, Votes};

/// The number of long holds read or copied per Redis call. A call delays other operations, but
/// smaller batches would need too many round trips to keep up with new holds.
pub(crate) const HOLD_BATCH_SIZE: usize = 200;

/// Adds the members of `node` to `index` page by page, so that a large index delays no request.
/// Returns whether the node voted on every page.
async fn read_index(
    link: &NodeLink,
    env: &dyn Env,
    node: NodeIndex,
    index: &Mutex<HoldIndex>,
) -> Result<bool, NodeErrorKind> {
    let mut eligibility = ScanEligibility::default();
    let mut vote = None;
    let mut cursor = Some(Arc::from(FIRST_PAGE));
    while let Some(from) = cursor {
        let (page, metadata) = named_call::send(link, holds::read_index(from), env).await?;
        vote = eligibility.extend(node, metadata.and_then(|metadata| metadata.vote));
        for (member, ms) in &page.members {
            index.lock().add(node, member, *ms);
        }
        cursor = page.next;
    }
    Ok(vote.is_some())
}

/// Returns whether an error means that the Redis user may not run a command or access a key.
pub(crate) fn is_denied(error: &NodeErrorKind) -> bool {
    let NodeErrorKind::ServerError(text) = error else { return false };
    ["NOPERM", "ACL", "The user executing"].iter().any(|word| text.contains(word))
}

/// Whether a node group serves a lock name, for the purpose of repairing its long holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupRoleInRepair {
    /// Only this group serves the lock name, so its nodes determine which long holds have ended.
    Serves,
    /// Another group might also serve the lock name.
    ///
    /// A repair copies long holds, but does not use this group's nodes to decide which have ended.
    Undecided,
    /// The lock name might be migrating to this group, so a repair writes nothing.
    ///
    /// A write could restore an ended long hold that the migration has just deleted.
    Receives,
    /// The name belongs to another group, so its long holds are deleted here. The field is the
    /// routing table version.
    Left(u64),
}

/// The result of copying one lock's long hold to several nodes.
#[derive(Default)]
pub(crate) struct HoldReplicationResult {
    pub(crate) writes: usize,
    /// The number of nodes whose copy of the long hold is still missing or outdated.
    pub(crate) failures: usize,
    /// Whether a write failed because the hold's lease had changed since it was read.
    pub(crate) is_outdated: bool,
    /// The error of a node that did not execute its write.
    pub(crate) error: Option<NodeErrorKind>,
}

/// The numbers of writes that succeeded and failed while copying the long holds of several locks.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct HoldReplicationTotals {
    pub(crate) writes: usize,
    pub(crate) failures: usize,
    /// The number of ended holds whose index members were changed on every node that was read.
    /// An attempt to delete the overflow marker counts as one.
    pub(crate) index_updates: usize,
    /// The number of members by which those changes have shrunk the index.
    pub(crate) removed_members: usize,
}

/// Read and write access to the long holds on some nodes of one group.
///
/// It caches the nodes' hold indexes, merged into one.
pub(crate) struct HoldStore<'a> {
    links: &'a [Arc<NodeLink>],
    env: &'a dyn Env,
    key_prefix: &'a str,
    quorum: Quorum,
    nodes: NodeSet,
    /// Those of `nodes` that voted on every page of their index.
    voters: NodeSet,
    index: HoldIndex,
}

impl<'a> HoldStore<'a> {
    /// Reads the index of long holds from each of `nodes`. Fails if any node does not reply.
    pub(crate) async fn open(
        links: &'a [Arc<NodeLink>],
        env: &'a dyn Env,
        key_prefix: &'a str,
        nodes: (Quorum, NodeSet),
    ) -> Result<Self, NodeErrorKind> {
        let (store, error) = Self::open_available(links, env, key_prefix, nodes).await;
        error.map_or(Ok(store), Err)
    }

    /// Reads the index of long holds from each of `nodes`, skipping nodes that fail. Also returns
    /// the last error, if any.
    pub(crate) async fn open_available(
        links: &'a [Arc<NodeLink>],
        env: &'a dyn Env,
        key_prefix: &'a str,
        (quorum, nodes): (Quorum, NodeSet),
    ) -> (Self, Option<NodeErrorKind>) {
        let index = Mutex::default();
        let reads = nodes.iter().map(|node| read_index(&links[node], env, node, &index));
        let outcomes = join_all(reads).await;

        let mut replied = NodeSet::default();
        let mut voters = NodeSet::default();
        let mut error = None;
        for (node, outcome) in nodes.iter().zip(outcomes) {
            match outcome {
                Ok(has_voted) => {
                    replied = replied.with(node);
                    if has_voted {
                        voters = voters.with(node);
                    }
                }
                Err(why) => error = Some(why),
            }
        }

        let index = index.into_inner();
        (Self { links, env, key_prefix, quorum, nodes: replied, voters, index }, error)
    }

    /// Returns the names of the locks that the nodes list as having a long hold, in sorted order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.index.keys().filter_map(|key| key.strip_prefix(self.key_prefix))
    }

    /// Returns the number of members in the largest hold index, when it was read.
    pub(crate) fn index_size(&self) -> usize {
        self.index.size()
    }

    /// See [`HoldIndex::may_list_evicted_holds`].
    pub(crate) fn may_list_evicted_holds(&self) -> bool {
        self.index.may_list_evicted_holds()
    }

    pub(crate) fn nodes(&self) -> NodeSet {
        self.nodes
    }

    /// Converts lock names to Redis keys by adding this group's key prefix.
    pub(crate) fn keys(&self, names: &[&str]) -> Vec<Key> {
        names.iter().map(|name| format!("{}{name}", self.key_prefix).into()).collect()
    }

    async fn send<T: CallReply>(&self, node: NodeIndex, call: Call<T>) -> CallResult<T> {
        named_call::send(&self.links[node], call, self.env).await
    }

    async fn send_to_all<T: CallReply>(&self, call: Call<T>) -> Vec<(NodeIndex, CallResult<T>)> {
        let results = join_all(self.nodes.iter().map(|node| self.send(node, call.clone()))).await;
        self.nodes.iter().zip(results).collect()
    }

    /// Sends a tombstone to every node of this store. Fails unless a quorum has stored it.
    pub(crate) async fn store_tombstone(&self, tombstone: Operation) -> Result<(), NodeErrorKind> {
        let writes =
            self.nodes.iter().map(|node| ask(&self.links[node], tombstone.clone(), self.env));
        let replies = join_all(writes).await;
        let mut errors =
            Vec::from_iter(replies.into_iter().filter_map(|(reply, _)| <()>::decode(reply).err()));

        let has_quorum = self.quorum.reached(self.nodes.count() - errors.len());
        errors.pop().filter(|_| !has_quorum).map_or(Ok(()), Err)
    }

    /// Reads `keys` on every node of this store.
    pub(crate) async fn read<'k>(
        &'k self,
        keys: &'k [Key],
    ) -> Result<Vec<LockValuesByNode<'k>>, NodeErrorKind> {
        let may_be_pruned = |reading: &LockValuesByNode<'_>| {
            reading.best_copy().is_some_and(|hold| hold.may_be_pruned())
        };
        let mut readings = self.read_once(keys).await?;

        // A release in flight looks like a pruned hold, whose copy would block the lock again.
        if readings.iter().any(may_be_pruned) {
            for (first, second) in readings.iter_mut().zip(self.read_once(keys).await?) {
                if may_be_pruned(first) {
                    *first = second;
                }
            }
        }
        Ok(readings)
    }

    async fn read_once<'k>(
        &'k self,
        keys: &'k [Key],
    ) -> Result<Vec<LockValuesByNode<'k>>, NodeErrorKind> {
        let mut readings: Vec<_> =
            keys.iter().map(|key| LockValuesByNode::new(key, &self.index, self.quorum)).collect();

        for (node, result) in self.send_to_all(locks::read_keys(RECORD_KEY.into(), keys)).await {
            let (page, metadata) = result?;
            let mut locks: BTreeMap<Key, StoredLock> = page.locks.into_iter().collect();
            let vote = metadata.and_then(|metadata| metadata.vote);
            for (key, reading) in keys.iter().zip(&mut readings) {
                reading.record(node, locks.remove(key), vote);
            }
        }
        Ok(readings)
    }

    /// Builds the state that a repair should leave on the nodes for one lock's long hold.
    ///
    /// See [`DesiredHoldState`] for the meaning of `hold` and `witness`.
    pub(crate) fn goal<'r>(
        &self,
        hold: Option<Hold>,
        witness: Option<&'r LockValuesByNode<'r>>,
    ) -> DesiredHoldState<'r> {
        DesiredHoldState { hold, witness, longest_lease_ms: self.longest_lease_ms() }
    }

    fn longest_lease_ms(&self) -> u64 {
        let longest_lease = self.links.first().and_then(|link| link.longest_lease());
        ceil_millis(longest_lease.unwrap_or(Ttl::LONGEST.as_duration()))
    }

    /// Repairs missing and outdated copies of long holds on this store's nodes.
    ///
    /// `role_of` returns the group's role for a lock name, and is called after the nodes were read.
    /// Prunes ended holds if `thresholds` require it, and otherwise deletes an overflow marker that
    /// is no longer needed.
    /// Fails unless a quorum then stores every long hold that might still be active.
    pub(crate) async fn repair(
        &self,
        thresholds: RepairThresholds,
        role_of: impl Fn(&str) -> GroupRoleInRepair,
    ) -> Result<HoldReplicationTotals, NodeErrorKind> {
        let mut totals = HoldReplicationTotals::default();
        let mut outcome = Ok(());

        let prunes = thresholds.prunes(&self.index, self.voters, self.quorum);
        if prunes {
            self.update_index(&self.index.prune_unlisted(), &mut totals).await;
        }
        let mut deletes_marker = !prunes && self.index_allows_marker_deletion();

        for names in self.names().collect::<Vec<_>>().chunks(HOLD_BATCH_SIZE) {
            let keys = self.keys(names);
            let readings = self.read(&keys).await?;
            deletes_marker = deletes_marker && self.keys_allow_marker_deletion(&readings);

            let mut goals = Vec::new();
            let mut index_updates = Vec::new();
            let mut deletions = Vec::new();
            for ((name, key), reading) in names.iter().zip(&keys).zip(&readings) {
                let role = role_of(name);
                if role == GroupRoleInRepair::Serves {
                    index_updates.extend(reading.index_updates(prunes));
                } else if prunes {
                    index_updates.extend(reading.prune());
                }

                goals.push(match role {
                    GroupRoleInRepair::Serves => {
                        // The missing node can still show whether such a hold has ended.
                        let hold = reading.best_copy().filter(|hold| !hold.may_be_pruned());
                        self.goal(hold, Some(reading))
                    }
                    GroupRoleInRepair::Undecided => self.goal(reading.best_copy(), None),
                    GroupRoleInRepair::Receives => self.goal(None, None),
                    GroupRoleInRepair::Left(table) => {
                        deletions.push(self.drop_holds(key, reading.best_copy(), table));
                        self.goal(None, None)
                    }
                });
            }

            self.update_index(&index_updates, &mut totals).await;
            let copied = self
                .copy_to_quorum(self, &keys, &readings, &goals, &CopyPrecondition::Always)
                .await;

            // One blocked hold must not keep the later ones from being repaired.
            for result in join_all(deletions).await.into_iter().chain([copied]) {
                match result {
                    Ok(more) => {
                        totals.writes += more.writes;
                        totals.failures += more.failures;
                    }
                    Err(error) => outcome = Err(error),
                }
            }
        }

        if deletes_marker && self.delete_marker().await? {
            // The repair is then repeated, in case a node has kept the marker.
            totals.index_updates += 1;
        }
        outcome.map(|()| totals)
    }

    fn index_allows_marker_deletion(&self) -> bool {
        self.index.allows_marker_deletion(self.key_prefix, self.voters, self.quorum)
    }

    fn keys_allow_marker_deletion(&self, readings: &[LockValuesByNode<'_>]) -> bool {
        let longest_lease_ms = self.longest_lease_ms();
        readings.iter().all(|reading| reading.allows_marker_deletion(longest_lease_ms))
    }

    /// Deletes the overflow marker, unless a node may store a pruned hold. Returns whether it has
    /// sent the deletion.
    ///
    /// The canary reveals a pruning after it was stored, and a second read reveals an earlier one.
    async fn delete_marker(&self) -> Result<bool, NodeErrorKind> {
        let canary: Arc<str> = format!("canary:{:032x}", self.env.secret()).into();
        for (_, result) in self.send_to_all(holds::watch_overflow_marker(canary.clone())).await {
            // A canary that arrives after the second read would miss a pruning in between.
            result?;
        }

        let is_allowed = self.still_allows_marker_deletion().await?;
        if is_allowed {
            self.send_to_all(holds::clear_overflow_marker(canary)).await;
        }
        Ok(is_allowed)
    }

    /// Reads every hold again, and returns whether the overflow marker may be deleted.
    async fn still_allows_marker_deletion(&self) -> Result<bool, NodeErrorKind> {
        let nodes = (self.quorum, self.nodes);
        let store = Self::open(self.links, self.env, self.key_prefix, nodes).await?;
        if !store.index_allows_marker_deletion() {
            return Ok(false);
        }

        // A resync writes no entry for a hold that begins after it has copied the index.
        let mut keys: BTreeSet<Key> = store.index.keys().cloned().collect();
        for node in self.nodes.iter() {
            let Some(found) = self.scan_for_holds(node).await? else { return Ok(false) };
            keys.extend(found);
        }

        for keys in Vec::from_iter(keys).chunks(HOLD_BATCH_SIZE) {
            if !store.keys_allow_marker_deletion(&store.read(keys).await?) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the keys on `node` that outlast every lease, under all prefixes that a resync copies.
    ///
    /// Returns `None` if the node has not voted throughout, or the Redis user may not read a prefix.
    async fn scan_for_holds(&self, node: NodeIndex) -> Result<Option<Vec<Key>>, NodeErrorKind> {
        let longest_lease_ms = self.longest_lease_ms();
        let mut eligibility = ScanEligibility::default();
        let mut keys = Vec::new();

        for prefix in self.links[node].prefixes_to_recover(&self.key_prefix.into()) {
            let mut cursor = Some(Arc::from(FIRST_PAGE));
            while let Some(from) = cursor {
                let (page, metadata) =
                    match self.send(node, locks::scan_prefix(&prefix, from)).await {
                        Err(error) if is_denied(&error) => return Ok(None),
                        result => result?,
                    };
                if eligibility.extend(node, metadata.and_then(|metadata| metadata.vote)).is_none() {
                    return Ok(None);
                }

                let holds =
                    page.locks.into_iter().filter(|(_, lock)| lock.outlasts(longest_lease_ms));
                keys.extend(holds.map(|(key, _)| key));
                cursor = page.next;
            }
        }
        Ok(Some(keys))
    }

    /// Sends `updates` to every node. Adds those that all nodes have applied to `totals`.
    async fn update_index(&self, updates: &[IndexUpdate], totals: &mut HoldReplicationTotals) {
        // One name can have thousands of ended holds.
        for batch in updates.chunks(HOLD_BATCH_SIZE) {
            let results = self.send_to_all(holds::update_index(&batch.concat())).await;
            if results.iter().all(|(_, result)| result.is_ok()) {
                totals.index_updates += batch.len();
                totals.removed_members += batch.iter().map(removed_members).sum::<usize>();
            }
        }
    }

    /// Deletes the long holds and guards on a key that has moved to another group. `table` is the
    /// routing table version.
    async fn drop_holds(
        &self,
        key: &Key,
        hold: Option<Hold>,
        table: u64,
    ) -> Result<HoldReplicationTotals, NodeErrorKind> {
        let mut deletions = Vec::new();
        for entry in self.index.entry_texts(key) {
            let call = holds::delete_moved(key.clone(), entry, table);
            // A resync can write a copy or a guard without the entry.
            deletions.extend(self.nodes.iter().map(|node| (node, call.clone())));
        }

        // The entries of one busy name would overflow a node's queue if sent at once.
        let mut replies = Vec::new();
        for batch in deletions.chunks(HOLD_BATCH_SIZE) {
            let requests = batch.iter().map(|(node, call)| self.send(*node, call.clone()));
            replies.extend(join_all(requests).await);
        }
        if !replies.iter().all(|reply| matches!(reply, Ok((WriteOutcome::Applied, _)))) {
            return Err(NodeErrorKind::ServerError(
                "a node failed to delete its copy of a long hold whose lock has migrated to \
                 another node group"
                    .into(),
            ));
        }

        if let Some(hold) = hold {
            self.send_to_all(delete_metadata(lease_id(hold.value.as_str().as_bytes()))).await;
        }
        Ok(HoldReplicationTotals { writes: replies.len(), ..Default::default() })
    }

    /// Copies long holds to every node of this store, using [`Self::copy`]. Fails unless a quorum
    /// then stores the target state of each lock.
    pub(crate) async fn copy_to_quorum(
        &self,
        source: &HoldStore<'_>,
        keys: &[Key],
        readings: &[LockValuesByNode<'_>],
        goals: &[DesiredHoldState<'_>],
        condition: &CopyPrecondition,
    ) -> Result<HoldReplicationTotals, NodeErrorKind> {
        let outcomes = self.copy(source, self.nodes, keys, readings, goals, condition).await;
        let without_quorum = outcomes
            .iter()
            .find(|outcome| !self.quorum.reached(self.nodes.count() - outcome.failures));

        match without_quorum {
            Some(HoldReplicationResult { error: Some(error), .. }) => Err(error.clone()),
            Some(_) => Err(NodeErrorKind::ServerError(
                "too few nodes accepted a copy of a long hold".into(),
            )),
            None => Ok(HoldReplicationTotals {
                writes: outcomes.iter().map(|outcome| outcome.writes).sum(),
                failures: outcomes.iter().map(|outcome| outcome.failures).sum(),
                ..Default::default()
            }),
        }
    }

    /// Writes the long holds of `keys` to the `targets` nodes.
    ///
    /// `goals` has the desired state of each key. Also copies the long holds' metadata from
    /// `source`.
    pub(crate) async fn copy(
        &self,
        source: &HoldStore<'_>,
        targets: NodeSet,
        keys: &[Key],
        readings: &[LockValuesByNode<'_>],
        goals: &[DesiredHoldState<'_>],
        condition: &CopyPrecondition,
    ) -> Vec<HoldReplicationResult> {
        let copies =
            keys.iter().zip(readings).zip(goals).map(|((key, reading), goal)| {
                self.copy_key(targets, key, reading, goal, condition)
            });
        let outcomes = join_all(copies).await;

        let holds = goals.iter().filter_map(|goal| goal.hold.as_ref()).collect();
        self.copy_metadata(source, targets, holds).await;
        outcomes
    }

    async fn copy_key(
        &self,
        targets: NodeSet,
        key: &Key,
        reading: &LockValuesByNode<'_>,
        goal: &DesiredHoldState<'_>,
        condition: &CopyPrecondition,
    ) -> HoldReplicationResult {
        let writes = targets.iter().filter_map(|node| {
            let call = match reading.step(node, goal) {
                NodeHoldUpdate::Keep => return None,
                NodeHoldUpdate::Store(write) => holds::copy(key.clone(), &write, condition),
                NodeHoldUpdate::Delete(value) => holds::delete(key.clone(), value),
            };
            Some(async move { (node, self.send(node, call).await.map(|(outcome, _)| outcome)) })
        });
        let replies = join_all(writes).await;
        if operation_log::is_enabled() && !replies.is_empty() {
            self.log_writes(targets, key, goal, &replies);
        }

        let mut outcome = HoldReplicationResult::default();
        for (node, reply) in replies {
            match reply {
                Ok(WriteOutcome::Applied) => outcome.writes += 1,
                // The node knows that the hold has ended, or no longer stores the value to delete.
                Ok(WriteOutcome::Skipped) => {}
                Ok(WriteOutcome::Blocked(found)) => {
                    outcome.failures += 1;
                    if let NodeHoldUpdate::Store(write) = reading.step(node, goal) {
                        outcome.is_outdated |= write.is_outdated(&found);
                    }
                }
                Err(error) => {
                    outcome.failures += 1;
                    outcome.error = Some(error);
                }
            }
        }
        outcome
    }

    /// Logs the writes that change, repair or migrate one long hold.
    #[cold]
    fn log_writes(
        &self,
        targets: NodeSet,
        key: &str,
        goal: &DesiredHoldState<'_>,
        results: &[(NodeIndex, Result<WriteOutcome, NodeErrorKind>)],
    ) {
        let mut replies = vec!["not asked".to_owned(); self.links.len()];
        for node in targets.iter() {
            replies[node] = "needs no write".to_owned();
        }

        let mut written = 0;
        for (node, reply) in results {
            replies[*node] = match reply {
                Ok(WriteOutcome::Applied) => {
                    written += 1;
                    "yes".to_owned()
                }
                Ok(WriteOutcome::Skipped) => "the hold has ended on this node".to_owned(),
                Err(error) => error.to_string(),
                Ok(WriteOutcome::Blocked(_)) => "refused: the key stores another value".to_owned(),
            };
        }

        let name = key.strip_prefix(self.key_prefix).unwrap_or(key);
        let value = goal.hold.as_ref().map(|hold| &hold.value);
        let operation = if value.is_some() { "write a hold" } else { "delete an ended hold" };
        let outcome = format!("{written} of {} writes succeeded", results.len());
        let votes = Votes { links: self.links, quorum: self.quorum, replies };
        operation_log::log_votes(operation, name, value, &outcome, &votes);
    }

    /// Copies the metadata of `holds` from `source` to the `targets` nodes that lack it, and renews
    /// its TTL. Metadata is best effort, so failures are ignored.
    async fn copy_metadata(&self, source: &HoldStore<'_>, targets: NodeSet, holds: Vec<&Hold>) {
        let keys: Vec<Key> = holds
            .iter()
            .map(|hold| metadata_key(lease_id(hold.value.as_str().as_bytes())))
            .collect();
        if keys.is_empty() {
            return;
        }

        let mut known: BTreeMap<NodeIndex, ExpiringEntries> = BTreeMap::new();
        for (node, result) in source.send_to_all(notes::read(&keys)).await {
            if let Ok((notes, _)) = result {
                known.insert(node, notes);
            }
        }

        // The node indexes of another group refer to other servers.
        let is_same_group = std::ptr::eq(self.links, source.links);
        let mut writes = Vec::new();
        for (at, (key, hold)) in keys.iter().zip(holds).enumerate() {
            let copies = known.values().filter_map(|notes| notes.get(at)).filter(|(_, ms)| *ms > 0);
            let Some((line, _)) = copies.max_by_key(|(_, ms)| *ms) else { continue };

            for node in targets.iter() {
                let own_ms = match known.get(&node).and_then(|notes| notes.get(at)) {
                    Some((_, ms)) if is_same_group => *ms,
                    _ => 0,
                };
                if let Some(ms) = hold.metadata_renewal(own_ms) {
                    writes.push(self.send(node, notes::write(key.clone(), line.clone(), ms)));
                }
            }
        }
        join_all(writes).await;
    }
}
