//! One group of nodes, and the shards by which a proxy asks it. A name belongs to one shard, which keeps its line and its history, and sends all that is
//! done to it over the same connections. To each other shards are what proxies are, so no promise depends on which one is asked.

use std::sync::Arc;

use crate::coordinator::{Condition, Coordinator, ServerView};
use crate::engine::lease::LockName;
use crate::engine::quorum::Quorum;
use crate::engine::routes::family;
use crate::node::membership::Membership;

/// Nodes that are asked together, with their counter.
pub struct Group {
    /// What it is called.
    pub name: Arc<str>,
    /// One for each thread that serves; at least one.
    pub shards: Vec<Shard>,
}

/// Connections to all servers of a group.
pub struct Shard {
    /// Asks them.
    pub coordinator: Arc<Coordinator>,
    /// `None`: its group is the only one, and need not know of others.
    pub membership: Option<Arc<Membership>>,
}

impl Group {
    /// For what is about no single name.
    pub(super) fn first(&self) -> &Arc<Coordinator> {
        &self.shards[0].coordinator
    }

    /// Who keeps a name.
    pub(super) fn keeper(&self, name: &LockName) -> &Arc<Coordinator> {
        match &self.shards[..] {
            [only] => &only.coordinator,
            all => &all[crc32fast::hash(family(name.as_str()).as_bytes()) as usize % all.len()].coordinator,
        }
    }

    pub(super) fn coordinators(&self) -> impl Iterator<Item = &Arc<Coordinator>> {
        self.shards.iter().map(|shard| &shard.coordinator)
    }

    /// The quorum of its nodes.
    pub fn quorum(&self) -> Quorum {
        self.first().quorum()
    }

    /// Nodes that can vote now, for the shard that has the fewest.
    pub fn voting(&self) -> usize {
        self.coordinators().map(|coordinator| coordinator.voting()).min().unwrap_or_default()
    }

    /// Every node, in the order of the configuration.
    pub fn nodes(&self) -> Vec<ServerView> {
        let views = self.coordinators().map(|coordinator| coordinator.nodes());
        views
            .reduce(|all, more| all.into_iter().zip(more).map(|(one, other)| together(one, other)).collect())
            .unwrap_or_default()
    }

    /// The counter's server, if it has one of its own.
    pub fn fence(&self) -> Option<ServerView> {
        self.coordinators().filter_map(|coordinator| coordinator.fence()).reduce(together)
    }
}

/// A server is up if it is so for both, and has the work of both.
fn together(one: ServerView, other: ServerView) -> ServerView {
    let (mut worse, better) = if one.condition().0 == Condition::Up { (other, one) } else { (one, other) };
    worse.status.queued += better.status.queued;
    worse.status.in_flight += better.status.in_flight;
    worse.status.votes_lost += better.status.votes_lost;
    worse
}
