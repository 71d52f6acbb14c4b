//! Scripted scenarios in which a node fails while the node list grows from three nodes
//! (`docs/design/protocol/reconfiguration.md`, "Adding or removing a node").
//!
//! Servers 0 to 2 are the initial nodes, and server 4 is the first one that is added.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::lease::HoldMode;
use redlockd_engine::membership::FencingCounterKind;

use crate::faults::{Fault, SurvivingData};
use crate::holds::{HOLD, LOCK};
use crate::partial::ttl;
use crate::reconfiguration::FIVE;
use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;
use crate::world::client::{Client, Outcome};
use crate::world::proxy::LockRequest;

const TTL_MS: u64 = 4_000;
const ADDED: usize = FIVE[3];
const FAILING: usize = 2;

pub fn scenarios() -> Vec<ScriptedScenario> {
    use FencingCounterKind::{Designated, Quorum};
    let scenario = |name, counter, script| ScriptedScenario {
        name,
        size: WorldConfig { max_ttl: ttl(TTL_MS), counter, ..SIZE },
        script,
    };

    vec![
        scenario("snapshot from before a step", Quorum, |stage| boxed(old_snapshot(stage, &[1]))),
        scenario("two snapshots from before a step", Designated, |stage| {
            boxed(old_snapshot(stage, &[0, 1]))
        }),
        scenario("job and a restart during a step", Designated, |stage| {
            boxed(job_during_a_step(stage, Some(HOLD), true))
        }),
        scenario("job and a dead node during a step", Quorum, |stage| {
            boxed(job_during_a_step(stage, Some(HOLD), false))
        }),
        scenario("lease and a dead node during a step", Designated, |stage| {
            boxed(job_during_a_step(stage, None, false))
        }),
        scenario("grants before a list retires", Quorum, |stage| boxed(late_grants(stage))),
    ]
}

impl ScenarioDriver {
    /// Adds the fourth node, and kills an old one before the new one is resynced.
    async fn fail_during_a_step(&self, proxy: usize) {
        self.require("the command", self.set_nodes(proxy, &FIVE[..4]).await);
        self.eventually("the recovery of the added node", || self.is_recovering(ADDED)).await;
        self.world.stop_server(FAILING);
    }

    fn is_recovering(&self, site: usize) -> bool {
        self.world.record_at(site).is_some_and(|record| record.recovery.is_some())
    }

    async fn renews(&self, proxy: usize, id: &LockId) -> bool {
        self.world.proxy(proxy).renew(id, ttl(TTL_MS)).await.is_ok_and(|lease| lease.held)
    }
}

/// Restarts the servers at `sites` from snapshots with the first list, after the first of two steps.
async fn old_snapshot(stage: ScenarioDriver, sites: &'static [usize]) {
    let [proxy, _] = stage.replace_proxies(&FIVE).await;
    for &site in sites {
        Fault::Save { site }.inject(&stage.world).await;
    }

    stage.require("the command", stage.set_nodes(proxy, &FIVE).await);
    let voting = || stage.world.proxy(proxy).router.weakest().voting();
    stage.eventually("the first step", || voting() == 4).await;
    for &site in sites {
        let down = Duration::from_millis(1);
        Fault::Crash { site, down, keeps: SurvivingData::Snapshot }.inject(&stage.world).await;
    }

    stage.wait_for_list(proxy, &FIVE).await;
}

/// Renews a lease until the previous list has retired, while callers keep trying its lock. With
/// `restarts`, the failed node returns empty.
async fn job_during_a_step(stage: ScenarioDriver, hold_for: Option<Duration>, restarts: bool) {
    let [proxy, other] = stage.replace_proxies(&FIVE[..4]).await;
    let request = LockRequest { hold_for, ..stage.request("ann", LOCK, TTL_MS) };
    let Some(id) = stage.hold(proxy, &request).await else { return };

    let job = async {
        let mut renewed = stage.world.shared.now();
        while stage.world.shared.now() < renewed + Duration::from_millis(TTL_MS) {
            if stage.renews(proxy, &id).await {
                renewed = stage.world.shared.now();
                // A renewal can fall into the second in which both lists have a quorum, or miss it.
                stage.world.shared.sleep(stage.world.shared.span(TTL_MS / 4, TTL_MS * 2 / 3)).await;
            }
            stage.world.shared.sleep(stage.world.shared.span(50, 300)).await;
        }
    };
    let incident = stage.while_callers_try(other, async {
        stage.fail_during_a_step(proxy).await;
        // The two quarantines then end one after the other.
        stage.wait(1_500).await;
        if restarts {
            stage.world.shared.state().sites[FAILING].restart(|_| false);
        }
        stage.wait(3 * TTL_MS).await;
    });

    tokio::select! {
        biased;
        () = job => stage.require("a valid lease", false),
        () = incident => stage.require("the last renewal", stage.renews(proxy, &id).await),
    }
}

/// Grants an exclusive lease, a shared one and a handover shortly before the previous list retires.
async fn late_grants(stage: ScenarioDriver) {
    let [proxy, _] = stage.replace_proxies(&FIVE[..4]).await;
    stage.fail_during_a_step(proxy).await;
    stage.wait(TTL_MS / 2).await;

    let request = |name| stage.request("ann", name, TTL_MS);
    let Some(first) = stage.hold(proxy, &request("queue")).await else { return };
    let waiter = Arc::new(Client::new(&stage.world, "bob", 0));
    let waiting = waiter.request("queue", TTL_MS, Duration::from_secs(1));
    let (handed_over, ()) = tokio::join!(
        biased;
        waiter.acquire(proxy, &waiting, Duration::from_secs(2), None),
        async {
            stage.wait(100).await;
            stage.release(proxy, &first).await;
        }
    );
    let Outcome::Held(handed_over) = handed_over else {
        return stage.require("the handover", false);
    };

    let shared = LockRequest { mode: HoldMode::Shared, ..request("catalog") };
    let leases = [
        ("a renewal of the handed over lease", Some(handed_over.granted.id)),
        ("a renewal of the exclusive lease", stage.hold(proxy, &request("export")).await),
        ("a renewal of the shared lease", stage.hold(proxy, &shared).await),
    ];
    stage.require("grants before the added node votes", stage.is_recovering(ADDED));

    stage.wait(TTL_MS - 400).await;
    stage.require("the vote of the added node", !stage.is_recovering(ADDED));
    for (what, id) in leases {
        let Some(id) = id else { return };
        stage.require(what, stage.renews(proxy, &id).await);
    }
}
