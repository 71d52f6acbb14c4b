//! Scenarios for scheduled jobs, in which the seed chooses the latencies, operations and faults.
//!
//! They check two properties. A free lock goes to one of its simultaneous callers. Every node's copy
//! of a hold converges, so that a hold neither ends early nor returns.

use std::time::Duration;

use futures::future::join_all;
use rand::RngExt;
use rand::seq::SliceRandom;
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lease::revoke::{RevokeMode, RevokeOutcome};
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::groups::hold_change::HoldChange;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;

use crate::faults::Fault;
use crate::holds::{HOLD, LOCK, TTL_MS};
use crate::partial::{name, ttl};
use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::net::NetworkRoute;
use crate::world::proxy::{CancelSignal, LockRequest};
use crate::world::{EU, WorldConfig};

/// The time for which a hold lasts after a release or a change that lets it expire during the run.
const SHORT_HOLD: Duration = Duration::from_secs(1);

/// The time within which the background repair reacts to a fault.
const REPAIR_MS: u64 = 8_000;

pub fn scenarios() -> Vec<ScriptedScenario> {
    let regions = |name, nodes| ScriptedScenario {
        name,
        size: WorldConfig { nodes, proxies: nodes, ..SIZE },
        script: |stage| boxed(simultaneous_callers(stage)),
    };

    let holds = |name, nodes, moves| ScriptedScenario {
        name,
        size: WorldConfig {
            nodes,
            moves,
            max_ttl: ttl(TTL_MS),
            node_timeout: Duration::from_millis(50),
            ..SIZE
        },
        script: |stage| boxed(random_holds(stage)),
    };

    vec![
        regions("simultaneous callers", 3),
        regions("simultaneous callers of five nodes", 5),
        holds("random holds", 3, false),
        holds("random holds on five nodes", 5, false),
        holds("random holds with migrations", 3, true),
    ]
}

/// Lets a caller next to each node request a new lock, with random distances between the nodes.
async fn simultaneous_callers(stage: ScenarioDriver) {
    let shared = &stage.world.shared;
    let nodes = stage.world.size.nodes;
    for (proxy, site) in (0..nodes)
        .flat_map(|proxy| (0..nodes).map(move |site| (proxy, site)))
        .filter(|(a, b)| a != b)
    {
        let route = NetworkRoute::fixed(shared.span(2, 60));
        shared.state().routes[proxy][site] = route;
    }

    for round in 0..4 {
        let call = async |proxy| {
            shared.sleep(shared.span(0, 10)).await;
            let sent = shared.now();
            let request =
                stage.request(&format!("caller {proxy}"), &format!("jobs/{round}"), 30_000);
            let proxy = stage.world.proxy(proxy);
            let cancel = CancelSignal::default();
            proxy
                .acquire(&request, &cancel, |served_for, validity| {
                    sent + served_for + validity.as_duration()
                })
                .await
        };

        let outcomes = join_all((0..nodes).map(call)).await;
        stage.require(
            "a winner or an error",
            outcomes.iter().any(|outcome| !matches!(outcome, Some(Err("contended")))),
        );
    }
}

/// The state of the lock according to the responses.
#[derive(Clone)]
enum Expected {
    Free,
    Running(LockId),
    Released,
}

/// Runs random operations on a hold. Each misses a minority of the nodes, and another node may
/// restart just as those return.
async fn random_holds(stage: ScenarioDriver) {
    let shared = &stage.world.shared;
    let WorldConfig { nodes, moves, .. } = stage.world.size;

    let mut expected = Expected::Free;
    let mut first_site = 0;
    for _ in 0..6 {
        let mut sites = Vec::from_iter(first_site..first_site + nodes);
        let missed = shared.with_rng(|rng| {
            sites.shuffle(rng);
            rng.random_range(0..=nodes / 2)
        });

        let lets_it_expire = !matches!(expected, Expected::Free) && shared.one_in(4);
        let span =
            if lets_it_expire { shared.span(9_000, 10_000) } else { shared.span(1_000, 5_000) };
        for (proxy, site) in sites[..missed].iter().flat_map(|site| [(0, *site), (1, *site)]) {
            Fault::Blackhole { proxy, site, requests: true, replies: true, span }
                .inject(&stage.world)
                .await;
        }
        let heals = shared.now() + span;
        stage.wait(500).await;

        expected = operate(
            &stage,
            expected,
            if lets_it_expire { SHORT_HOLD } else { HOLD },
            &sites[..missed],
        )
        .await;
        shared.time.until(heals).await;

        if shared.one_in(2) {
            stage.restart_empty(sites[missed]).await;
        }
        stage.wait(REPAIR_MS).await;

        if moves && shared.one_in(2) {
            stage.migrate(if first_site == 0 { EU } else { DEFAULT_GROUP }).await;
            stage.require(
                "no copy in the old group",
                stage.copies(first_site).iter().all(Option::is_none),
            );
            first_site = if first_site == 0 { nodes + 1 } else { 0 };
        }

        stage.require_equal_copies(first_site, !matches!(expected, Expected::Free));
    }
}

/// Runs an operation that is possible in the state `expected`. A release or a change keeps the lock
/// for `keep_for`.
async fn operate(
    stage: &ScenarioDriver,
    expected: Expected,
    keep_for: Duration,
    missed: &[usize],
) -> Expected {
    let number = usize::from(stage.world.shared.one_in(2));
    let proxy = stage.world.proxy(number);
    let lock = name(LOCK);
    let pick = stage.world.shared.with_rng(|rng| rng.random_range(0..4));
    let kept = if keep_for == SHORT_HOLD { Expected::Free } else { Expected::Released };

    stage.stop_holding();
    stage
        .world
        .shared
        .note(format_args!("jobs: operation {pick} through proxy {number} misses {missed:?}"));

    let (is_done, next) = match expected {
        Expected::Free => {
            let request =
                LockRequest { hold_for: Some(HOLD), ..stage.request("ann", LOCK, TTL_MS) };
            return stage.hold(number, &request).await.map_or(Expected::Free, Expected::Running);
        }
        _ if pick == 0 => (
            matches!(
                proxy.router.revoke(&lock, None, RevokeMode::Now).await,
                Ok(RevokeOutcome::Deleted(_))
            ),
            Expected::Free,
        ),
        Expected::Running(id) if pick == 1 => {
            let mut adoption = proxy.router.adoption(id, ttl(TTL_MS), 1);
            let status = proxy.router.adopt(&mut adoption, proxy.router.now()).await;
            (status.is_ok_and(|status| status.held), Expected::Running(adoption.new))
        }
        Expected::Running(id) if pick == 2 => (
            proxy.release(&id, Duration::ZERO).await == Ok(ReleaseOutcome::Released),
            Expected::Free,
        ),
        Expected::Running(id) => {
            (proxy.release(&id, keep_for).await == Ok(ReleaseOutcome::Released), kept)
        }
        Expected::Released => {
            let time = keep_for.mul_f64([1.0, 0.5, 1.5][pick - 1]);
            (
                matches!(proxy.router.change_hold(&lock, time).await, Ok(HoldChange::Changed(_))),
                kept,
            )
        }
    };

    stage.require("the operation", is_done);
    next
}
