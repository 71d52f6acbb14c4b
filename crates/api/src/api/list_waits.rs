//! The `ListWaits` handler, which reports the wait queues and deadlocks of all proxies.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use redlockd_engine::admission::permissions::{Permission, PermissionSet};
use redlockd_engine::lease::LockName;
use redlockd_engine::waiting::deadlock::{self, DeadlockCycle, DeadlockParticipant};
use redlockd_engine::waiting::wait_report::{ReportedWaiter, WaitReport};
use redlockd_redis::metrics::{RequestOutcome, Rpc};

use super::convert::{display_name, prefix, proto_mode};
use super::error::ApiError;
use super::handle::{Api, RequestContext};
use crate::access::authorization::CallerAuthorizer;
use crate::admission::LimitedResource;
use crate::proto::{self, proto_duration};

/// Number of wait queues returned if the request sets no limit.
const DEFAULT_QUEUES: usize = 100;
/// Maximum number of wait queues in one response.
const MAX_QUEUES: usize = 1_000;

impl Api {
    /// Handles `ListWaits`: returns the wait queues and suspected deadlocks across all proxies.
    pub async fn list_waits(
        &self,
        message: proto::ListWaitsRequest,
        context: RequestContext,
    ) -> Result<proto::ListWaitsResponse, ApiError> {
        let work = async {
            let prefix = prefix(&message.prefix)?;
            context.authorizer.may_see_below(prefix.as_str())?;
            let limit = if message.limit == 0 {
                DEFAULT_QUEUES
            } else {
                MAX_QUEUES.min(message.limit as usize)
            };

            let reports = self.router.waits().await;
            let visibility = context.authorizer.visibility();
            let response = waits_response(&reports, prefix.as_str(), visibility.as_deref(), limit);
            Ok((response, RequestOutcome::Ok))
        };
        self.serve(Rpc::ListWaits, LimitedResource::Requests, &context, pin!(work)).await
    }

    /// Returns the waiters for one lock across all proxies, longest-waiting first.
    pub(super) async fn waiters_for(
        &self,
        name: &LockName,
        authorizer: &CallerAuthorizer,
    ) -> proto::WaitingLine {
        let reports = self.router.waits_in_group_of(name).await;
        merge_queues(&reports, authorizer.visibility().as_deref(), |other| {
            display_name(other) == name.as_str()
        })
        .pop()
        .unwrap_or_default()
    }
}

/// Builds the `ListWaits` response for the locks under `prefix`, with at most `limit` queues.
fn waits_response(
    reports: &[WaitReport],
    prefix: &str,
    visibility: Option<&PermissionSet>,
    limit: usize,
) -> proto::ListWaitsResponse {
    let mut queues = merge_queues(reports, visibility, |name| is_listed(name, prefix, visibility));
    let waiters = queues.iter().fold(0_u32, |sum, queue| sum.saturating_add(queue.waiters));
    queues.truncate(limit);

    let mut deadlocks = Vec::new();
    for cycle in deadlock::find_cycles(reports) {
        let is_shown = cycle.0.iter().all(|member| {
            is_listed(&member.wants, prefix, visibility)
                && is_listed(&member.holds.name, prefix, visibility)
        });
        if is_shown {
            deadlocks.push(deadlock(cycle, visibility));
        }
    }

    proto::ListWaitsResponse { lines: queues, deadlocks, waiters, restricted: visibility.is_some() }
}

fn is_listed(name: &LockName, prefix: &str, visibility: Option<&PermissionSet>) -> bool {
    let name = display_name(name);
    name.starts_with(prefix) && is_visible(name, visibility)
}

/// Returns whether a caller with the permissions `visibility` may view the lock `name`. `None`
/// means that the caller may view all locks.
pub(super) fn is_visible(name: &str, visibility: Option<&PermissionSet>) -> bool {
    visibility.is_none_or(|permissions| permissions.allow(Permission::See, name))
}

/// The wait queue of one lock, merged across all proxies.
///
/// The first element is the total number of waiters. The second lists the waiters at the head of
/// each proxy's queue, each with the proxy's name and the key for which it waits.
type MergedQueue<'a> = (u32, Vec<(&'a str, &'a LockName, &'a ReportedWaiter)>);

/// Merges the wait queues of all proxies by lock name, and sorts them longest first.
fn merge_queues(
    reports: &[WaitReport],
    visibility: Option<&PermissionSet>,
    is_wanted: impl Fn(&LockName) -> bool,
) -> Vec<proto::WaitingLine> {
    let mut found: BTreeMap<&str, MergedQueue<'_>> = BTreeMap::new();
    for report in reports {
        for queue in report.queues.iter().filter(|queue| is_wanted(&queue.name)) {
            let (waiters, first) = found.entry(display_name(&queue.name)).or_default();
            *waiters = waiters.saturating_add(queue.waiters);
            first.extend(queue.first.iter().map(|waiter| (&*report.proxy, &queue.name, waiter)));
        }
    }

    let mut queues = Vec::new();
    for (name, (waiters, mut first)) in found {
        first.sort_by_key(|(_, _, waiter)| std::cmp::Reverse(waiter.waited_ms));
        let first = first
            .into_iter()
            .map(|(proxy, key, waiter)| proto_waiter(proxy, key, waiter, visibility))
            .collect();
        queues.push(proto::WaitingLine { name: name.to_owned(), waiters, first });
    }
    queues.sort_by_key(|queue| std::cmp::Reverse(queue.waiters));
    queues
}

pub(super) fn proto_waiter(
    proxy: &str,
    key: &LockName,
    waiter: &ReportedWaiter,
    visibility: Option<&PermissionSet>,
) -> proto::Waiter {
    let holds = waiter.holds.iter().map(|held| display_name(&held.name));
    proto::Waiter {
        owner: waiter.owner.clone(),
        waited: Some(proto_duration(Duration::from_millis(waiter.waited_ms))),
        waits_still: Some(proto_duration(Duration::from_millis(waiter.wait_left_ms))),
        proxy: proxy.to_owned(),
        mode: proto_mode(waiter.mode),
        holds: holds.filter(|name| is_visible(name, visibility)).map(str::to_owned).collect(),
        below: key.subtree_root().is_some(),
    }
}

fn deadlock(
    DeadlockCycle(members): DeadlockCycle,
    visibility: Option<&PermissionSet>,
) -> proto::Deadlock {
    let members = members.iter().map(|DeadlockParticipant { proxy, waiter, wants, holds }| {
        proto::DeadlockMember {
            waiter: Some(proto_waiter(proxy, wants, waiter, visibility)),
            holds: display_name(&holds.name).to_owned(),
            wants: display_name(wants).to_owned(),
        }
    });
    proto::Deadlock { members: members.collect() }
}
