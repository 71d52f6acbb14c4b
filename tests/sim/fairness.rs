//! Scripted scenarios in which proxies at different distances take turns
//! (`docs/design/protocol/wait-queues.md`, "Fairness between proxies").

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use redlockd_engine::lease::HoldMode;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_redis::node::channel_number;
use tokio::task::JoinSet;

use crate::scripted::{LONG_TTL_MS, SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;
use crate::world::client::{Client, Outcome};
use crate::world::net::NetworkRoute;
use crate::world::proxy::LockRequest;

const LOCK: &str = "orders/42";
const WAIT: Duration = Duration::from_secs(10);

/// The grants per turn: one more than the simulation's handover limit.
const TURN: u32 = 5;

/// The hold time of a job that is not slow, so that a proxy uses its whole turn.
const QUICK_JOB: Duration = Duration::from_millis(45);

/// The hold time of a quick job on a semaphore, whose jobs are slow only after a second.
const QUICK_SLOT_JOB: Duration = Duration::from_millis(50);

/// The hold time of a job that is slow, even for a semaphore.
const SLOW_JOB: Duration = Duration::from_secs(2);

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, nodes, proxies, script| ScriptedScenario {
        name,
        size: WorldConfig { nodes, proxies, counter: FencingCounterKind::Quorum, ..SIZE },
        script,
    };

    vec![
        scenario("distant waiter", 1, 2, |stage| boxed(distant_waiter(stage, LOCK, 1, 1))),
        scenario("distant waiter and handovers", 5, 2, |stage| {
            boxed(distant_waiter(stage, LOCK, 1, 4))
        }),
        scenario("distant waiter and two busy proxies", 3, 3, |stage| {
            boxed(distant_waiter(stage, LOCK, 1, 2))
        }),
        scenario("distant waiter for a path", 3, 2, |stage| {
            boxed(distant_waiter(stage, "//orders/42", 1, 1))
        }),
        scenario("distant waiter for a slot", 3, 2, |stage| {
            boxed(distant_waiter(stage, LOCK, 2, 2))
        }),
        scenario("distant waiter for a slot, with handovers", 1, 2, |stage| {
            boxed(distant_waiter(stage, LOCK, 2, 5))
        }),
        scenario("waiter for another name", 1, 2, |stage| boxed(waiter_for_another_name(stage))),
        scenario("hung requester", 1, 2, |stage| boxed(hung_requester(stage))),
        scenario("order keeps the lock busy", 3, 4, |stage| {
            boxed(order_keeps_the_lock_busy(stage))
        }),
        scenario("slow worker", 3, 2, |stage| boxed(slow_workers(stage, LOCK, 1, 1))),
        scenario("slow workers", 3, 2, |stage| boxed(slow_workers(stage, LOCK, 1, 3))),
        scenario("slow workers on a path", 3, 2, |stage| {
            boxed(slow_workers(stage, "//orders/42", 1, 2))
        }),
        scenario("slow workers on slots", 3, 2, |stage| boxed(slow_workers(stage, LOCK, 2, 4))),
    ]
}

/// Workers that take one lock for the time `job`, again and again, until they are dropped.
struct Workers {
    grants: Arc<AtomicU32>,
    tasks: JoinSet<()>,
}

impl Workers {
    /// Starts `count` workers at every proxy but the first.
    fn start(stage: &ScenarioDriver, name: &str, slots: u32, count: usize, job: Duration) -> Self {
        let mut workers = Self { grants: Arc::default(), tasks: JoinSet::new() };
        for proxy in 1..stage.world.size.proxies {
            for number in 0..count {
                let client = Arc::new(Client::new(&stage.world, format!("w{proxy}.{number}"), 0));
                let request = LockRequest { slots, ..client.request(name, LONG_TTL_MS, WAIT) };
                let grants = workers.grants.clone();

                workers.tasks.spawn(async move {
                    while let Outcome::Held(held) =
                        client.acquire(proxy, &request, WAIT, None).await
                    {
                        grants.fetch_add(1, Ordering::Relaxed);
                        client.world.shared.sleep(job).await;
                        client.release(&held).await;
                    }
                });
            }
        }

        workers
    }

    async fn grants_during(&self, work: impl Future<Output = ()>) -> u32 {
        let before = self.grants.load(Ordering::Relaxed);
        work.await;
        self.grants.load(Ordering::Relaxed) - before
    }
}

/// Waits for a lock at the first proxy, and releases it at once.
async fn wait_for(stage: &ScenarioDriver, name: &str, slots: u32, mode: HoldMode) {
    let bob = Arc::new(Client::new(&stage.world, "bob", 0));
    let request = LockRequest { slots, mode, ..bob.request(name, LONG_TTL_MS, WAIT) };
    if let Outcome::Held(held) = bob.acquire(0, &request, WAIT, None).await {
        bob.release(&held).await;
    }
}

/// Requires that a waiter 80 ms away gets the lock within three turns of each busy proxy and slot.
async fn distant_waiter(stage: ScenarioDriver, name: &str, slots: u32, count: usize) {
    stage.world.shared.state().routes[0].fill(NetworkRoute::fixed(Duration::from_millis(40)));
    let job = if slots == 1 { QUICK_JOB } else { QUICK_SLOT_JOB };
    let workers = Workers::start(&stage, name, slots, count, job);
    let busy_proxies = stage.world.size.proxies as u32 - 1;
    // The first wait also opens the subscription, which takes as long as two turns. The limit
    // does not cover a semaphore's longest search for a free slot, which precedes the turn request.
    let limit = TURN * slots * (2 + 3 * busy_proxies);

    let reader = if slots == 1 { HoldMode::Shared } else { HoldMode::Exclusive };
    for mode in [HoldMode::Exclusive, reader, HoldMode::Exclusive] {
        let resumed = workers.grants_during(stage.wait(500)).await;
        stage.require("grants for the workers after a yield", resumed > 0);

        let passed = workers.grants_during(wait_for(&stage, name, slots, mode)).await;
        stage.require(&format!("a turn before {passed} other grants"), passed <= limit);
    }
}

/// Requires that a waiter 80 ms away is served right after the workers that were already waiting.
async fn slow_workers(stage: ScenarioDriver, name: &str, slots: u32, count: usize) {
    stage.world.shared.state().routes[0].fill(NetworkRoute::fixed(Duration::from_millis(40)));
    let workers = Workers::start(&stage, name, slots, count, SLOW_JOB);
    stage.wait(500).await;

    let passed = workers.grants_during(wait_for(&stage, name, slots, HoldMode::Exclusive)).await;
    // If slots are released together, the head takes one, and a newcomer can take each other one.
    // The count also includes the grants that follow Bob's own, before his release has returned.
    let rounds = count as u32 - slots + 1;
    stage.require(&format!("a grant before {passed} others"), passed <= rounds * slots);
}

/// Requires that passing a lock between three distant proxies is nearly as fast as handovers.
async fn order_keeps_the_lock_busy(stage: ScenarioDriver) {
    let (job, round_trip) = (Duration::from_millis(250), Duration::from_millis(20));
    for routes in &mut stage.world.shared.state().routes {
        routes.fill(NetworkRoute::fixed(round_trip / 2));
    }

    let workers = Workers::start(&stage, LOCK, 1, 2, job);
    stage.wait(2_000).await;

    let handovers = 60;
    let time = (job + round_trip) * handovers;
    let grants = workers.grants_during(stage.world.shared.sleep(time)).await;
    stage.require(&format!("{grants} grants of {handovers}"), grants * 10 >= handovers * 9);
}

async fn waiter_for_another_name(stage: ScenarioDriver) {
    let channel = channel_number("lock:", LOCK);
    let mut names = (0..10_000).map(|number| format!("other/{number}"));
    let other = names.find(|name| channel_number("lock:", name) == channel).unwrap();
    stage.hold(1, &stage.request("alice", &other, LONG_TTL_MS)).await;

    let workers = Workers::start(&stage, LOCK, 1, 2, QUICK_JOB);
    let alone = workers.grants_during(stage.world.shared.sleep(WAIT)).await;
    let beside = workers.grants_during(wait_for(&stage, &other, 1, HoldMode::Exclusive)).await;
    stage.require(&format!("{beside} grants of {alone}"), beside * 100 >= alone * 95);
}

async fn hung_requester(stage: ScenarioDriver) {
    let workers = Workers::start(&stage, LOCK, 1, 2, QUICK_JOB);
    stage.wait(20).await;

    let hang = async {
        stage.wait(60).await;
        stage.world.proxy(0).pause(Duration::from_secs(8));
        let slowed = workers.grants_during(stage.wait(5_000)).await;
        stage.require("one turn per yield", (3 * TURN..12 * TURN).contains(&slowed));

        let later = workers.grants_during(stage.wait(2_000)).await;
        stage.require("no yield to an expired request", later >= 30);
    };
    futures::join!(wait_for(&stage, LOCK, 1, HoldMode::Exclusive), hang);
}
