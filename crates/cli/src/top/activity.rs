//! Collects the contended locks and the callers of every listed proxy, and adds them up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use redlock_client::address::Proxy;
use redlock_client::connection::{self, OnClose};
use redlock_proto::operator_service_client::OperatorServiceClient;
use redlock_proto::{OverviewRequest, OverviewResponse, RecentActivity};

use crate::client_args::REQUEST_TIMEOUT;
use crate::{CliError, ExitCode};

/// The longest time for which one proxy can delay a refresh.
const PROXY_TIMEOUT: Duration = Duration::from_secs(3);

/// The recent activity of one or more proxies.
#[derive(Default)]
pub(super) struct CombinedActivity {
    /// The IDs of the proxies whose activity is included.
    pub proxies: BTreeSet<String>,
    /// Each proxy whose activity is missing, with the reason.
    pub missing: Vec<(String, String)>,
    /// True if a proxy has omitted the other callers.
    pub own_identity_only: bool,
    refusals: BTreeMap<String, u64>,
    /// For each lock, the refusals of the callers that are the most refused one at some proxy.
    refused_callers: BTreeMap<String, BTreeMap<String, u64>>,
    /// The rejections and the requests of each caller.
    callers: BTreeMap<String, (u64, u64)>,
}

impl CombinedActivity {
    /// Requests the activity below `prefix` from all `proxies` at once.
    pub(super) async fn fetch(proxies: &[Proxy], prefix: &str) -> Self {
        let requests = proxies.iter().map(async |proxy| {
            (proxy, tokio::time::timeout(PROXY_TIMEOUT, fetch_one(proxy, prefix)).await)
        });

        let mut all = Self::default();
        for (proxy, response) in join_all(requests).await {
            match response {
                Ok(Ok(overview)) => all.add(&overview),
                Ok(Err(error)) => all.missing.push((proxy.to_string(), error.to_string())),
                Err(_) => all.missing.push((proxy.to_string(), "the request timed out".to_owned())),
            }
        }
        all
    }

    /// Adds the activity in one proxy's response.
    pub(super) fn add(&mut self, overview: &OverviewResponse) {
        let Some(RecentActivity { contended, callers, own_identity_only, proxy_id }) =
            &overview.activity
        else {
            return;
        };
        // Several addresses can lead to one proxy.
        if !self.proxies.insert(proxy_id.clone()) {
            return;
        }

        self.own_identity_only |= own_identity_only;
        for lock in contended {
            *self.refusals.entry(lock.name.clone()).or_default() += lock.refusals;
            if lock.most_refused_count > 0 {
                let callers = self.refused_callers.entry(lock.name.clone()).or_default();
                *callers.entry(lock.most_refused.clone()).or_default() += lock.most_refused_count;
            }
        }
        for caller in callers {
            let (rejections, requests) = self.callers.entry(caller.caller.clone()).or_default();
            *rejections += caller.rejections;
            *requests += caller.requests;
        }
    }

    /// Returns each lock with its refusals, in descending order.
    pub(super) fn contended_locks(&self) -> Vec<(&String, &u64)> {
        ranked(&self.refusals)
    }

    /// Returns the caller that `lock` has refused most often, or `None` if no proxy has named one.
    pub(super) fn most_refused(&self, lock: &str) -> Option<&str> {
        let (caller, _) = *ranked(self.refused_callers.get(lock)?).first()?;
        Some(caller)
    }

    /// Returns each caller with its rejections and requests, in descending order.
    pub(super) fn callers(&self) -> Vec<(&String, &(u64, u64))> {
        ranked(&self.callers)
    }
}

fn ranked<T: Ord>(counts: &BTreeMap<String, T>) -> Vec<(&String, &T)> {
    let mut rows = Vec::from_iter(counts);
    rows.sort_by_key(|&(_, count)| Reverse(count));
    rows
}

async fn fetch_one(proxy: &Proxy, prefix: &str) -> Result<OverviewResponse, CliError> {
    let calls = connection::open(proxy, REQUEST_TIMEOUT, OnClose::Reset)
        .await
        .map_err(|error| CliError::new(ExitCode::UNAVAILABLE, error.text))?;
    let request =
        OverviewRequest { prefix: prefix.to_owned(), activity_only: true, ..Default::default() };
    Ok(OperatorServiceClient::new(calls).overview(request).await?.into_inner())
}
