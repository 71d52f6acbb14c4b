//! Marks the waiters that block a name in `Get`, `List` and `Overview` responses.
//!
//! Such a waiter has either [reserved](Reservations) the name, or requests a subtree above it.

use std::collections::BTreeMap;

use futures::future::join_all;
use redlockd_engine::admission::permissions::PermissionSet;
use redlockd_engine::keyspace::multi_key::ancestor_names;
use redlockd_engine::lease::{HoldMode, LeaseId, LockName};
use redlockd_engine::waiting::reservations::Reservations;
use redlockd_engine::waiting::wait_report::WaitReport;

use super::convert::display_name;
use super::error::ApiError;
use super::handle::Api;
use super::lease_metadata::all_holders;
use super::list_waits::{is_visible, proto_waiter};
use crate::proto;

impl Api {
    /// Marks the holders that are still waiting, and adds any waiter for a subtree above `name`.
    pub(super) async fn add_blocking_waiters(
        &self,
        name: &LockName,
        response: &mut proto::GetResponse,
        visibility: Option<&PermissionSet>,
    ) -> Result<(), ApiError> {
        let reports = self.router.waits_in_group_of(name).await;
        let reservations = Reservations::new(&reports);

        for holder in all_holders(response) {
            let lease = LeaseId::parse(&holder.lease);
            let Some(awaited) = lease.and_then(|it| reservations.awaited_by(it)) else { continue };
            holder.waiting = true;
            holder.fencing_token = None;
            if is_visible(display_name(awaited), visibility) {
                holder.waits_for = display_name(awaited).to_owned();
            }
        }

        let tree = name.tree();
        if response.leases_below > 0 && reservations.may_include(&tree) {
            let mut below = self.router.leases(&tree).await?;
            below.retain(|lease| reservations.awaited_by(*lease).is_none());
            response.leases_below = u32::try_from(below.len()).unwrap_or(u32::MAX);
        }

        let ancestors = ancestor_names(name);
        response.tree_waiter =
            ancestors.iter().find_map(|path| tree_waiter(&reports, path, visibility));
        Ok(())
    }

    /// Marks the entries of a listing whose owners are still waiting.
    pub(super) async fn mark_reservations(&self, locks: &mut [proto::HeldLock]) {
        // A group that serves none of the locks gets no request, since it may be slow or distant.
        let mut groups: BTreeMap<String, (LockName, Vec<&mut proto::HeldLock>)> = BTreeMap::new();
        for lock in locks {
            let Ok(name) = LockName::new(&lock.name) else { continue };
            groups.entry(self.router.group_of(&name)).or_insert((name, Vec::new())).1.push(lock);
        }

        let mut marks = Vec::new();
        for (name, locks) in groups.into_values() {
            marks.push(async move {
                let reports = self.router.waits_in_group_of(&name).await;
                let reservations = Reservations::new(&reports);
                for lock in locks {
                    let lease = LeaseId::parse(&lock.lease);
                    if lease.and_then(|lease| reservations.awaited_by(lease)).is_some() {
                        lock.waiting = true;
                        lock.fencing_token = None;
                    }
                }
            });
        }
        join_all(marks).await;
    }
}

/// Returns the caller that has waited longest for a subtree lock on `path`.
fn tree_waiter(
    reports: &[WaitReport],
    path: &LockName,
    visibility: Option<&PermissionSet>,
) -> Option<proto::TreeWaiter> {
    let tree = path.tree();
    let mut waiters = Vec::new();
    for report in reports {
        for queue in report.queues.iter().filter(|queue| queue.name == tree) {
            let writers = queue.first.iter().filter(|waiter| waiter.mode == HoldMode::Exclusive);
            waiters.extend(writers.map(|waiter| (&report.proxy, waiter)));
        }
    }

    let (proxy, waiter) = waiters.into_iter().max_by_key(|(_, waiter)| waiter.waited_ms)?;
    if !is_visible(path.as_str(), visibility) {
        return Some(proto::TreeWaiter::default());
    }
    let waiter = Some(proto_waiter(proxy, &tree, waiter, visibility));
    Some(proto::TreeWaiter { name: path.as_str().to_owned(), waiter })
}
