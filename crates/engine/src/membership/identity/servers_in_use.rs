//! Tracks which servers the proxies with a quorum are using.
//!
//! Each such proxy keeps an expiring *in-use entry* for each of its voting servers, and for its
//! counter server, on every node.
//!
//! See `docs/design/protocol/identity.md`, "Servers in use".

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::fencing::TokenBlockEnd;
use crate::membership::MembershipView;
use crate::nodes::node_identity::InUseEntry;
use crate::quorum::NodeIndex;

/// The shortest lifetime of a node's in-use entry.
pub(super) const IN_USE_TTL: Duration = Duration::from_secs(10);

/// The shortest lifetime of the counter server's in-use entry. It ends within the time that a
/// reload waits for its new connections.
const COUNTER_IN_USE_TTL: Duration = Duration::from_secs(3);

/// The in-use entries that one node stores.
#[derive(Clone, Debug, Default)]
pub(in crate::membership) struct InUseEntries {
    /// Each entry and its expiry, by node name. An entry stays if the node loses its data.
    entries: BTreeMap<Arc<str>, (InUseEntry, Duration)>,
}

impl InUseEntries {
    pub(in crate::membership) fn on_read(&mut self, entries: &[InUseEntry], sent: Duration) {
        self.entries.retain(|_, (_, expiry)| *expiry > sent);
        for entry in entries {
            self.entries.insert(entry.node.clone(), (entry.clone(), sent + entry.ttl));
        }
    }
}

impl MembershipView {
    /// Returns the entry for `name` on `node`, with its expiry.
    ///
    /// On a reachable node, only a later read ends an entry. A proxy that was paused would
    /// otherwise take every server for unused.
    pub(super) fn in_use_on(&self, node: NodeIndex, name: &str) -> Option<&(InUseEntry, Duration)> {
        let known = &self.nodes[node];
        let entry = known.in_use.entries.get(name);
        entry.filter(|(_, expiry)| known.is_reachable() || *expiry > self.last_reply())
    }

    /// Returns whether any node has an entry for `name`.
    pub(in crate::membership) fn is_in_use(&self, name: &str) -> bool {
        (0..self.nodes.len()).any(|node| self.in_use_on(node, name).is_some())
    }

    /// Returns the in-use entries that this proxy refreshes. A proxy without a quorum has none, so
    /// that it cannot block a recovery.
    pub fn own_in_use_entries(&self, probe_interval: Duration) -> Vec<InUseEntry> {
        let quorum = self.quorum();
        if !self.has_voting_quorum(quorum) {
            return Vec::new();
        }

        let voters = self.voters_in(quorum).filter_map(|node| {
            Some(InUseEntry {
                node: self.cluster.nodes[node].clone(),
                instance: self.record(node)?.id.to_string().into(),
                endpoint: self.identity.accepted_endpoint(node)?.clone(),
                ttl: IN_USE_TTL.max(4 * probe_interval),
            })
        });
        let counter = self.counter_in_use.iter().map(|(address, run_id)| InUseEntry {
            node: "".into(),
            instance: run_id.clone(),
            endpoint: address.clone(),
            ttl: COUNTER_IN_USE_TTL.max(3 * probe_interval),
        });
        voters.chain(counter).collect()
    }

    /// Sets the configured address and the `run_id` of the counter server that this proxy relies
    /// on, or `None` if another server may take its place.
    pub fn set_counter_in_use(&mut self, server: Option<(Arc<str>, Arc<str>)>) {
        self.counter_in_use = server;
    }

    /// Returns the address of a counter server that has the latest token block and is in use,
    /// unless that server has the given address or `run_id`.
    pub(crate) fn other_counter_in_use(&self, address: &str, run_id: &str) -> Option<Arc<str>> {
        let owner = TokenBlockEnd::parse(&self.latest_block.text)?.owner;
        let mut entries = self.members().filter_map(|node| Some(&self.in_use_on(node, "")?.0));
        let entry = entries.find(|entry| *entry.instance == *owner && *owner != *run_id)?;
        if *entry.endpoint == *address { None } else { Some(entry.endpoint.clone()) }
    }

    /// Returns the reason why the counter server at `address` must not be used, with the remedy.
    /// Returns `None` if no other counter server is in use.
    pub fn counter_conflict(&self, address: &str, run_id: &str) -> Option<String> {
        let other = self.other_counter_in_use(address, run_id)?;
        Some(format!(
            "other proxies use the counter server at {}, not {address}; give every proxy the same \
             fencing.url (--fencing-url), or stop the old counter server",
            redlock_types::text::visible(&other)
        ))
    }
}
