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
    /// Checks that this group may switch from the node addresses `current` to `next`, without
    /// connecting to them.
    #[doc(hidden)]
    pub fn check_addresses(
        &self,
        current: Vec<NamedAddress>,
        next: &[NamedAddress],
    ) -> Result<(), AddressChangeError> {
        let running = |(node, server): (NamedAddress, ServerStatusSnapshot)| RunningNode {
            node,
            responds: matches!(server.status.reach, Reachability::Up | Reachability::Unfit(_)),
            votes: server.condition().0 == ServerHealth::Up,
        };
        let running: Vec<RunningNode> =
            current.into_iter().zip(self.nodes()).map(running).collect();
        address_change::check(self.quorum(), &running, next)
    }

    fn named_nodes(&self) -> impl Iterator<Item = (Arc<str>, ServerStatusSnapshot)> {
        self.node_names().into_iter().zip(self.nodes())
    }

    fn ready(&self) -> Result<(), Vec<String>> {
        self.coordinators().try_for_each(|coordinator| coordinator.ready())
    }

    /// Checks that switching from `old` to this group would lose no working node, and no quorum.
    fn check_works_like(&self, old: &Self) -> Result<(), AddressChangeError> {
        let run_id = |server: &ServerStatusSnapshot| Some(server.status.probe.clone()?.run_id);
        for (name, before) in old.named_nodes() {
            let Some((_, server)) = self.named_nodes().find(|(other, _)| *other == name) else {
                continue;
            };
            let why = match (server.condition(), server.address == before.address) {
                _ if before.condition().0 != ServerHealth::Up => continue,
                // A server at a new address needs a resync before it votes.
                ((ServerHealth::Up | ServerHealth::Quarantined, _), false) => continue,
                ((ServerHealth::Up, _), true) if run_id(&server) == run_id(&before) => continue,
                // A cluster or Sentinel URL gives its nodes the same addresses on any servers.
                ((ServerHealth::Up, _), true) => {
                    "it leads to another server, while the current one still runs".to_owned()
                }
                ((_, why), _) => why,
            };
            return Err(AddressChangeError::NodeFails(name, why));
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
            old.membership.iter().for_each(|membership| membership.set_read_only(true));
            new.membership.iter().for_each(|membership| membership.set_read_only(false));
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
