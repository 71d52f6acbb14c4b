//! Scenarios and random runs in which servers evict long holds
//! (`docs/design/protocol/lock-types.md`, "Evicted holds").
//!
//! After every recovery, each lock must stay unavailable for the time of its last change.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::groups::hold_change::HoldChange;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_engine::operations::long_hold::MAX_INDEX_SIZE;
use tokio::task::JoinSet;

use super::{HEAL_TIMEOUT, PROXIES};
use crate::availability::require_all_votes;
use crate::deployments::{keep_safety_violations, pick};
use crate::fake_redis::EvictionPolicy;
use crate::faults::{Fault, SurvivingData};
use crate::holds::{HOLD, TTL_MS};
use crate::oracle::Assumptions;
use crate::partial::{name, ttl};
use crate::run::{RunResult, simulate};
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;
use crate::world::proxy::{LockRequest, Proxy};

/// The time to which a hold is shortened. It outlasts every run.
const SHORT: Duration = Duration::from_hours(2);

/// The tolerance for a hold's remaining time, which covers the drift margin and the run itself.
const TOLERANCE: Duration = Duration::from_mins(30);

/// The time after which the repairs that follow a change have run.
const REPAIR_MS: u64 = 8_000;

/// What happens to a hold after its grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// Its job crashes.
    None,
    /// Its job keeps the whole hold.
    Kept,
    Released,
    /// It is released to a waiter, which releases the lock too.
    HandedOver,
    /// Its job keeps [`SHORT`].
    Shortened,
    /// Its job keeps a time that ends before the recovery.
    Expired,
    /// Its job keeps the whole hold, and an operator changes it to [`SHORT`].
    ShortenedByOperator,
    /// Its job keeps [`SHORT`], and an operator restores the whole time.
    Lengthened,
}

impl Change {
    const ALL: [Self; 8] = [
        Self::None,
        Self::Kept,
        Self::Released,
        Self::HandedOver,
        Self::Shortened,
        Self::Expired,
        Self::ShortenedByOperator,
        Self::Lengthened,
    ];

    /// Returns the time that the hold may have left. `is_partial` means that a node has missed the
    /// change.
    fn time_left(self, is_partial: bool) -> RangeInclusive<Duration> {
        let (least, is_shortening) = match self {
            Self::None | Self::Kept | Self::Lengthened => (HOLD, false),
            Self::Released | Self::HandedOver => (Duration::ZERO, false),
            Self::Shortened | Self::ShortenedByOperator => (SHORT, true),
            Self::Expired => (Duration::ZERO, true),
        };
        let most = if is_shortening && is_partial { HOLD } else { least };
        let tolerance = if most.is_zero() { Duration::ZERO } else { TOLERANCE };
        least.saturating_sub(TOLERANCE)..=most + tolerance
    }
}

/// A cluster whose servers can evict, with the holds that it has granted.
struct Run {
    stage: ScenarioDriver,
    repairs: JoinSet<()>,
    /// The name of each hold, and the time that it may have left.
    holds: Vec<(String, RangeInclusive<Duration>)>,
}

impl Run {
    async fn start(stage: ScenarioDriver) -> Self {
        let mut run = Self { stage, repairs: JoinSet::new(), holds: Vec::new() };
        run.enable_eviction();
        // The proxies read the policy before their first repair.
        run.stage.wait(3_000).await;
        run.start_repairs();
        run.stage.wait(REPAIR_MS).await;
        run
    }

    fn nodes(&self) -> usize {
        self.stage.world.size.nodes
    }

    fn enable_eviction(&self) {
        for host in &mut self.stage.world.shared.state().sites[..self.nodes()] {
            host.server.eviction_policy = EvictionPolicy::Volatile;
        }
    }

    fn start_repairs(&mut self) {
        for proxy in 0..PROXIES {
            let router = self.stage.world.proxy(proxy).router.clone();
            self.repairs.spawn(async move { router.run_hold_repairs(MAX_INDEX_SIZE).await });
        }
    }

    /// Grants a hold, and applies `change` through the same proxy. The release misses the nodes
    /// `missed`.
    async fn add_hold(&mut self, proxy: usize, change: Change, missed: &[usize]) {
        let stage = &self.stage;
        let lock = format!("{change:?}/{}", self.holds.len());
        let request = LockRequest { hold_for: Some(HOLD), ..stage.request("ann", &lock, TTL_MS) };
        let Some(id) = stage.hold(proxy, &request).await else { return };

        stage.without(proxy, missed, self.apply(proxy, change, &id)).await;
        self.holds.push((lock, change.time_left(!missed.is_empty())));
    }

    async fn apply(&self, proxy: usize, change: Change, id: &LockId) {
        match change {
            Change::None => {}
            Change::Kept => self.release(proxy, id, HOLD).await,
            Change::Released => self.release(proxy, id, Duration::ZERO).await,
            Change::HandedOver => self.hand_over(proxy, id).await,
            Change::Shortened => self.release(proxy, id, SHORT).await,
            Change::Expired => self.release(proxy, id, Duration::from_millis(100)).await,
            Change::ShortenedByOperator => {
                self.release(proxy, id, HOLD).await;
                self.change_time(proxy, id, SHORT).await;
            }
            Change::Lengthened => {
                self.release(proxy, id, SHORT).await;
                self.change_time(proxy, id, HOLD).await;
            }
        }
    }

    async fn release(&self, proxy: usize, id: &LockId, keep_for: Duration) {
        self.stage.stop_holding();
        let outcome = self.stage.world.proxy(proxy).release(id, keep_for).await;
        self.stage.require("the release", outcome == Ok(ReleaseOutcome::Released));
    }

    async fn hand_over(&self, proxy: usize, id: &LockId) {
        let stage = &self.stage;
        let wait = Duration::from_secs(5);
        let request = LockRequest { wait, ..stage.request("bob", id.name.as_str(), TTL_MS) };
        let release = async {
            stage.wait(100).await;
            self.release(proxy, id, Duration::ZERO).await;
        };

        if let (Some(next), ()) = tokio::join!(biased; stage.hold(proxy, &request), release) {
            self.release(proxy, &next, Duration::ZERO).await;
        }
    }

    async fn change_time(&self, proxy: usize, id: &LockId, time: Duration) {
        self.stage.wait(20).await;
        let router = self.stage.world.proxy(proxy).router.clone();
        let outcome = router.change_hold(&id.name, time).await;
        self.stage.require("the change", matches!(outcome, Ok(HoldChange::Changed(_))));
    }

    /// Evicts one in `one_in` of the keys with an expiry, and a key of another application.
    fn evict(&self, site: usize, one_in: u32) {
        let shared = &self.stage.world.shared;
        shared.fault(format!("node {site}"), "evicts keys", Duration::ZERO);
        let now = shared.now();
        let keys = {
            let host = &shared.state().sites[site];
            host.server.keys(host.wall_clock(now))
        };

        for (key, ..) in keys {
            if shared.one_in(one_in) && shared.state().sites[site].server.is_volatile(&key) {
                shared.state().sites[site].server.evict(&key);
            }
        }
        shared.state().sites[site].server.evict("cache entry");
    }

    async fn restart(&self, sites: impl IntoIterator<Item = usize>, keeps: SurvivingData) {
        let down = Duration::from_millis(1);
        let crashes =
            Vec::from_iter(sites.into_iter().map(|site| Fault::Crash { site, down, keeps }));
        join_all(
            crashes.into_iter().map(|crash| async move { crash.inject(&self.stage.world).await }),
        )
        .await;
    }

    fn kill_proxies(&mut self) {
        self.repairs.abort_all();
        (0..PROXIES).for_each(|proxy| self.stage.world.proxy(proxy).kill());
    }

    fn start_proxies(&mut self) {
        let world = &self.stage.world;
        (0..PROXIES).for_each(|proxy| world.install_proxy(Proxy::start(world, proxy, false)));
        self.start_repairs();
    }

    /// Waits for the recovery and its repairs, and then checks the time of every hold.
    async fn require_holds(&self) {
        let stage = &self.stage;
        // The proxies detect an eviction at their next probe.
        stage.wait(2_000).await;
        require_all_votes(&stage.world, 0..PROXIES, HEAL_TIMEOUT).await;
        stage.wait(REPAIR_MS).await;

        for (lock, allowed) in &self.holds {
            let status = stage.world.proxy(0).router.get(&name(lock)).await.ok();
            let left = status.map(|status| status.held.map_or(Duration::ZERO, |held| held.left));
            stage.require(
                &format!("{allowed:?} left of {lock}, and not {left:?}"),
                left.is_some_and(|left| allowed.contains(&left)),
            );
        }
    }

    /// Adds a few holds, whose changes can miss a minority of the nodes.
    async fn add_random_holds(&mut self) {
        let world = self.stage.world.clone();
        for _ in 0..5 {
            let change = Change::ALL[pick(&world, Change::ALL.len())];
            let first = pick(&world, self.nodes());
            let count = if world.shared.one_in(3) { self.nodes() / 2 } else { 0 };
            let missed = Vec::from_iter((first..first + count).map(|site| site % self.nodes()));
            self.add_hold(pick(&world, PROXIES), change, &missed).await;
        }
    }

    /// Lets random nodes evict and restart, possibly while no proxy runs.
    async fn inject_random_faults(&mut self) {
        let world = self.stage.world.clone();
        let shared = &world.shared;
        let nodes = self.nodes();
        let most_nodes = || Vec::from_iter((0..nodes).filter(|_| !shared.one_in(5)));

        let is_unobserved = shared.one_in(2);
        if is_unobserved {
            self.kill_proxies();
        }
        let one_in = [1, 1, 2][pick(&world, 3)];
        most_nodes().into_iter().for_each(|site| self.evict(site, one_in));

        // A pause puts the restarts into the recovery from the evictions.
        shared.sleep(shared.span(0, 2_000)).await;
        if !shared.one_in(3) {
            self.restart(most_nodes(), SurvivingData::Everything).await;
        }
        let is_emptied = nodes > 1 && shared.one_in(4);
        if is_emptied {
            self.restart([pick(&world, nodes)], SurvivingData::Nothing).await;
        }
        if is_unobserved {
            self.start_proxies();
        }

        // With an empty and an unreachable node, the only other one may have missed a release.
        if !is_emptied && shared.one_in(2) {
            let (proxy, site) = (pick(&world, PROXIES), pick(&world, nodes));
            let span = shared.span(500, 4_000);
            Fault::Blackhole { proxy, site, requests: true, replies: true, span }
                .inject(&world)
                .await;
            shared.sleep(span).await;
        }
    }
}

fn size(nodes: usize) -> WorldConfig {
    WorldConfig { proxies: PROXIES, max_ttl: ttl(TTL_MS), ..crate::holds::size(nodes, false) }
}

/// Executes the run for `seed`.
pub fn random(seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
    let nodes = [5, 1, 3][(seed % 3) as usize];
    let size = WorldConfig { counter, node_timeout: Duration::from_millis(50), ..size(nodes) };

    keep_safety_violations(simulate(seed, size, Assumptions::Guarded, verbose, async |world| {
        let mut run = Run::start(ScenarioDriver { world: world.clone() }).await;
        for _ in 0..2 {
            run.add_random_holds().await;
            // A repair follows a new hold after two seconds, and removes the ended ones.
            world.shared.sleep(world.shared.span(0, 2_500)).await;
            run.inject_random_faults().await;
            run.require_holds().await;
        }
    }))
}

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, nodes, script| ScriptedScenario { name, size: size(nodes), script };
    vec![
        scenario("changed holds and an eviction", 1, |stage| boxed(eviction(stage))),
        scenario("changed holds and a hidden eviction", 3, |stage| boxed(hidden_eviction(stage))),
        scenario("shortened hold on an emptied node", 3, |stage| boxed(emptied_node(stage))),
        scenario("unmarked hold and a restart", 1, |stage| boxed(unmarked_hold(stage))),
    ]
}

async fn eviction(stage: ScenarioDriver) {
    let mut run = Run::start(stage).await;
    for change in Change::ALL {
        run.add_hold(0, change, &[]).await;
    }

    run.evict(0, 1);
    run.require_holds().await;
}

/// Evicts every hold, and restarts the nodes before a proxy has read their statistics. One node has
/// missed a release.
async fn hidden_eviction(stage: ScenarioDriver) {
    let mut run = Run::start(stage).await;
    for change in Change::ALL {
        run.add_hold(0, change, &[]).await;
    }
    run.add_hold(0, Change::Released, &[2]).await;

    run.kill_proxies();
    (0..3).for_each(|site| run.evict(site, 1));
    run.restart(0..3, SurvivingData::Everything).await;
    run.start_proxies();
    run.require_holds().await;
}

/// Copies a shortened hold to an empty node in a quarantine, and then evicts it everywhere.
async fn emptied_node(stage: ScenarioDriver) {
    let mut run = Run::start(stage).await;
    run.add_hold(0, Change::Shortened, &[]).await;

    // The nodes cannot resync, which would also copy the long entry and its marks.
    run.kill_proxies();
    run.restart([0], SurvivingData::Everything).await;
    run.restart([1, 2], SurvivingData::Nothing).await;
    run.start_proxies();
    run.require_holds().await;

    (0..3).for_each(|site| run.evict(site, 1));
    run.require_holds().await;
}

/// Releases a hold on a server that cannot evict, and restarts that server with an eviction policy.
async fn unmarked_hold(stage: ScenarioDriver) {
    let mut run = Run { stage, repairs: JoinSet::new(), holds: Vec::new() };
    run.add_hold(0, Change::Released, &[]).await;

    run.enable_eviction();
    run.restart([0], SurvivingData::Everything).await;
    run.start_repairs();
    run.require_holds().await;
}
