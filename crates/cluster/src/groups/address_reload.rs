//! Switches a node group to new Redis addresses while the proxy keeps serving.
//!
//! The proxy opens a second set of connections, and switches once they work as well as the current
//! ones. Requests in flight finish on the old connections, and waiters move to the new ones.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redlockd_engine::address_change::{self, AddressChangeError, NamedAddress, RunningNode};

use super::{NodeGroup, NodeGroupRouter};
use crate::coordinator::{ServerHealth, ServerStatusSnapshot};
use crate::node::operation_queue::Reachability;

/// How long the new connections may take to become usable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the old connections stay open for the requests that have started on them.
const CLOSE_DELAY: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The interval between maintenance runs of a replaced coordinator.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);

/// A node group and the versions that have replaced it, as a linked list.
///
/// Old versions are never freed, so that a request can borrow one without locking. Their
/// connections are closed.
pub(super) struct GroupVersions {
    group: NodeGroup,
    next: OnceLock<Box<Self>>,
}

impl GroupVersions {
    pub(super) fn new(group: NodeGroup) -> Self {
        Self { group, next: OnceLock::new() }
    }

    fn last(&self) -> &Self {
        self.next.get().map_or(self, |next| next.last())
    }

    pub(super) fn current(&self) -> &NodeGroup {
        &self.last().group
    }

    /// Returns every version, oldest first.
    pub(super) fn all(&self) -> impl Iterator<Item = &NodeGroup> {
        std::iter::successors(Some(self), |version| version.next.get().map(Box::as_ref))
            .map(|version| &version.group)
    }

    fn push(&self, group: NodeGroup) {
        let was_last = self.last().next.set(Box::new(Self::new(group))).is_ok();
        assert!(was_last, "only one task may replace node groups");
    }
}

impl NodeGroup {
    fn named_nodes(&self) -> impl Iterator<Item = (NamedAddress, ServerStatusSnapshot)> {
        self.node_names()
            .into_iter()
            .zip(self.nodes())
            .map(|(name, server)| (NamedAddress { name, address: server.address.clone() }, server))
    }

    fn running_nodes(&self) -> Vec<RunningNode> {
        let running = |(node, server): (NamedAddress, ServerStatusSnapshot)| RunningNode {
            node,
            responds: matches!(server.status.reach, Reachability::Up | Reachability::Unfit(_)),
            votes: server.condition().0 == ServerHealth::Up,
        };
        self.named_nodes().map(running).collect()
    }

    /// Checks that this group may switch to the node addresses `next`, without connecting to them.
    #[doc(hidden)]
    pub fn check_addresses(&self, next: &[NamedAddress]) -> Result<(), AddressChangeError> {
        address_change::check(self.quorum(), &self.running_nodes(), next)
    }

    fn ready(&self) -> Result<(), Vec<String>> {
        self.coordinators().try_for_each(|coordinator| coordinator.ready())
    }

    /// Checks that switching from `old` to this group would lose no working node, and no quorum.
    fn check_works_like(&self, old: &Self) -> Result<(), AddressChangeError> {
        let voters: Vec<RunningNode> =
            old.running_nodes().into_iter().filter(|old| old.votes).collect();
        for (node, server) in self.named_nodes() {
            let Some(voter) = voters.iter().find(|old| old.node.name == node.name) else {
                continue;
            };
            let (health, why) = server.condition();
            // A server at a new address needs a resync before it votes.
            let is_resyncing = health == ServerHealth::Quarantined && voter.node != node;
            if health != ServerHealth::Up && !is_resyncing {
                return Err(AddressChangeError::NodeFails(node.name, why));
            }
        }
        match old.ready() {
            Ok(()) => self.ready().map_err(AddressChangeError::NotReady),
            Err(_) => Ok(()),
        }
    }
}

impl NodeGroupRouter {
    /// Replaces the group of the same name with `next`, once its connections work. On failure, the
    /// connections of `next` close and nothing changes.
    ///
    /// `next` must have as many worker threads as that group. Calls must not overlap.
    #[doc(hidden)]
    pub async fn replace_group(&self, next: NodeGroup) -> Result<(), AddressChangeError> {
        let versions = self.all.iter().find(|versions| versions.group.name == next.name);
        let versions = versions.expect("the group must exist");
        let (old, env) = (versions.current(), self.env().clone());
        next.attach_routing(&self.routing);
        next.coordinators().for_each(|coordinator| coordinator.set_name(self.name().to_owned()));
        let deadline = env.now() + CONNECT_TIMEOUT;
        loop {
            env.sleep_until(env.now() + POLL_INTERVAL).await;
            match next.check_works_like(old) {
                Ok(()) => break,
                Err(error) if env.now() >= deadline => {
                    next.coordinators().for_each(|coordinator| coordinator.stop());
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        versions.push(next);
        for (old, new) in old.shards.iter().zip(&versions.current().shards) {
            old.membership.iter().for_each(|membership| membership.stop_writing());
            old.coordinator.replace_with(&new.coordinator);
        }
        let replaced: Vec<_> = old.coordinators().map(Arc::clone).collect();
        tokio::spawn(async move {
            let closes = env.now() + CLOSE_DELAY;
            while env.now() < closes {
                env.sleep_until(env.now() + MAINTENANCE_INTERVAL).await;
                // This withdraws the coordinators' wait reports from the nodes.
                replaced.iter().for_each(|coordinator| coordinator.run_maintenance());
            }
            replaced.iter().for_each(|coordinator| coordinator.stop());
        });
        Ok(())
    }
}
