//! Runs scripted scenarios, which reproduce event orders that random runs almost never reach.
//!
//! Each scenario depends on one protocol rule. Without the rule, a lock gets two holders, tokens
//! decrease or clients starve. To show that a new scenario can fail, revert its fix.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use redlockd_cluster::groups::HoldRepair;
use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::FencingCounterKind;
use tokio::task::JoinHandle;

use crate::oracle::history::{RecoveryCheck, RunTime};
use crate::oracle::{Assumptions, Violation};
use crate::random_runs::env_number;
use crate::run::{RUN_END, RunResult, simulate};
use crate::sample_size::sample_of;
use crate::world::client::{Client, HeldLease, Outcome};
use crate::world::{SecondProxyConfig, World, WorldConfig};
use crate::{
    client_responses, counters, distant, fairness, hold_pruning, holds, jobs, late_replies,
    late_tombstones, leases, list_change_faults, long_jobs, membership, migration,
    migration_faults, partial_leases, reconfiguration, repairs,
};

/// A TTL that outlasts every scenario. An attempt with this TTL waits six seconds for votes.
pub const LONG_TTL_MS: u64 = 60_000;

/// The number of seeds for each scenario. A slow one runs only with the last, which a sample omits.
pub const SEEDS: u64 = 10;

const NAME: &str = "orders/42";

pub const SIZE: WorldConfig = WorldConfig {
    nodes: 3,
    proxies: 2,
    node_timeout: Duration::from_secs(5),
    latency: Duration::from_millis(1),
    max_ttl: Ttl::LONGEST,
    established: true,
    counter: FencingCounterKind::Designated,
    second: SecondProxyConfig::Same,
    moves: false,
    hold_repair: HoldRepair::Automatic,
};

/// A named sequence of faults and requests, with the cluster on which it runs.
#[derive(Clone)]
pub struct ScriptedScenario {
    pub name: &'static str,
    pub size: WorldConfig,
    pub script: fn(ScenarioDriver) -> BoxFuture<'static, ()>,
}

impl ScriptedScenario {
    /// Runs the scenario and returns its first violation.
    ///
    /// With a long node timeout, only exclusion, tokens, recovery, session events and the starvation
    /// of writers are checked, because proxies then wait for nodes that are late or gone.
    pub fn violation(&self, seed: u64, verbose: bool) -> Option<Violation> {
        let judged = run_script(seed, self.size, verbose, self.script);
        judged.history.lines().iter().filter(|_| verbose).for_each(|line| println!("{line}"));

        let has_long_timeout = self.size.node_timeout >= Duration::from_secs(1);
        let counts = |violation: &Violation| {
            ["exclusion", "tokens", "recovery", "words", "writer starvation"]
                .contains(&violation.invariant)
        };
        judged.violations.into_iter().find(|violation| !has_long_timeout || counts(violation))
    }
}

/// Runs `script` once every proxy has connected.
fn run_script<F: Future<Output = ()>>(
    seed: u64,
    size: WorldConfig,
    verbose: bool,
    script: impl FnOnce(ScenarioDriver) -> F,
) -> RunResult {
    simulate(seed, size, Assumptions::Guarded, verbose, |world| async move {
        let stage = ScenarioDriver { world };
        stage.wait(1_000).await;
        script(stage).await;
    })
}

/// Runs `script` for a test of what the simulation records. Panics if the script hangs.
pub fn record<F: Future<Output = ()>>(
    size: WorldConfig,
    script: impl FnOnce(ScenarioDriver) -> F,
) -> RunResult {
    let run = run_script(1, size, false, script);
    assert!(run.history.calls.iter().all(|call| call.what != RUN_END), "the script hangs");
    run
}

/// Returns every scripted scenario.
fn all() -> Vec<ScriptedScenario> {
    let basic = [
        membership::scenarios(),
        counters::scenarios(),
        client_responses::scenarios(),
        migration::scenarios(),
    ];
    [
        basic.concat(),
        leases::scenarios(),
        migration_faults::scenarios(),
        reconfiguration::scenarios(),
        list_change_faults::scenarios(),
        holds::scenarios(),
        hold_pruning::scenarios(),
        distant::scenarios(),
        fairness::scenarios(),
        jobs::scenarios(),
        long_jobs::scenarios(),
        late_tombstones::scenarios(),
        repairs::scenarios(),
        late_replies::scenarios(),
        partial_leases::scenarios(),
    ]
    .concat()
}

/// Returns the scenario called `name`. Panics if there is none.
pub fn named(name: &str) -> ScriptedScenario {
    let scenario = all().into_iter().find(|scenario| scenario.name == name);
    scenario.unwrap_or_else(|| panic!("there is no scenario called {name:?}"))
}

/// Returns the seed, name and violation of the first scenario that fails.
fn first_failure(seeds: u64) -> Option<(u64, &'static str, String)> {
    let scenarios = all();
    // Most failures show with any seed, so every scenario runs once before any runs twice.
    let mut runs = (1..=seeds)
        .flat_map(|seed| scenarios.iter().map(move |scenario| (scenario, seed)))
        .filter(|(scenario, seed)| scenario.name != hold_pruning::MANY_HOLDS || *seed == SEEDS);
    runs.find_map(|(scenario, seed)| {
        Some((seed, scenario.name, scenario.violation(seed, false)?.to_string()))
    })
}

/// Runs all scripted scenarios. `SIM_STORY="one source node" SIM_SEED=3` runs a single one and
/// prints its history. With `SIM_SEEDS=100` instead, it runs that scenario with that many seeds.
#[test]
fn every_scripted_scenario_passes() {
    let Ok(name) = std::env::var("SIM_STORY") else {
        return assert_eq!(first_failure(sample_of(SEEDS)), None);
    };

    let scenario = named(&name);
    match env_number("SIM_SEEDS") {
        Some(seeds) => {
            assert_eq!(
                Vec::from_iter(
                    (1..=seeds).filter_map(|seed| Some((seed, scenario.violation(seed, false)?)))
                ),
                []
            )
        }
        None => assert_eq!(scenario.violation(env_number("SIM_SEED").unwrap_or(1), true), None),
    }
}

/// The handle with which a scripted scenario injects faults and sends requests.
pub struct ScenarioDriver {
    pub world: Arc<World>,
}

impl ScenarioDriver {
    pub async fn wait(&self, ms: u64) {
        self.world.shared.sleep(Duration::from_millis(ms)).await;
    }

    /// Sleeps until two milliseconds before `at`.
    pub async fn wait_until_just_before(&self, at: RunTime) {
        self.world.shared.time.until(at - Duration::from_millis(2)).await;
    }

    /// Holds back the proxy's requests to `sites` for `ms`. Returns the time at which they arrive.
    pub fn delay_requests(&self, proxy: usize, sites: &[usize], ms: u64) -> RunTime {
        let until = self.world.shared.now() + Duration::from_millis(ms);
        sites.iter().for_each(|site| {
            self.world.shared.state().routes[proxy][*site].requests_held_until = until
        });
        until
    }

    /// Kills a server and restarts it without data.
    pub async fn restart_empty(&self, site: usize) {
        let wires = self.world.shared.state().sites[site].crash();
        for wire in wires {
            wire.cut(
                &self.world.shared,
                &self.world.proxy(wire.proxy).gate,
                "connection reset by a server that died",
            );
        }

        self.wait(1).await;
        self.world.shared.state().sites[site].restart(|_| false);
    }

    /// Pauses a server for five minutes, so that it responds to no proxy.
    pub fn pause_server(&self, site: usize) {
        self.world.shared.state().sites[site].paused_until =
            self.world.shared.now() + Duration::from_secs(300);
    }

    /// Sets whether a server rejects writes because it has reached `maxmemory`.
    pub fn set_out_of_memory(&self, site: usize, full: bool) {
        self.world.shared.state().sites[site].server.set_full(full);
    }

    /// Waits until the proxy counts at least `nodes` voting nodes, for at most about 20 seconds.
    pub async fn wait_for_voters(&self, proxy: usize, nodes: usize) {
        // Give the proxy time to detect a fault that was just injected.
        self.wait(500).await;
        for _ in 0..1_000 {
            if self.world.proxy(proxy).router.weakest().voting() >= nodes {
                break;
            }
            self.wait(20).await;
        }
    }

    /// Holds back the replies from `sites` to the proxy for `ms`.
    pub fn delay_replies(&self, proxy: usize, sites: &[usize], ms: u64) {
        let until = self.world.shared.now() + Duration::from_millis(ms);
        sites.iter().for_each(|site| {
            self.world.shared.state().routes[proxy][*site].replies_held_until = until
        });
    }

    /// Starts acquiring the default lock in the background.
    pub fn spawn_acquire(
        &self,
        who: &str,
        proxy: usize,
        ttl_ms: u64,
    ) -> JoinHandle<Option<(Arc<Client>, HeldLease)>> {
        self.spawn_acquire_named(NAME, who, proxy, ttl_ms)
    }

    /// Starts acquiring the lock `name` in the background, without waiting for a holder.
    pub fn spawn_acquire_named(
        &self,
        name: &str,
        who: &str,
        proxy: usize,
        ttl_ms: u64,
    ) -> JoinHandle<Option<(Arc<Client>, HeldLease)>> {
        let client = Arc::new(Client::new(&self.world, who, 0));
        let want = client.request(name, ttl_ms, Duration::ZERO);
        tokio::spawn(async move {
            match client.acquire(proxy, &want, Duration::from_secs(15), None).await {
                Outcome::Held(held) => Some((client, held)),
                Outcome::Refused | Outcome::NoAnswer => None,
            }
        })
    }

    /// Acquires the default lock. Returns `None` if it is not granted.
    pub async fn try_acquire(
        &self,
        who: &str,
        proxy: usize,
        ttl_ms: u64,
    ) -> Option<(Arc<Client>, HeldLease)> {
        self.spawn_acquire(who, proxy, ttl_ms).await.ok().flatten()
    }

    /// Records a violation named `what` unless the condition is true.
    pub fn require(&self, what: &str, is_so: bool) {
        let now = self.world.shared.now();
        let recovery = RecoveryCheck {
            name: what.to_owned(),
            asked: now,
            granted: is_so.then_some(now),
            due: now,
        };
        self.world.shared.state().history.recoveries.push(recovery);
    }

    /// Acquires the default lock on nodes 0 and 1 only, as after a split vote.
    pub async fn acquire_on_bare_quorum(
        &self,
        who: &str,
        ttl_ms: u64,
    ) -> Option<(Arc<Client>, HeldLease)> {
        self.set_out_of_memory(2, true);
        let taken = self.try_acquire(who, 0, ttl_ms).await;
        self.wait(20).await;
        self.set_out_of_memory(2, false);

        self.require("a lock on two nodes", taken.is_some());
        taken
    }

    /// Retries until the default lock is granted, and then releases it.
    pub async fn acquire_and_release(&self, who: &str, proxy: usize) {
        let ttl_ms =
            if self.world.size.moves { self.world.size.max_ttl.as_millis() } else { LONG_TTL_MS };
        for _ in 0..2_000 {
            if let Some((client, held)) = self.try_acquire(who, proxy, ttl_ms).await {
                client.release(&held).await;
                return;
            }
            self.wait(20).await;
        }
    }

    /// Acquires and releases the default lock, and records a violation if that takes over `ms`.
    pub async fn acquire_and_release_within(&self, ms: u64, who: &str, proxy: usize) {
        let asked = self.world.shared.now();
        self.acquire_and_release(who, proxy).await;

        let granted = Some(self.world.shared.now());
        let due = asked + Duration::from_millis(ms);
        self.world.shared.state().history.recoveries.push(RecoveryCheck {
            name: who.to_owned(),
            asked,
            granted,
            due,
        });
    }

    /// Suspends a proxy's host for `ms`, during which its monotonic clock stops.
    pub async fn suspend_proxy(&self, proxy: usize, ms: u64) {
        let proxy = self.world.proxy(proxy);
        let span = Duration::from_millis(ms);
        *proxy.still.lock().expect("nobody panics with it") = Some((self.world.shared.now(), span));
        proxy.pause(span);
        self.wait(ms).await;
    }
}

/// Boxes a scenario's future, so that scenarios can be stored in one list.
pub fn boxed(scenario: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    scenario.boxed()
}
