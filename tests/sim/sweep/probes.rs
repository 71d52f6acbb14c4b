//! The requests that follow the event: a rival's acquire, Get, List, Check and Renew.
//!
//! The oracle judges exclusion and token order. A rival also tries just before the reported
//! validity ends, so an overstated validity appears as a violation of exclusion.

use std::collections::BTreeSet;
use std::time::Duration;

use redlockd_engine::inspection::lock_listing::LockPageQuery;
use redlockd_engine::lease::NamePrefix;
use redlockd_redis::node::Operation;

use super::case::{Case, CaseOperation, Event, ListChange, NodeSet};
use super::cluster::{Cluster, Endpoint, is_lock_traffic};
use super::holder::Holder;
use super::requests::ttl;
use crate::oracle::Violation;

/// The TTL of probes. A renewal this short does not hide a copy that expires too early.
const PROBE_TTL_MS: u64 = 500;

/// The result of one case.
#[derive(Default)]
pub struct Report {
    pub violations: Vec<Violation>,
    /// The responses that occurred, as request and outcome.
    pub responses: BTreeSet<(&'static str, &'static str)>,
}

pub struct Probes<'a> {
    pub case: Case,
    pub cluster: &'a Cluster,
    pub report: &'a mut Report,
    /// The lease under test, or `None` while it has not been granted.
    pub holder: Option<Holder>,
}

impl Probes<'_> {
    /// Sends every probe, first through the least favourable quorum and then through all nodes.
    pub async fn run(&mut self, endpoint: &Endpoint) {
        for reached in [self.weakest_quorum(endpoint), NodeSet::ALL] {
            self.try_rival(endpoint, reached).await;
            self.query_lease(endpoint).await;
            self.check_finality(endpoint).await;
        }
    }

    pub fn weakest_quorum(&self, endpoint: &Endpoint) -> NodeSet {
        self.cluster.weakest_quorum(
            endpoint.nodes,
            self.case.rival_request(ttl(PROBE_TTL_MS)).name.as_str(),
        )
    }

    /// Restricts the endpoint to `reached`, then acquires and releases the conflicting lock, or
    /// every slot of a semaphore. Returns whether all of that was granted.
    pub async fn try_rival(&mut self, endpoint: &Endpoint, reached: NodeSet) -> bool {
        // A repair would restore the copies whose loss the later probes must detect.
        let is_repair = |op: &Operation| {
            is_lock_traffic(op)
                && matches!(op, Operation::Repair { .. } | Operation::RepairShared { .. })
        };
        endpoint.edit_lines(|site, line| {
            line.drops = Some(if reached.contains(site) { is_repair } else { is_lock_traffic })
        });

        let number = endpoint.proxy.number;
        let skipped = endpoint.nodes.without(reached);
        endpoint
            .proxy
            .shared
            .note(format_args!("sweep: probing proxy {number}, unreachable nodes: {skipped}"));

        let want = self.case.rival_request(ttl(PROBE_TTL_MS));
        let mut rivals = Vec::new();
        for _ in 0..want.slots {
            rivals.extend(Holder::acquire(endpoint.proxy.clone(), want.clone()).await);
            self.cluster.settle().await;
        }

        for rival in &mut rivals {
            rival.release(&endpoint.proxy, Duration::ZERO).await;
            self.cluster.settle().await;
        }

        if self.holder.as_ref().is_some_and(Holder::is_valid) {
            self.report.responses.insert(("Acquire", "during the lease"));
        }
        rivals.len() == want.slots as usize
    }

    /// Checks that no request denies a valid lease. `UNAVAILABLE` is always allowed.
    async fn query_lease(&mut self, endpoint: &Endpoint) {
        let Some(holder) = self.holder.as_ref().filter(|holder| holder.is_valid()) else { return };
        let proxy = &endpoint.proxy;
        let id = &holder.id;
        let prefix = NamePrefix::new(self.case.kind.prefix()).unwrap();
        let page = LockPageQuery { prefix, after: None, size: 10, seen_by: None, owner: None };

        let get = proxy.router.get(&id.name).await.ok().map(|holding| holding.held.is_some());
        let list = proxy
            .router
            .list(&page)
            .await
            .ok()
            .map(|page| page.held.iter().any(|held| held.name == id.name));
        let check = holder.rely_on(proxy.check(id)).await;
        let renew = holder.rely_on(proxy.renew(id, ttl(PROBE_TTL_MS))).await;
        self.cluster.settle().await;

        let is_visible = holder.is_valid();
        // Two nodes cannot resync each other. Only the hold outlasts their quarantine, not its lease.
        let is_quarantined = self.case.nodes == 3
            && matches!(
                self.case.event,
                Event::List { change: ListChange::Remove(_), restart: Some(_), .. }
            );
        let is_renewable = is_visible
            && !(is_quarantined && self.case.kind.is_hold())
            && !holder.sent_release
            && self.case.operation != CaseOperation::Revoke
            && !self.is_adopted(holder, endpoint);

        for (request, held, must_hold) in [
            ("Get", get, is_visible),
            ("List", list, is_visible),
            ("Check", check, is_renewable),
            ("Renew", renew, is_renewable),
        ] {
            self.report.responses.insert((
                request,
                held.map_or("unavailable", |held| if held { "held" } else { "not held" }),
            ));
            if must_hold && held == Some(false) {
                let now = self.cluster.now();
                let until = holder.valid_until();
                let what =
                    format!("{request} at {now:?} denies a lease that is valid until {until:?}");
                self.report.violations.push(Violation { invariant: "denial", what });
            }
        }
    }

    /// Records the result of a paused acquire. A grant must not count the vote of a node that was
    /// resynced before the last reply, because that resync can have missed the lease or its token.
    pub fn on_resumed_acquire(&mut self, holder: Option<Holder>) {
        let Case { nodes, holders, operation, reached, event, .. } = self.case;
        let voted = if operation == CaseOperation::PausedVote { reached } else { holders };
        let lost_quorum = holders.count() == nodes / 2 + 1
            && matches!(event, Event::Node(node, _) if voted.contains(node));
        if lost_quorum && holder.is_some() {
            let what =
                "the grant counts the vote of a node that has since lost its data".to_owned();
            self.report.violations.push(Violation { invariant: "incarnation", what });
        }
        self.report
            .responses
            .insert(("Paused acquire", if holder.is_some() { "granted" } else { "failed" }));
        self.holder = holder;
    }

    /// Checks that a lease stays ended once its release or revocation was acknowledged.
    async fn check_finality(&mut self, endpoint: &Endpoint) {
        let Some(holder) = self.holder.as_ref().filter(|holder| holder.has_ended) else { return };
        let proxy = &endpoint.proxy;
        let id = &holder.id;
        for (request, response) in
            [("Check", proxy.check(id).await), ("Renew", proxy.renew(id, ttl(PROBE_TTL_MS)).await)]
        {
            self.report.responses.insert((request, "after the end"));
            if response.is_ok_and(|lease| lease.held) {
                let what = format!(
                    "{request} at {:?} confirms a lease that has ended",
                    self.cluster.now()
                );
                self.report.violations.push(Violation { invariant: "finality", what });
            }
        }
    }

    /// Returns whether a failed adoption has taken effect, because a quorum stores its value.
    fn is_adopted(&self, holder: &Holder, endpoint: &Endpoint) -> bool {
        let keys =
            holder.unconfirmed.iter().flat_map(|id| id.parts().unwrap_or_else(|| vec![id.clone()]));
        keys.into_iter().any(|key| {
            let stores = |site: &usize| {
                self.cluster.locks(*site).iter().any(|lock| lock.0 == key.value.as_str().as_bytes())
            };
            let has_quorum =
                |nodes: NodeSet| nodes.iter().filter(stores).count() > nodes.count() / 2;
            // A migration copies the latest version of a hold, as a resync does.
            let is_migrated_hold = self.case.kind.is_hold() && self.cluster.world.size.moves;
            has_quorum(endpoint.nodes)
                || (is_migrated_hold && has_quorum(self.cluster.spare_sites().collect()))
        })
    }
}
