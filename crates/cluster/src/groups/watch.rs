//! Merges the lock events from several groups of nodes into one watch stream.
//!
//! The stream covers every group that serves the watched name or prefix, and follows locks that
//! move between groups.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::lease::LockSelector;

use super::NodeGroupRouter;
use crate::coordinator::inspect::watch::{GapCause, Watch, WatchEvent};
use crate::coordinator::{Coordinator, NoQuorum};

/// A subscription to lock events across groups. Dropping it ends the watch.
pub struct MultiGroupWatch {
    groups: Arc<NodeGroupRouter>,
    scope: LockSelector,
    /// The routing table's change count, recorded when this watch last chose its groups of nodes.
    changes: u64,
    group_names: Vec<Arc<str>>,
    watches: Vec<GroupWatch>,
}

/// A watch on a single group of nodes, with a flag that shows whether it currently receives every
/// event.
struct GroupWatch {
    group: Arc<str>,
    coordinator: Arc<Coordinator>,
    watch: Watch,
    is_complete: bool,
}

impl NodeGroupRouter {
    /// Starts watching the lock name or name prefix in `scope`, in every group of nodes that serves
    /// a matching lock.
    pub fn watch(self: &Arc<Self>, scope: LockSelector) -> Result<MultiGroupWatch, NoQuorum> {
        let mut watching = MultiGroupWatch {
            groups: self.clone(),
            scope,
            changes: 0,
            group_names: Vec::new(),
            watches: Vec::new(),
        };
        watching.update_groups()?;
        Ok(watching)
    }
}

impl MultiGroupWatch {
    /// Waits for the next event. Fails if the watched names have migrated to a group that is not
    /// configured on this proxy. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchEvent, NoQuorum> {
        loop {
            let Some((at, event)) = self.next_group_event().await else {
                if self.watches.iter().any(|part| part.coordinator.is_replaced()) {
                    self.group_names.clear();
                    self.update_groups()?;
                    return Ok(WatchEvent::Gap(GapCause::Reload));
                }
                if self.update_groups()? {
                    return Ok(WatchEvent::Gap(GapCause::Migration));
                }
                continue;
            };

            let should_emit = match &event {
                WatchEvent::Complete => {
                    self.watches[at].is_complete = true;
                    self.watches.iter().all(|part| part.is_complete)
                }
                WatchEvent::Gap(_) => {
                    self.watches[at].is_complete = false;
                    true
                }
                // During a migration both groups publish the event. Emit only the serving group's.
                WatchEvent::Granted(name, ..)
                | WatchEvent::HandedOver(name, ..)
                | WatchEvent::Released(name, _)
                | WatchEvent::Expired(name, _) => {
                    self.groups.group_serves(&self.watches[at].group, name)
                }
            };
            if should_emit {
                return Ok(event);
            }
        }
    }

    /// Waits for an event from any group and returns it with the watch's index. Returns `None` if
    /// the routing table or the node addresses changed.
    async fn next_group_event(&mut self) -> Option<(usize, WatchEvent)> {
        let mut nexts = FuturesUnordered::new();
        for (at, part) in self.watches.iter_mut().enumerate() {
            nexts.push(async move {
                tokio::select! {
                    biased;
                    Some(event) = part.watch.next() => Some((at, event)),
                    () = part.coordinator.replaced() => None,
                }
            });
        }
        tokio::select! {
            biased;
            () = self.groups.routing.changed_since(self.changes) => None,
            Some(event) = nexts.next() => event,
        }
    }

    /// Restarts the per-group watches if the watched locks are now served by different groups of
    /// nodes. Returns whether it restarted them.
    fn update_groups(&mut self) -> Result<bool, NoQuorum> {
        self.changes = self.groups.routing.changes();
        let routes = self.groups.routes();
        let group_names = match &self.scope {
            LockSelector::Name(name) => {
                let place = routes.place(name.as_str());
                vec![place.map_or_else(|| DEFAULT_GROUP.into(), |place| place.group().clone())]
            }
            LockSelector::Prefix(prefix) => routes.groups_below(prefix.as_str()),
        };
        if group_names == self.group_names {
            return Ok(false);
        }

        let groups = self.groups.resolve_groups(group_names.clone())?;
        let watches = groups.into_iter().map(|group| GroupWatch {
            group: group.name.clone(),
            coordinator: group.first().clone(),
            watch: group.first().watch(self.scope.clone()),
            is_complete: false,
        });
        self.watches = watches.collect();
        self.group_names = group_names;
        Ok(true)
    }
}
