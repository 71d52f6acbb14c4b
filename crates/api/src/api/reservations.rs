//! Marks the waiters that block a name in `Get`, `List` and `Overview` responses.
//!
//! Such a waiter has either [reserved](redlockd_engine::waiting::reservations) the name, or
//! requests a subtree above it.

use futures::future::join_all;
use redlockd_cluster::coordinator::inspect::hierarchical_locks::RelatedPathLocks;
use redlockd_engine::admission::permissions::PermissionSet;
use redlockd_engine::keyspace::multi_key::ancestor_names;
use redlockd_engine::lease::{HoldMode, LockName};
use redlockd_engine::waiting::wait_report::WaitReport;

use super::convert::{self, display_name};
use super::error::ApiError;
use super::handle::Api;
use super::lease_metadata::{all_holders, listed_leases, parse_lease_id};
use super::list_waits::{is_visible, proto_waiter};
use crate::proto::{self, get_response::State};

/// The maximum number of leases on a shared key that are read only to find its reservations.
const MAX_CHECKED_LEASES: u32 = 1_000;

impl Api {
    /// Marks the holders that are still waiting, and adds any waiter for a subtree above `name`.
    pub(super) async fn add_blocking_waiters(
        &self,
        name: &LockName,
        response: &mut proto::GetResponse,
        visibility: Option<&PermissionSet>,
    ) -> Result<(), ApiError> {
        self.mark_waiting_holders(name, response, visibility).await;

        if (1..=MAX_CHECKED_LEASES).contains(&response.leases_below) {
            let below = self.router.leases(&name.tree()).await?;
            let below: Vec<_> = below.into_iter().map(|lease| (name.clone(), lease)).collect();
            let awaited = self.router.awaited_keys(&below).await;
            let granted = awaited.iter().filter(|key| key.is_none()).count();
            response.leases_below = u32::try_from(granted).unwrap_or(u32::MAX);
        }

        let ancestors = ancestor_names(name);
        if !ancestors.is_empty() {
            let reports = self.router.waits_in_group_of(name).await;
            response.tree_waiter =
                ancestors.iter().find_map(|path| tree_waiter(&reports, path, visibility));
        }
        Ok(())
    }

    /// Marks the reservations among the holders. A shared lock's state then shows a granted reader,
    /// if there is one.
    async fn mark_waiting_holders(
        &self,
        name: &LockName,
        response: &mut proto::GetResponse,
        visibility: Option<&PermissionSet>,
    ) {
        let holders = all_holders(response);
        let leases: Vec<_> =
            holders.iter().map(|holder| (name.clone(), parse_lease_id(&holder.lease))).collect();
        for (holder, awaited) in holders.into_iter().zip(self.router.awaited_keys(&leases).await) {
            let Some(awaited) = awaited else { continue };
            holder.waiting = true;
            holder.fencing_token = None;
            if is_visible(display_name(&awaited), visibility) {
                holder.waits_for = display_name(&awaited).to_owned();
            }
        }

        if let Some(State::Held(held)) = &mut response.state
            && held.waiting
            && held.holders > 1
            && let Some(reader) = response.holders.iter().find(|reader| !reader.waiting)
        {
            *held = proto::Holder { holders: held.holders, ..reader.clone() };
        }
    }

    /// Marks the entries of a listing whose owners are still waiting. A shared lock's entry shows a
    /// granted reader instead, unless the listing selects leases by their owner or host.
    pub(super) async fn mark_reservations(&self, locks: &mut [proto::HeldLock], is_by_owner: bool) {
        let leases = listed_leases(locks);
        let awaited = self.router.awaited_keys(&leases).await;

        let mut marks = Vec::new();
        for ((lock, (name, _)), awaited) in locks.iter_mut().zip(&leases).zip(awaited) {
            if awaited.is_none() {
                continue;
            }
            lock.fencing_token = None;
            lock.waiting = true;
            if !is_by_owner && (2..=MAX_CHECKED_LEASES).contains(&lock.holders) {
                marks.push(self.show_granted_reader(name, lock));
            }
        }
        join_all(marks).await;
    }

    async fn show_granted_reader(&self, name: &LockName, lock: &mut proto::HeldLock) {
        let Ok(status) = self.router.get(name).await else { return };
        let mut response = convert::holding(status, &RelatedPathLocks::default(), 0, Vec::new());
        self.mark_waiting_holders(name, &mut response, None).await;
        if let Some(reader) = response.holders.into_iter().find(|reader| !reader.waiting) {
            lock.owner = reader.owner;
            lock.lease = reader.lease;
            lock.time_left = reader.time_left;
            lock.revoked = reader.revoked;
            lock.waiting = false;
        }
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
