//! Switches a node group to new Redis addresses while the proxy keeps serving.
//!
//! The proxy opens a second set of connections, and switches once they work as well as the current
//! ones. Requests in flight finish on the old connections, and waiters move to the new ones.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redlockd_engine::membership::VoteStatus;
use redlockd_engine::mutant;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::task::spawn_boxed;

use super::background::MAINTENANCE_INTERVAL;
use super::{NodeGroup, NodeGroupRouter};
use crate::coordinator::{Coordinator, ServerHealth, ServerStatusSnapshot};

/// How long the new connections may take to become usable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the old connections stay open for the requests that have started on them.
const CLOSE_DELAY: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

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

/// The reason why a proxy keeps its current node addresses.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AddressChangeError {
    /// The named node cannot be used at its new address. Also contains the cause.
    #[error("node {0} does not work with its new URL: {1}")]
    NodeFails(Arc<str>, String),
    /// No new address is known to lead to the cluster in use.
    #[error(
        "the new URLs reach none of the nodes that are in use, so they could start a second lock \
         service; another database number counts as another server. Replace one node at a time, \
         and keep its name in nodes.names. To replace the only node, stop its old server and any \
         Sentinels, and then send SIGHUP to the proxy"
    )]
    NoKnownServer,
    /// The proxy could not grant locks with the new addresses. Contains the reasons.
    #[error("the proxy could not grant locks with the new node addresses: {}", .0.join("; "))]
    NotReady(Vec<String>),
}

impl NodeGroup {
    fn named_nodes(&self) -> impl Iterator<Item = (Arc<str>, ServerStatusSnapshot)> {
        self.node_names().into_iter().zip(self.nodes())
    }

    fn ready(&self) -> Result<(), Vec<String>> {
        self.coordinators().try_for_each(|coordinator| coordinator.ready())
    }

    /// Checks that this group is the same cluster as `old`, and that a switch would lose no working
    /// node and no quorum. `is_retry` is whether the same configuration was rejected before.
    async fn check_works_like(&self, old: &Self, is_retry: bool) -> Result<(), AddressChangeError> {
        for (node, (name, server)) in self.named_nodes().enumerate() {
            self.check_node_works_like(old, node, name, server)?;
        }

        let mut is_same_cluster =
            self.continues(old, is_retry) || self.replaces_all_servers(old, is_retry).await;
        if mutant!("reload-needs-no-known-server") {
            is_same_cluster = true;
        }
        if !is_same_cluster {
            return Err(AddressChangeError::NoKnownServer);
        }

        match old.ready() {
            Ok(()) => self.ready().map_err(AddressChangeError::NotReady),
            Err(_) => Ok(()),
        }
    }

    /// Returns whether the node names are the same, and each server of `old` is stopped or
    /// replicates its successor.
    async fn replaces_all_servers(&self, old: &Self, is_retry: bool) -> bool {
        if self.node_names() != old.node_names() {
            return false;
        }

        for (node, link) in old.first().node_links().iter().enumerate() {
            // A retry could coincide with a restart of the old servers.
            if !is_retry && link.is_stopped().await {
                continue;
            }

            let Some(replid) = link.followed_replid().await else { return false };
            if !self.read_membership(|view| view.is_primary_of(node, &replid)) {
                return false;
            }
        }
        true
    }

    /// Returns whether this group reaches a server of the cluster that `old` uses.
    fn continues(&self, old: &Self, is_retry: bool) -> bool {
        let primaries = self.primaries();
        let known = old.primaries();
        // A fixed address has no primary, and its endpoint identifies the server.
        let was_discovered = known.iter().any(Option::is_some);
        self.membership().continues(old.membership(), is_retry, |node| {
            was_discovered && primaries[node].is_some() && !known.contains(&primaries[node])
        })
    }

    /// Checks that the node at index `node` works at least as well as its namesake in `old`.
    fn check_node_works_like(
        &self,
        old: &Self,
        node: usize,
        name: Arc<str>,
        server: ServerStatusSnapshot,
    ) -> Result<(), AddressChangeError> {
        let before = old.named_nodes().find(|(other, _)| *other == name).map(|(_, it)| it);
        let was_up = before.as_ref().is_some_and(|it| it.condition().0 == ServerHealth::Up);
        let has_moved = before.map(|it| it.address != server.address);

        let (health, why) = server.condition();
        let is_acceptable = match (health, has_moved) {
            (ServerHealth::Up, _) => true,
            // A new server needs a recovery before it votes.
            (ServerHealth::Quarantined, _) => {
                server.status.vote_status != Some(VoteStatus::Unverified)
            }
            (_, None) => !self.first().has_wrong_server(node),
            (_, Some(true)) => server.status.vote_status.is_some_and(|it| it.is_standby()),
            (_, Some(false)) => !was_up && !server.is_login_refused(),
        };
        if !is_acceptable {
            return Err(AddressChangeError::NodeFails(name, why));
        }

        // A superseded server counts as quarantined, also while its successor is in use.
        if has_moved == Some(true)
            && let Some(why) = self.read_membership(|view| view.blocked_message(node))
        {
            return Err(AddressChangeError::NodeFails(name, why));
        }
        Ok(())
    }

    fn counter_address(&self) -> Option<Arc<str>> {
        self.first().fence().map(|server| server.address)
    }

    /// Passes the waiters, and the right to write membership records, to `successor`.
    fn hand_over_to(&self, successor: &Self) {
        for (old, new) in self.workers.iter().zip(&successor.workers) {
            old.membership.set_read_only(true);
            new.membership.set_read_only(false);
            old.coordinator.replace_with(&new.coordinator);
        }
    }
}

impl NodeGroupRouter {
    /// Records why the configuration file was rejected, or `None` if it is in effect.
    pub fn set_rejected_config(&self, why: Option<&str>) {
        self.metrics().config_rejected(why.is_some());
        *self.rejected_config.lock() = why.map(str::to_owned);
    }

    /// Returns why the configuration file was rejected, or `None` if it is in effect.
    pub fn rejected_config(&self) -> Option<String> {
        self.rejected_config.lock().clone()
    }

    /// Replaces the group of the same name with `next`, once its connections work. On failure, the
    /// connections of `next` close and nothing changes.
    ///
    /// `next` must have as many worker threads as that group. `is_retry` is whether the same
    /// configuration was rejected before. Calls must not overlap.
    pub async fn replace_group(
        &self,
        next: NodeGroup,
        is_retry: bool,
    ) -> Result<(), AddressChangeError> {
        let versions = self.all.iter().find(|versions| versions.group.name == next.name);
        let versions = versions.expect("the group must exist");
        let old = versions.current();
        let env = self.env().clone();

        next.attach_routing(&self.routing);
        if old.counter_address() != next.counter_address() {
            for coordinator in old.coordinators() {
                coordinator.yield_counter();
            }
        }

        let deadline = env.now() + CONNECT_TIMEOUT;
        loop {
            env.sleep_until(env.now() + POLL_INTERVAL).await;

            match next.check_works_like(old, is_retry).await {
                Ok(()) => break,
                Err(error) if env.now() >= deadline => {
                    for coordinator in next.coordinators() {
                        coordinator.stop();
                    }
                    return Err(error);
                }
                Err(_) => {}
            }
        }

        versions.push(next);
        old.hand_over_to(versions.current());
        let replaced: Vec<_> = old.coordinators().map(Arc::clone).collect();
        spawn_boxed(stop_after_delay(replaced, env));
        Ok(())
    }
}

/// Stops replaced coordinators once their requests have had time to finish.
async fn stop_after_delay(replaced: Vec<Arc<Coordinator>>, env: Arc<dyn Env>) {
    let closes = env.now() + CLOSE_DELAY;
    while env.now() < closes {
        env.sleep_until(env.now() + MAINTENANCE_INTERVAL).await;
        // This withdraws the coordinators' wait reports from the nodes.
        for coordinator in &replaced {
            coordinator.run_maintenance();
        }
    }

    for coordinator in &replaced {
        coordinator.stop();
    }
}
