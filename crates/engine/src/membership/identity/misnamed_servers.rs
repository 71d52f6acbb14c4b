//! Renames a server that got another node's name through a stale DNS answer.
//!
//! See `docs/design/protocol/identity.md`, "Misnamed servers".

use std::sync::Arc;
use std::time::Duration;

use super::Identity;
use super::servers_in_use::IN_USE_TTL;
use crate::nodes::node_identity::{IdentityReading, IdentityUpdate, NodeIdentity};
use crate::quorum::NodeIndex;

/// The time for which a server can vote under a name that is due to a stale DNS answer.
const MAX_STALE_DNS_TIME: Duration = Duration::from_secs(600);

impl Identity {
    /// Returns whether the node's server has voted for so long that its name must be right.
    pub(crate) fn has_established_name(&self, node: NodeIndex) -> bool {
        let server = &self.servers[node];
        server.voting_since.is_some_and(|since| server.read_at >= since + MAX_STALE_DNS_TIME)
    }

    /// Returns whether the server got its name through the hostname that this proxy configures for
    /// that name, and the hostname now leads to another server.
    ///
    /// A proxy whose list is permuted configures another hostname. Without that condition, it and
    /// the correct proxies would rename the servers in turn.
    pub(super) fn is_misnamed(&self, reading: &IdentityReading, names: &[Arc<str>]) -> bool {
        if mutant!("misnamed-server-stays-refused") {
            return false;
        }

        let named_node =
            reading.stored_name().and_then(|stored| names.iter().position(|name| name == stored));
        let Some(current) = named_node.and_then(|node| self.reading(node)) else { return false };

        let mut has_same_hostname = reading.identity.named_at == Some(current.address);
        if mutant!("any-proxy-renames") {
            has_same_hostname = true;
        }

        // A recovery stores the hostname one round trip after the record, unless it is cut off.
        let is_interrupted = reading.text.is_empty()
            && reading.record.as_ref().is_some_and(|record| record.recovery.is_some());
        let leads_elsewhere =
            current.endpoint != reading.endpoint && current.run_id != reading.run_id;

        (has_same_hostname || is_interrupted) && leads_elsewhere
    }

    /// Returns the write that gives the node's refused server this node's name, if it is due.
    pub(crate) fn due_rename(&self, node: NodeIndex, name: &Arc<str>) -> Option<IdentityUpdate> {
        let server = &self.servers[node];
        let reading = server.reading.as_ref()?;
        // This proxy's own DNS answers may be the stale ones, and other proxies may be
        // reconnecting.
        if server.read_at < server.misnamed_since? + IN_USE_TTL {
            return None;
        }
        if self.is_used_under_stored_name(reading) {
            return None;
        }

        let new = NodeIdentity {
            named_at: Some(reading.address),
            node: name.clone(),
            ..reading.identity.clone()
        };
        let expected = reading.text.clone();
        Some(IdentityUpdate { expected, new: Some(new), is_rename: true, ..Default::default() })
    }

    /// Returns whether any server has an in-use entry for the server of `reading`.
    fn is_used_under_stored_name(&self, reading: &IdentityReading) -> bool {
        let incarnation = reading.record.as_ref().map(|record| record.id);
        let readings = (0..self.servers.len()).filter_map(|node| self.reading(node));
        readings.flat_map(|other| &other.in_use).any(|entry| {
            // After a restart, the entry still has the previous incarnation.
            let is_same_server =
                Some(entry.incarnation()) == incarnation || entry.endpoint == reading.endpoint;
            Some(&entry.node) == reading.stored_name() && is_same_server
        })
    }
}
