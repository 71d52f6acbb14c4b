//! Scripted scenarios for changes of the stored node list and `max_ttl`
//! (`docs/design/protocol/reconfiguration.md`, "Stored settings").
//!
//! With three initial nodes, servers 0 to 2 are those nodes, and servers 4 and 5 are empty.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use redlockd_engine::membership::{FencingCounterKind, StoredSettings};
use redlockd_redis::node::Operation;
use tokio::task::JoinHandle;

use crate::partial::ttl;
use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;
use crate::world::net::NetworkRoute;

pub const FIVE: [usize; 5] = [0, 1, 2, 4, 5];
const SHORT_TTL_MS: u64 = 1_500;
const TTL_MS: u64 = 6_000;

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, nodes, max_ttl_ms, script| ScriptedScenario {
        name,
        size: WorldConfig { nodes, max_ttl: ttl(max_ttl_ms), ..SIZE },
        script,
    };
    let with_quorum_counter = |name, scenario: ScriptedScenario| ScriptedScenario {
        name,
        size: WorldConfig { counter: FencingCounterKind::Quorum, ..scenario.size },
        ..scenario
    };

    let resizing = scenario("shrinking and growing", 3, SHORT_TTL_MS, |stage| {
        boxed(shrinking_and_growing(stage))
    });
    let random =
        scenario("random list changes", 3, SHORT_TTL_MS, |stage| boxed(random_list_changes(stage)));

    vec![
        scenario("stray proxy", 3, SHORT_TTL_MS, |stage| boxed(stray_proxy(stage))),
        scenario("rollout", 3, SHORT_TTL_MS, |stage| boxed(rollout(stage))),
        scenario("lease on a removed node", 5, TTL_MS, |stage| {
            boxed(lease_on_a_removed_node(stage))
        }),
        scenario("vote of a removed node", 4, TTL_MS, |stage| boxed(vote_of_a_removed_node(stage))),
        scenario("competing removals", 4, SHORT_TTL_MS, |stage| boxed(competing_removals(stage))),
        scenario("only standby nodes", 3, SHORT_TTL_MS, |stage| boxed(only_standby_nodes(stage))),
        scenario("restart among two", 3, TTL_MS, |stage| boxed(restart_among_two(stage))),
        scenario("data loss while lowering max_ttl", 3, TTL_MS, |stage| {
            boxed(data_loss_while_lowering(stage))
        }),
        scenario("lowered max_ttl", 3, TTL_MS, |stage| boxed(lowered_max_ttl(stage))),
        scenario("lowering max_ttl between two steps", 5, TTL_MS, |stage| {
            boxed(lowering_between_steps(stage))
        }),
        with_quorum_counter("shrinking and growing with the quorum counter", resizing.clone()),
        with_quorum_counter("random list changes with the quorum counter", random.clone()),
        resizing,
        random,
    ]
}

/// Clients that run in the background until [`Workload::stop`].
struct Workload {
    is_over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Workload {
    async fn stop(self) {
        self.is_over.store(true, Ordering::Relaxed);
        futures::future::try_join_all(self.tasks).await.unwrap();
    }
}

impl ScenarioDriver {
    /// Starts a proxy that is configured with the servers at `sites`, and returns its number.
    async fn add_proxy(&self, sites: &[usize]) -> usize {
        let number =
            self.world.add_proxy(sites, NetworkRoute::usual(self.world.size.latency)).number;
        self.wait(300).await;
        number
    }

    /// Replaces the initial proxies with two that are configured with the servers at `sites`.
    pub async fn replace_proxies(&self, sites: &[usize]) -> [usize; 2] {
        let added = [self.add_proxy(sites).await, self.add_proxy(sites).await];
        (0..self.world.size.proxies).for_each(|proxy| self.world.proxy(proxy).kill());
        added
    }

    fn settings(&self, proxy: usize) -> StoredSettings {
        self.world.proxy(proxy).router.weakest().stored_settings().unwrap()
    }

    /// Waits for at most 30 seconds, and records a violation unless `condition` then holds.
    pub async fn eventually(&self, what: &str, condition: impl Fn() -> bool) {
        for _ in 0..300 {
            if condition() {
                break;
            }
            self.wait(100).await;
        }
        self.require(what, condition());
    }

    pub async fn set_nodes(&self, proxy: usize, sites: &[usize]) -> bool {
        let names: Vec<Arc<str>> = sites.iter().map(|site| format!("n{site}").into()).collect();
        self.world.proxy(proxy).router.weakest().set_nodes(&names).await.is_ok()
    }

    pub async fn wait_for_list(&self, proxy: usize, sites: &[usize]) {
        self.eventually(&format!("the list {sites:?}"), || {
            let settings = self.settings(proxy);
            let voting = self.world.proxy(proxy).router.weakest().voting();
            let is_stored =
                sites.iter().all(|site| settings.nodes.contains(&format!("n{site}").into()));
            is_stored
                && (settings.nodes.len(), voting, settings.list_change)
                    == (sites.len(), sites.len(), None)
        })
        .await;
    }

    pub async fn change_nodes(&self, proxy: usize, sites: &[usize]) {
        self.require("the command", self.set_nodes(proxy, sites).await);
        self.wait_for_list(proxy, sites).await;
    }

    /// Renews one lease through the first proxy, while all proxies compete for it and for another
    /// lock. With `must_survive`, losing that lease is a violation.
    fn start_workload(&self, proxies: &[usize], must_survive: bool) -> Workload {
        let is_over = Arc::new(AtomicBool::new(false));
        let context = || (Self { world: self.world.clone() }, is_over.clone());

        let (stage, stops) = context();
        let first = proxies[0];
        let mut tasks = vec![tokio::spawn(async move {
            let Some((holder, mut held)) = stage.try_acquire("holder", first, SHORT_TTL_MS).await
            else {
                return stage.require("a lock for the holder", !must_survive);
            };

            while !stops.load(Ordering::Relaxed) {
                stage.wait(SHORT_TTL_MS / 5).await;
                let before = held.ends;
                if holder.clock.now() >= before {
                    return stage.require("a valid lease", !must_survive);
                }

                holder.renew(&mut held, ttl(SHORT_TTL_MS)).await;
                if held.ends == before {
                    // A renewal can fail in the round trip between the writes to two nodes.
                    stage.wait(20).await;
                    holder.renew(&mut held, ttl(SHORT_TTL_MS)).await;
                }
                stage.require("every renewal", held.ends > before || !must_survive);
            }
        })];

        for &proxy in proxies {
            let (stage, stops) = context();
            tasks.push(tokio::spawn(async move {
                while !stops.load(Ordering::Relaxed) {
                    stage.wait(stage.world.shared.with_rng(|rng| rng.random_range(100..600))).await;
                    stage.try_acquire("rival", proxy, SHORT_TTL_MS).await;
                    if let Some((client, held)) =
                        stage.spawn_acquire_named("jobs", "worker", proxy, 500).await.unwrap()
                    {
                        stage.wait(100).await;
                        client.release(&held).await;
                    }
                }
            }));
        }

        Workload { is_over, tasks }
    }
}

/// Runs a proxy that lacks one node's address beside correctly configured ones.
async fn stray_proxy(stage: ScenarioDriver) {
    let stray = stage.add_proxy(&[0, 1]).await;
    stage.require(
        "a lock at the stray proxy",
        stage.try_acquire("ann", stray, SHORT_TTL_MS).await.is_some(),
    );
    stage.wait(13_000).await;
    stage.require("the same list", stage.settings(0).nodes.len() == 3);
}

/// Replaces the proxies with ones that have one more node, without any command.
async fn rollout(stage: ScenarioDriver) {
    let proxies = stage.replace_proxies(&FIVE[..4]).await;
    let workload = stage.start_workload(&proxies, true);
    stage.wait_for_list(proxies[0], &FIVE[..4]).await;
    workload.stop().await;
}

/// Goes from three nodes to one, then to five and back, while a lease is renewed.
async fn shrinking_and_growing(stage: ScenarioDriver) {
    let proxies = stage.replace_proxies(&FIVE).await;
    let workload = stage.start_workload(&proxies, true);

    stage.change_nodes(proxies[0], &[1]).await;
    stage.change_nodes(proxies[1], &FIVE).await;
    stage.restart_empty(1).await;
    stage.wait_for_voters(proxies[0], 5).await;
    stage.change_nodes(proxies[0], &[2, 4, 5]).await;

    workload.stop().await;
}

/// Sends random commands through proxies with different configurations, while nodes restart and
/// routes stall. Afterwards the cluster must reach the last list without further help.
async fn random_list_changes(stage: ScenarioDriver) {
    let mut proxies = Vec::from(stage.replace_proxies(&FIVE).await);
    proxies.push(stage.add_proxy(&FIVE[..4]).await);
    let workload = stage.start_workload(&proxies, false);
    let shared = &stage.world.shared;

    for _ in 0..10 {
        let (proxy, count) =
            shared.with_rng(|rng| (*proxies.choose(rng).unwrap(), rng.random_range(1..=5)));
        let sites: Vec<usize> = shared.with_rng(|rng| FIVE.sample(rng, count).copied().collect());

        match shared.with_rng(|rng| rng.random_range(0..5)) {
            0 => stage.restart_empty(sites[0]).await,
            1 => drop(stage.delay_requests(
                proxy,
                &sites,
                shared.with_rng(|rng| rng.random_range(100..4_000)),
            )),
            _ => drop(stage.set_nodes(proxy, &sites).await),
        }
        shared.sleep(shared.up_to(Duration::from_secs(3))).await;
    }

    stage.wait(4_000).await;
    stage.eventually("a quorum", || stage.world.proxy(proxies[0]).router.ready().is_ok()).await;
    stage.change_nodes(proxies[0], &FIVE[..3]).await;
    workload.stop().await;
}

/// Removes node 4 of five while a lease is only on nodes 0, 1 and 4.
async fn lease_on_a_removed_node(stage: ScenarioDriver) {
    let Some(id) =
        stage.without(0, &[2, 3], stage.hold(0, &stage.request("ann", "orders/42", TTL_MS))).await
    else {
        return;
    };

    stage.change_nodes(0, &[0, 1, 2, 3]).await;
    let proxy = stage.world.proxy(0);
    stage.require("the renewal", proxy.renew(&id, ttl(TTL_MS)).await.is_ok_and(|lease| lease.held));

    stage.pause_server(4);
    stage.wait(20).await;
    stage.require(
        "a renewal without that node",
        proxy.renew(&id, ttl(TTL_MS)).await.is_ok_and(|lease| lease.held),
    );
}

/// Removes node 3 of four. It still votes for the previous list, but is no part of a new quorum.
async fn vote_of_a_removed_node(stage: ScenarioDriver) {
    stage.change_nodes(0, &[0, 1, 2]).await;
    stage.wait_for_list(1, &[0, 1, 2]).await;
    stage.without(0, &[2, 3], stage.hold(0, &stage.request("ann", "orders/42", TTL_MS))).await;
    stage.try_acquire("bob", 1, TTL_MS).await;
}

/// Rolls out two different removals at once. Each proxy can write only to its own half of the nodes.
///
/// Later, the proxy whose half lacks the first node also reaches a node of the other half.
async fn competing_removals(stage: ScenarioDriver) {
    (0..2).for_each(|proxy| stage.world.proxy(proxy).kill());

    let changes_list = |op: &Operation| {
        let Operation::Record { change, .. } = op else { return false };
        !change.new.ends_with(" nodes=n0,n1,n2,n3")
    };
    let [first, second] = [([0, 2, 3], [1, 2]), ([1, 2, 3], [0, 3])].map(|(sites, other_half)| {
        let proxy =
            stage.world.add_proxy(&sites, NetworkRoute::usual(stage.world.size.latency)).number;
        stage.stall_requests(proxy, &other_half, Some(changes_list));
        proxy
    });
    stage.wait(20_000).await;

    for round in 0..80 {
        if round == 45 {
            stage.stall_requests(second, &[3], None);
        }
        stage.wait(200).await;
        drop((
            stage.spawn_acquire("ann", first, SHORT_TTL_MS),
            stage.spawn_acquire("bob", second, SHORT_TTL_MS),
        ));
    }
    stage.wait(2_000).await;
}

/// Starts a proxy that reaches only the two standby nodes and an empty member, which are a majority
/// of its configured nodes.
async fn only_standby_nodes(stage: ScenarioDriver) {
    let connected = stage.add_proxy(&FIVE).await;
    // A standby record is written after the node's next probe.
    stage.wait(1_200).await;
    [connected, 1].into_iter().for_each(|proxy| stage.world.proxy(proxy).kill());

    stage.delay_requests(0, &[2], 60_000);
    stage.restart_empty(2).await;
    let workload = stage.start_workload(&[0], true);

    let isolated =
        stage.world.add_proxy(&FIVE, NetworkRoute::usual(stage.world.size.latency)).number;
    stage.delay_requests(isolated, &[0, 1], 60_000);
    // This covers the wait for the unreachable node, the quarantine and a takeover of the recovery.
    stage.wait(12_000).await;

    stage.try_acquire("bob", isolated, SHORT_TTL_MS).await;
    workload.stop().await;
}

/// Removes node 2 and restarts node 1, while a lease is only on those two.
async fn restart_among_two(stage: ScenarioDriver) {
    stage.without(0, &[0], stage.hold(0, &stage.request("ann", "orders/42", TTL_MS))).await;
    stage.change_nodes(0, &[0, 1]).await;
    stage.restart_empty(1).await;
    stage.wait(3_000).await;
    stage.try_acquire("bob", 1, TTL_MS).await;
}

/// Empties a majority just after `max_ttl` was lowered, while a longer lease is valid.
async fn data_loss_while_lowering(stage: ScenarioDriver) {
    // Other proxies keep the quarantine as long as their configuration.
    let short = stage.world.add_proxy_with_max_ttl(ttl(1_000));
    stage.without(0, &[2], stage.hold(0, &stage.request("ann", "orders/42", TTL_MS))).await;

    stage.require("the command", stage.world.proxy(0).router.set_max_ttl(ttl(1_000)).await.is_ok());
    stage.wait(1_500).await;
    // The handler would refuse this TTL, but a request can pass it just before the change.
    let router = &stage.world.proxy(1).router;
    let request = stage.request("eve", "other", TTL_MS).spec(router.now());
    stage.require("no longer lease", router.acquire(request).await.is_err());

    [0, 1].into_iter().for_each(|proxy| stage.world.proxy(proxy).kill());
    stage.restart_empty(0).await;
    stage.restart_empty(1).await;
    stage.wait(3_000).await;

    stage.try_acquire("bob", short.number, 1_000).await;
}

/// Lowers `max_ttl`, which shortens the next quarantine, and raises it again.
async fn lowered_max_ttl(stage: ScenarioDriver) {
    let short = stage.world.add_proxy_with_max_ttl(ttl(1_000)).number;
    stage.require("the command", stage.world.proxy(0).router.set_max_ttl(ttl(1_000)).await.is_ok());
    stage
        .eventually("the lower value", || stage.settings(short).max_ttl == Duration::from_secs(1))
        .await;

    [0, 1].into_iter().for_each(|proxy| stage.world.proxy(proxy).kill());
    stage.restart_empty(0).await;
    stage.restart_empty(1).await;
    stage.wait(3_500).await;
    stage.require(
        "a lock after a short quarantine",
        stage.try_acquire("bob", short, 1_000).await.is_some(),
    );

    stage.require(
        "the second command",
        stage.world.proxy(short).router.set_max_ttl(ttl(TTL_MS)).await.is_ok(),
    );
    stage
        .eventually("the higher value", || {
            stage.settings(short).grant_limit == Duration::from_millis(TTL_MS)
        })
        .await;
}

/// Lowers `max_ttl` while five nodes shrink to three. One proxy keeps renewing a lease on nodes 2,
/// 3 and 4, which are a quorum of only the first list.
async fn lowering_between_steps(stage: ScenarioDriver) {
    let partial = stage.add_proxy(&[2, 3, 4]).await;
    let workload = stage.start_workload(&[partial, 0, 1], false);

    let groups = stage.world.proxy(0).router.clone();
    stage.require("the limit", groups.set_max_ttl(ttl(SHORT_TTL_MS)).await.is_ok());
    stage.change_nodes(0, &[0, 1, 2]).await;
    stage.wait(SHORT_TTL_MS).await;
    workload.stop().await;

    let is_lowered = || stage.settings(0).max_ttl == Duration::from_millis(SHORT_TTL_MS);
    stage.eventually("the lower max_ttl", is_lowered).await;
}
