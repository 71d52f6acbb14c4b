//! The `ListWaits` handler, which reports the wait queues and deadlocks of all proxies.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use redlockd_cluster::metrics::{RequestOutcome, Rpc};
use redlockd_engine::deadlock::{self, DeadlockCycle, DeadlockParticipant};
use redlockd_engine::lease::LockName;
use redlockd_engine::permissions::{Permission, PermissionSet};
use redlockd_engine::wait_report::{ReportedWaiter, WaitReport};

use super::convert::{prefix, proto_mode};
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
            let (reports, visibility) =
                (self.coordinator.waits().await, context.authorizer.visibility());
            let visibility = visibility.as_deref();
            let sees = |name: &LockName| {
                display_name(name).starts_with(prefix.as_str())
                    && is_visible(display_name(name), visibility)
            };
            let queues = merge_queues(&reports, visibility, sees);
            let waiters = queues.iter().fold(0_u32, |sum, queue| sum.saturating_add(queue.waiters));
            let is_seen = |DeadlockCycle(members): &DeadlockCycle| {
                members.iter().all(|member| sees(&member.wants) && sees(&member.holds.name))
            };
            let deadlocks = deadlock::find_cycles(&reports)
                .into_iter()
                .filter(is_seen)
                .map(|cycle| deadlock(cycle, visibility))
                .collect();
            let queues = queues.into_iter().take(limit).collect();
            Ok((
                proto::ListWaitsResponse {
                    lines: queues,
                    deadlocks,
                    waiters,
                    restricted: visibility.is_some(),
                },
                RequestOutcome::Ok,
            ))
        };
        self.serve(Rpc::ListWaits, LimitedResource::Requests, &context, pin!(work)).await
    }

    /// Returns the waiters for one lock across all proxies, longest-waiting first.
    pub(super) async fn waiters_for(
        &self,
        name: &LockName,
        authorizer: &CallerAuthorizer,
    ) -> proto::WaitingLine {
        let reports = self.coordinator.waits_in_group_of(name).await;
        merge_queues(&reports, authorizer.visibility().as_deref(), |other| {
            display_name(other) == name.as_str()
        })
        .pop()
        .unwrap_or_default()
    }
}

/// Returns the lock name to show to clients.
///
/// The internal key of a subtree lock is shown as the path that the client requested.
fn display_name(name: &LockName) -> &str {
    name.subtree_root().unwrap_or(name.as_str())
}

/// Returns whether a caller with the permissions `visibility` may view the lock `name`. `None`
/// means that the caller may view all locks.
fn is_visible(name: &str, visibility: Option<&PermissionSet>) -> bool {
    visibility.is_none_or(|rights| rights.allow(Permission::See, name))
}

/// The wait queue of one lock, merged across all proxies.
///
/// The first element is the total number of waiters. The second lists the waiters at the head of
/// each proxy's queue, each with the proxy's name.
type MergedQueue<'a> = (u32, Vec<(&'a str, &'a ReportedWaiter)>);

/// Merges the wait queues of all proxies by lock name, and sorts them longest first.
fn merge_queues(
    reports: &[WaitReport],
    visibility: Option<&PermissionSet>,
    is_wanted: impl Fn(&LockName) -> bool,
) -> Vec<proto::WaitingLine> {
    let mut found: BTreeMap<&str, MergedQueue<'_>> = BTreeMap::new();
    for report in reports {
        for queue in report.lines.iter().filter(|queue| is_wanted(&queue.name)) {
            let (waiters, first) = found.entry(display_name(&queue.name)).or_default();
            *waiters = waiters.saturating_add(queue.waiters);
            first.extend(queue.first.iter().map(|waiter| (&*report.proxy, waiter)));
        }
    }
    let queue = |(name, (waiters, mut first)): (&str, MergedQueue<'_>)| {
        first.sort_by_key(|(_, waiter)| std::cmp::Reverse(waiter.waited_ms));
        let first =
            first.into_iter().map(|(proxy, waiter)| one(proxy, waiter, visibility)).collect();
        proto::WaitingLine { name: name.to_owned(), waiters, first }
    };
    let mut queues: Vec<_> = found.into_iter().map(queue).collect();
    queues.sort_by_key(|queue| std::cmp::Reverse(queue.waiters));
    queues
}

fn one(proxy: &str, waiter: &ReportedWaiter, visibility: Option<&PermissionSet>) -> proto::Waiter {
    let holds = waiter.holds.iter().map(|holds| display_name(&holds.name));
    let duration = |ms| Some(proto_duration(Duration::from_millis(ms)));
    proto::Waiter {
        owner: waiter.owner.clone(),
        waited: duration(waiter.waited_ms),
        waits_still: duration(waiter.more_ms),
        proxy: proxy.to_owned(),
        mode: proto_mode(waiter.mode),
        holds: holds.filter(|name| is_visible(name, visibility)).map(str::to_owned).collect(),
    }
}

fn deadlock(
    DeadlockCycle(members): DeadlockCycle,
    visibility: Option<&PermissionSet>,
) -> proto::Deadlock {
    let member = |DeadlockParticipant { proxy, waiter, wants, holds }: &DeadlockParticipant| {
        proto::DeadlockMember {
            waiter: Some(one(proxy, waiter, visibility)),
            holds: display_name(&holds.name).to_owned(),
            wants: display_name(wants).to_owned(),
        }
    };
    proto::Deadlock { members: members.iter().map(member).collect() }
}
