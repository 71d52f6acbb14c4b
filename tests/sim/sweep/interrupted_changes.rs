//! Kills the only proxy after each write of a change to the node list or `max_ttl`, optionally
//! together with one node. The next proxy must keep the lock exclusive, and must grant it again.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::membership::FencingCounterKind;
use tokio::time::timeout;

use super::case::{Fault, NodeSet};
use super::cluster::{Cluster, LATENCY, Vacuous};
use super::holder::Holder;
use super::probes::Report;
use super::requests::{exclusive, ttl};
use super::{SLICE_DIVISOR, run_selected, seed_of};
use crate::oracle::{Assumptions, Violation};
use crate::run::simulate;
use crate::scripted::SIZE;
use crate::world::WorldConfig;

const MAX_TTL_MS: u64 = 4_000;

const NAME: &str = "jobs/a";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Add,
    RemoveFirst,
    RemoveLast,
    LowerMaxTtl,
    RaiseMaxTtl,
}

#[derive(Clone, Copy, Debug)]
pub struct Case {
    nodes: usize,
    counter: FencingCounterKind,
    change: Change,
    /// The number of membership records that the proxy writes before it dies.
    writes: usize,
    /// The node that restarts empty at the same time.
    restart: Option<usize>,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, counter, change, writes, restart } = self;
        let counter = counter.as_str();
        let restart = NodeSet::from_iter(*restart);
        write!(
            f,
            "nodes={nodes} counter={counter} event=Crash change={change:?} writes={writes} restart={restart}"
        )
    }
}

/// Returns the cases whose name has every word of `filter`.
pub fn matching_cases(filter: &str) -> Vec<Case> {
    let mut cases = Vec::new();
    for change in [
        Change::Add,
        Change::RemoveFirst,
        Change::RemoveLast,
        Change::LowerMaxTtl,
        Change::RaiseMaxTtl,
    ] {
        let is_removal = matches!(change, Change::RemoveFirst | Change::RemoveLast);
        for nodes in (1..=5).filter(|nodes| *nodes > 1 || !is_removal) {
            // A node is written once each for the pin, the new value and the commit or a new ID.
            for (writes, restart) in
                (1..=3 * (nodes + 1)).flat_map(|writes| (0..=nodes).map(move |node| (writes, node)))
            {
                let restart = (restart < nodes).then_some(restart);
                let case = |counter| Case { nodes, counter, change, writes, restart };
                cases
                    .extend([FencingCounterKind::Designated, FencingCounterKind::Quorum].map(case));
            }
        }
    }

    cases.retain(|case| super::has_words(&case.to_string(), filter));
    cases
}

pub fn execute(case: Case, verbose: bool) -> Report {
    let Case { nodes, counter, .. } = case;
    let size = WorldConfig {
        nodes,
        counter,
        proxies: 0,
        latency: LATENCY,
        max_ttl: ttl(MAX_TTL_MS),
        ..SIZE
    };

    let mut report = Report::default();
    let mut outcome = Ok(());
    let judged = simulate(seed_of(&case), size, Assumptions::Guarded, verbose, async |world| {
        outcome = run(case, &Cluster { world }, &mut report).await;
    });

    judged.history.lines().iter().for_each(|line| println!("{line}"));
    report.violations = judged.violations;
    report.violations.extend(
        outcome.err().map(|what| Violation { invariant: "recovery", what: what.to_owned() }),
    );
    report
}

async fn run(case: Case, cluster: &Cluster, report: &mut Report) -> Result<(), Vacuous> {
    let added = cluster.spare_sites().take(usize::from(case.change == Change::Add));
    let configured: NodeSet = (0..case.nodes).chain(added).collect();
    let first = cluster.start_proxy(configured);
    cluster.sleep_ms(1_500).await;
    let holder =
        Holder::acquire(first.proxy.clone(), exclusive(NAME, "the holder", ttl(MAX_TTL_MS))).await;
    let holder = holder.ok_or("the first lease is not granted")?;

    let groups = &first.proxy.router;
    let removed = [(Change::RemoveFirst, 0), (Change::RemoveLast, case.nodes - 1)];
    let listed = configured.iter().filter(|site| !removed.contains(&(case.change, *site)));
    let names: Vec<Arc<str>> = listed.map(|site| format!("n{site}").into()).collect();
    let command = async {
        match case.change {
            Change::LowerMaxTtl => groups.set_max_ttl(ttl(MAX_TTL_MS / 4)).await,
            Change::RaiseMaxTtl => groups.set_max_ttl(ttl(2 * MAX_TTL_MS)).await,
            _ => groups.weakest().set_nodes(&names).await,
        }
        .map_err(|_| "the change is refused")?;
        // Keep the lease valid for as long as the change runs.
        loop {
            holder.rely_on(first.proxy.renew(&holder.id, groups.clamp_ttl(ttl(MAX_TTL_MS)))).await;
            cluster.sleep_ms(300).await;
        }
    };
    let limit = Duration::from_millis(2 * MAX_TTL_MS);
    let has_crashed = tokio::select! {
        biased;
        writer = timeout(limit, cluster.world.next_record_writer(case.writes)) => writer.is_ok(),
        refused = command => return refused,
    };
    report.responses.insert(("Change", if has_crashed { "interrupted" } else { "completed" }));
    first.proxy.kill();
    if let Some(site) = case.restart {
        cluster.inject(site, Fault::RestartEmpty, cluster.snapshot(site));
    }

    let next = cluster.start_proxy(configured);
    let deadline = cluster.now() + 8 * cluster.world.size.max_ttl.as_duration();
    while Holder::acquire(next.proxy.clone(), exclusive(NAME, "the rival", ttl(500)))
        .await
        .is_none()
    {
        if cluster.now() > deadline {
            return Err("the lock is never granted again");
        }
        cluster.sleep_ms(200).await;
    }
    let group = next.proxy.router.weakest();
    let is_settled = || {
        let has_ended = group
            .stored_settings()
            .is_some_and(|stored| stored.list_change.is_none() && stored.max_ttl_change.is_none());
        has_ended && group.voting() >= group.quorum().listed()
    };
    // A rollout first waits for the announcements of the killed proxy to be missing.
    cluster.sleep_ms(if is_settled() { 0 } else { 21_000 }).await;
    cluster.wait_for("the change never ends", is_settled).await
}

#[test]
fn guarantees_hold_after_a_crash_at_every_step() {
    let (interrupted, cases) =
        run_selected(matching_cases, execute, SLICE_DIVISOR, ("Change", "interrupted"));
    let is_filtered =
        std::env::var("SWEEP").is_ok_and(|filter| !matches!(filter.as_str(), "" | "all"));
    // A small sample need not be representative.
    assert!(
        is_filtered || cases < 20 || interrupted * 3 > cases,
        "too few changes were interrupted"
    );
}
