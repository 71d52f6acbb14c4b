//! The `Overview` handler, which summarizes the held locks.

use std::pin::pin;
use std::time::Duration;

use redlock_types::owner::is_on_host;
use redlockd_engine::admission::permissions::Permission;
use redlockd_engine::inspection::lock_listing::OwnerFilter;
use redlockd_engine::inspection::lock_summary::LockFilter;
use redlockd_engine::lease::OwnerLabel;
use redlockd_redis::metrics::{RequestOutcome, Rpc};
use redlockd_redis::task::spawn_boxed;

use super::convert;
use super::error::ApiError;
use super::handle::{Api, RequestContext};
use super::outages;
use super::overview_cache::{MAX_VIEWS, OverviewFilter, OverviewSnapshot};
use crate::access::authorization::CallerAuthorizer;
use crate::admission::LimitedResource;
use crate::admission::activity::RankedCaller;
use crate::proto::{self, proto_duration};

/// Maximum time that an `Overview` request waits for an uncached lock summary before returning
/// partial results.
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of owners listed in an overview.
const MAX_OWNERS: usize = 20;

impl Api {
    /// Returns this proxy's host name and port.
    pub fn proxy_name(&self) -> &str {
        self.router.name()
    }

    /// Returns the sorted addresses of the default group's lock nodes, which identify the cluster.
    fn cluster_addresses(&self) -> Vec<String> {
        let nodes = self.router.iter().take(1).flat_map(|group| group.nodes());
        let mut addresses: Vec<String> = nodes.map(|node| node.address.to_string()).collect();
        addresses.sort();
        addresses
    }

    /// Returns the names in the default group's node list. Added nodes come last, so the first name
    /// identifies the cluster while it grows.
    pub fn node_list(&self) -> Vec<String> {
        let Some(group) = self.router.iter().next() else { return Vec::new() };
        let names = match group.stored_settings() {
            Some(settings) => settings.nodes,
            None => group.node_names(),
        };
        names.iter().map(ToString::to_string).collect()
    }

    /// Handles `Overview`: returns the cluster's readiness and a summary of the held locks.
    pub async fn overview(
        &self,
        message: proto::OverviewRequest,
        context: RequestContext,
    ) -> Result<proto::OverviewResponse, ApiError> {
        let work = async {
            let activity_only = message.activity_only;
            let view = self.view(message, &context.authorizer)?;
            let activity = Some(self.recent_activity(&view.filter, &context.authorizer));
            if activity_only {
                let proxy = self.proxy_name().to_owned();
                let response = proto::OverviewResponse { proxy, activity, ..<_>::default() };
                return Ok((response, RequestOutcome::Ok));
            }

            let now = self.router.now();
            let caller = context.authorizer.caller(&self.caller).name();
            let is_first =
                self.overviews.request_view(&view, caller, now).ok_or_else(too_many_views)?;
            if is_first {
                self.spawn_scanner();
            }

            let snapshot = self.wait_for_snapshot(&view).await;
            let mut response = self.overview_response(&view, snapshot).await;
            response.activity = activity;
            if sees_cluster(&context.authorizer) {
                response.cluster = self.cluster_addresses();
                response.node_list = self.node_list();
            }
            Ok((response, RequestOutcome::Ok))
        };
        self.serve(Rpc::Overview, LimitedResource::Requests, &context, pin!(work)).await
    }

    fn view(
        &self,
        message: proto::OverviewRequest,
        authorizer: &CallerAuthorizer,
    ) -> Result<OverviewFilter, ApiError> {
        let prefix = convert::prefix(&message.prefix)?;
        authorizer.may_see_below(prefix.as_str())?;
        let owner = convert::owner(&message.owner)?.map(OwnerFilter::AnyProcess);
        let host = convert::host(&message.host)?.map(str::to_ascii_lowercase);
        Ok(OverviewFilter {
            filter: LockFilter { prefix, owner, seen_by: authorizer.visibility() },
            host,
        })
    }

    fn recent_activity(
        &self,
        LockFilter { prefix, seen_by, .. }: &LockFilter,
        authorizer: &CallerAuthorizer,
    ) -> proto::RecentActivity {
        let (activity, now) = (self.admission.activity(), self.router.now());
        let is_lock_shown = |name: &str| {
            name.starts_with(prefix.as_str())
                && seen_by
                    .as_ref()
                    .is_none_or(|permissions| permissions.allow(Permission::See, name))
        };

        let own_identity_only = !sees_cluster(authorizer);
        let viewer = authorizer.identity().ok().flatten();
        let is_caller_shown = |caller: &str| {
            !own_identity_only || viewer.as_ref().is_some_and(|viewer| viewer.name == caller)
        };
        let contended = activity.contended_locks(now, is_lock_shown, is_caller_shown);
        let callers = activity.busiest_callers(now, is_caller_shown);

        let contended = contended.into_iter().map(|lock| {
            let (most_refused, most_refused_count) = lock.most_refused.unwrap_or_default();
            proto::ContendedLock {
                name: lock.name.as_str().to_owned(),
                refusals: lock.refusals,
                most_refused,
                most_refused_count,
            }
        });
        let callers = callers.into_iter().map(|RankedCaller { caller, requests, rejections }| {
            proto::CallerActivity { caller, requests, rejections }
        });
        proto::RecentActivity {
            contended: contended.collect(),
            callers: callers.collect(),
            own_identity_only,
            proxy_id: self.router.proxy_id().to_owned(),
        }
    }

    fn spawn_scanner(&self) {
        let overviews = self.overviews.clone();
        let router = self.router.clone();
        spawn_boxed(async move {
            let drain_begins = router.draining_owned();
            tokio::select! {
                () = drain_begins => {}
                () = overviews.run_scanner(router) => {}
            }
        });
    }

    /// Returns the cached lock summary for the filter `view`. If the filter is new, waits briefly
    /// for its first scan to finish.
    async fn wait_for_snapshot(&self, view: &OverviewFilter) -> Option<OverviewSnapshot> {
        loop {
            let scan_finished = self.overviews.scan_finished.notified();
            tokio::pin!(scan_finished);
            scan_finished.as_mut().enable();

            let snapshot = self.overviews.snapshot(view)?;
            let until = snapshot.since + FIRST_SCAN_TIMEOUT;
            if snapshot.is_complete || self.router.now() >= until {
                return Some(snapshot);
            }
            tokio::select! {
                () = scan_finished => {}
                () = self.router.env().sleep_until(until) => {}
            }
        }
    }

    /// Returns an overview that states whether locks can be granted, and has no locks.
    ///
    /// The caller must check the client's permission.
    pub fn readiness_overview(&self) -> proto::OverviewResponse {
        let weakest = self.router.weakest();
        let quorum = weakest.quorum();
        // These counts are at most `MAX_NODES`, so the casts cannot truncate.
        proto::OverviewResponse {
            voting: weakest.voting() as u32,
            quorum: quorum.size() as u32,
            nodes: quorum.listed() as u32,
            restricted: true,
            proxy: self.proxy_name().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            unfinished: true,
            ..outages::overview(&self.router)
        }
    }

    async fn overview_response(
        &self,
        view: &OverviewFilter,
        snapshot: Option<OverviewSnapshot>,
    ) -> proto::OverviewResponse {
        let mut response = self.readiness_overview();
        response.restricted = view.filter.seen_by.is_some();

        let at_risk = self.sessions.at_risk().into_iter().filter(|lease| {
            let label = lease.owner.as_ref().map_or("", OwnerLabel::as_str);
            view.filter.matches(lease.name.as_str(), label)
                && view.host.as_ref().is_none_or(|host| is_on_host(label, host))
        });
        response.at_risk = at_risk.map(convert::at_risk).collect();

        let Some(OverviewSnapshot { summary, since, is_complete, is_partial }) = snapshot else {
            return response;
        };
        response.partial = is_partial;
        // A partial scan cannot show that no lock is held.
        response.unfinished = !is_complete || (is_partial && summary.locks() == 0);
        response.age = Some(proto_duration(self.router.now() - since));
        response.locks = summary.locks();

        let entries = summary.oldest_holds().chain(summary.longest()).chain(summary.first());
        let held = self.router.to_listed_locks(entries, since);
        let mut held: Vec<proto::HeldLock> = held.into_iter().map(convert::held_lock).collect();
        self.mark_reservations(&mut held, view.filter.owner.is_some() || view.host.is_some()).await;
        self.add_lock_metadata(&mut held).await;
        response.oldest_holds = held.drain(..summary.oldest_holds().count()).collect();
        response.first = held.split_off(summary.longest().count());
        response.longest_held = held;

        for (owner, locks) in summary.owners(MAX_OWNERS) {
            response.owners.push(proto::OwnerShare { owner: owner.to_owned(), locks });
        }
        response
    }
}

/// Returns whether the caller may see the Redis servers and the other callers.
fn sees_cluster(authorizer: &CallerAuthorizer) -> bool {
    authorizer.identity().is_ok_and(|identity| identity.is_none_or(|it| it.permissions.operate))
}

fn too_many_views() -> ApiError {
    ApiError::exhausted(format!(
        "this proxy is already serving {MAX_VIEWS} other callers with different filters, which is \
         its maximum; retry later, or use no filter"
    ))
}
