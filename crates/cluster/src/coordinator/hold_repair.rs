//! Copies long holds to the nodes that lack them, and deletes copies of holds that have ended.
//!
//! `redlockd_engine::long_hold` makes every decision. This module reads the nodes and sends the
//! writes, for a repair within one group, a migration to another group, or the end of a quarantine.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use redlockd_engine::lease_identity::lease_id;
use redlockd_engine::long_hold::{Hold, HoldCopy, HoldIndex, KeyReading, is_copy_settled};
use redlockd_engine::node_incarnation::NodeSet;
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::reply::{NodeErrorKind, Reply, StoredLock};

use super::fanout::{ReplyWithMetadata, ask};
use super::lease_metadata::metadata_key;
use crate::node::link::NodeLink;
use crate::node::lua_scripts::{HoldAction, pack};
use crate::node::time_and_random::Env;
use crate::node::{Key, Op};

/// The number of holds per call. A call delays other operations by less than 1 ms.
pub(crate) const HOLD_BATCH_SIZE: usize = 50;

/// One page of a node's hold index: each member with its remaining time in milliseconds.
pub(crate) type IndexPage = Vec<(Arc<str>, u64)>;

/// Splits the reply to [`Op::read_hold_index`] into its members and the next cursor, which is `None`
/// after the last page.
pub(crate) fn index_page(reply: Reply) -> Result<(IndexPage, Option<Arc<str>>), NodeErrorKind> {
    let Reply::Notes(mut page) = reply else { return Err(error_of(reply)) };
    let next = page.pop().map(|(cursor, _)| cursor).filter(|cursor| &**cursor != "0");
    Ok((page, next))
}

fn error_of(reply: Reply) -> NodeErrorKind {
    if let Reply::Unknown(error) = reply { error.kind } else { NodeErrorKind::NotAwaited }
}

/// Returns whether an error means that the Redis user may not run a command or access a key.
pub(crate) fn is_denied(error: &NodeErrorKind) -> bool {
    let is_acl_error = |text: &str| ["NOPERM", "ACL", "The user executing"].iter().any(|word| text.contains(word));
    matches!(error, NodeErrorKind::ServerError(text) if is_acl_error(text))
}

/// Some nodes of one group, with the union of their hold indexes.
pub(crate) struct HoldStore<'a> {
    links: &'a [Arc<NodeLink>],
    env: &'a dyn Env,
    key_prefix: &'a str,
    quorum: Quorum,
    nodes: NodeSet,
    index: HoldIndex,
}

impl<'a> HoldStore<'a> {
    /// Reads the hold indexes of `nodes`. Fails if any of them does not reply.
    pub(crate) async fn open(
        links: &'a [Arc<NodeLink>],
        env: &'a dyn Env,
        key_prefix: &'a str,
        (quorum, nodes): (Quorum, NodeSet),
    ) -> Result<Self, NodeErrorKind> {
        let mut index = HoldIndex::default();
        for node in nodes.iter() {
            let mut cursor = Some(Arc::from("0"));
            while let Some(from) = cursor {
                let page;
                (page, cursor) = index_page(ask(&links[node], Op::read_hold_index(from), env).await.0)?;
                page.iter().for_each(|(member, _)| index.add(node, member));
            }
        }
        Ok(Self { links, env, key_prefix, quorum, nodes, index })
    }

    /// Returns the lock names that have an index entry, in order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.index.keys().filter_map(|key| key.strip_prefix(self.key_prefix))
    }

    /// Returns the Redis keys of lock names in this group.
    pub(crate) fn keys(&self, names: &[&str]) -> Vec<Key> {
        names.iter().map(|name| format!("{}{name}", self.key_prefix).into()).collect()
    }

    async fn ask(&self, node: NodeIndex, op: Op) -> ReplyWithMetadata {
        ask(&self.links[node], op, self.env).await
    }

    async fn ask_all(&self, op: Op) -> Vec<(NodeIndex, ReplyWithMetadata)> {
        self.nodes.iter().zip(join_all(self.nodes.iter().map(|node| self.ask(node, op.clone()))).await).collect()
    }

    /// Reads `keys` on every node of this store.
    pub(crate) async fn read<'k>(&'k self, keys: &'k [Key]) -> Result<Vec<KeyReading<'k>>, NodeErrorKind> {
        let mut readings: Vec<_> = keys.iter().map(|key| KeyReading::new(key, &self.index, self.quorum)).collect();
        for (node, (reply, metadata)) in self.ask_all(Op::read_keys(keys)).await {
            let Reply::Scanned { locks, .. } = reply else { return Err(error_of(reply)) };
            let mut locks: BTreeMap<Key, StoredLock> = locks.into_iter().collect();
            for (key, reading) in keys.iter().zip(&mut readings) {
                reading.record(node, locks.remove(key), metadata.and_then(|metadata| metadata.vote));
            }
        }
        Ok(readings)
    }

    /// Repairs the holds of this group. Returns the number of writes.
    ///
    /// `may_delete` is called after the nodes were read, and returns whether this group decides
    /// about a lock name. Fails unless a quorum then stores every hold that may be in force.
    pub(crate) async fn repair(&self, may_delete: impl Fn(&str) -> bool) -> Result<usize, NodeErrorKind> {
        let (mut writes, mut outcome) = (0, Ok(()));
        for names in self.names().collect::<Vec<_>>().chunks(HOLD_BATCH_SIZE) {
            let keys = self.keys(names);
            let readings = self.read(&keys).await?;
            let mut unused = Vec::new();
            for ((name, key), reading) in names.iter().zip(&keys).zip(&readings) {
                if may_delete(name) {
                    writes += self.delete_stale(key, reading, reading).await;
                    unused.extend(reading.unused_entries().into_iter().map(|entry| (entry, 0)));
                }
            }
            if !unused.is_empty() {
                self.ask_all(Op::update_hold_index(&unused)).await;
            }
            // One blocked hold must not keep the later ones from being repaired.
            match self.copy_from(self, &keys, &readings, &readings).await {
                Ok(copies) => writes += copies,
                Err(error) => outcome = Err(error),
            }
        }
        outcome.map(|()| writes)
    }

    /// Deletes the copies under `key` that `source` proves stale. Returns their number.
    pub(crate) async fn delete_stale(&self, key: &Key, reading: &KeyReading<'_>, source: &KeyReading<'_>) -> usize {
        let stale = reading.stale_values(source).into_iter();
        join_all(stale.map(|(node, value)| self.ask(node, Op::hold(key.clone(), HoldAction::Drop, value, 0)))).await.len()
    }

    /// Writes the holds in `sources` to the nodes of this store, which have `readings` under `keys`.
    /// Returns the number of writes. Fails unless a quorum then stores each hold.
    pub(crate) async fn copy_from(
        &self,
        source: &HoldStore<'_>,
        keys: &[Key],
        readings: &[KeyReading<'_>],
        sources: &[KeyReading<'_>],
    ) -> Result<usize, NodeErrorKind> {
        let action = if std::ptr::eq(self.links, source.links) { HoldAction::Copy } else { HoldAction::Migrate };
        let holds: Vec<(usize, Hold)> = sources
            .iter()
            .enumerate()
            .flat_map(|(at, source)| source.holds().into_iter().map(move |hold| (at, hold)))
            .collect();
        let copies = holds.iter().map(|(at, hold)| self.copy_hold(&keys[*at], &readings[*at], hold, &action));
        let writes = join_all(copies).await.into_iter().sum();
        self.copy_metadata(source, self.nodes, holds.iter().map(|(_, hold)| hold).collect()).await;
        writes
    }

    async fn copy_hold(
        &self,
        key: &Key,
        reading: &KeyReading<'_>,
        hold: &Hold,
        action: &HoldAction,
    ) -> Result<usize, NodeErrorKind> {
        let write = |node| {
            let action = match reading.copy_for(node, hold) {
                HoldCopy::NotNeeded => return None,
                HoldCopy::Write => action.clone(),
                HoldCopy::ReplaceGuard(guard) => HoldAction::ReplaceGuard(guard),
            };
            Some(self.ask(node, Op::hold(key.clone(), action, hold.value.as_str().into(), hold.left_ms)))
        };
        let replies = join_all(self.nodes.iter().filter_map(write)).await;
        let unsettled = replies.iter().filter(|(reply, _)| !is_copy_settled(reply)).count();
        if !self.quorum.reached(self.nodes.count() - unsettled) {
            return Err(NodeErrorKind::ServerError("too few nodes accepted a copy of a long hold".into()));
        }
        Ok(replies.iter().filter(|(reply, _)| *reply == Reply::Yes).count())
    }

    /// Copies the metadata of `holds` from `source` to those of `targets` that lack it. Metadata is
    /// best effort, so failures are ignored.
    pub(crate) async fn copy_metadata(&self, source: &HoldStore<'_>, targets: NodeSet, holds: Vec<&Hold>) {
        let keys: Vec<Key> = holds.iter().map(|hold| metadata_key(lease_id(hold.value.as_str().as_bytes()))).collect();
        let Some(first) = keys.first() else { return };
        let read = Op::ReadNotes { key: first.clone(), keys: pack(&keys) };
        let notes = |(node, (reply, _))| if let Reply::Notes(notes) = reply { Some((node, notes)) } else { None };
        let known: BTreeMap<NodeIndex, IndexPage> = source.ask_all(read).await.into_iter().filter_map(notes).collect();
        let mut writes = Vec::new();
        for (at, (key, hold)) in keys.iter().zip(holds).enumerate() {
            let Some((line, ms)) = known.values().filter_map(|notes| notes.get(at)).max_by_key(|(_, ms)| *ms) else { continue };
            let has_it = |node: &NodeIndex| {
                std::ptr::eq(self.links, source.links)
                    && known.get(node).and_then(|notes| notes.get(at)).is_some_and(|(_, ms)| *ms >= hold.left_ms)
            };
            let write = Op::Describe { key: key.clone(), line: line.clone(), ms: hold.left_ms.max(*ms), before: None };
            writes.extend(targets.iter().filter(|node| *ms > 0 && !has_it(node)).map(|node| self.ask(node, write.clone())));
        }
        join_all(writes).await;
    }
}
