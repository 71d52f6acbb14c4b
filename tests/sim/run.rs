//! Executes one simulated run: starts clients, injects faults, waits for cleanup and checks the
//! history.

use std::collections::BTreeSet;
use std::future::Future;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redlockd_cluster::groups::HoldRepair;
use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::FencingCounterKind;

use crate::faults::{FaultPlan, SevereFault};
use crate::oracle::history::{Call, History, LeftoverKey, RecoveryCheck};
use crate::oracle::{Assumptions, Violation, check_history};
use crate::task_panics;
use crate::world::client::{Client, Outcome, Workload};
use crate::world::session_client::{SessionClient, session_ttls};
use crate::world::{self, SecondProxyConfig, World, WorldConfig};

/// The simulated time after which a run counts as hung.
const MAX_RUN_TIME: Duration = Duration::from_secs(720);

/// The unanswered call in the history of a run that has exceeded [`MAX_RUN_TIME`].
pub const RUN_END: &str = "the run to end";

/// How long proxies may take to reconnect and clean up after the last fault.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The time that the final acquire may take beyond the longest TTL, to allow for voting, split
/// votes and fast clocks.
const RETRY_ALLOWANCE: Duration = Duration::from_secs(10);

/// The history of a finished run and the violations that the oracle found in it.
#[derive(Debug)]
pub struct RunResult {
    pub history: History,
    pub violations: Vec<Violation>,
    /// The events of the run that a coverage assertion requires.
    pub events: BTreeSet<String>,
}

/// The cluster, workload and faults that a seed selects.
struct RunConfig {
    size: WorldConfig,
    clients: usize,
    /// The number of clients that hold their leases through sessions.
    holders: usize,
    habits: Workload,
    /// Whether an operator revokes leases during the run.
    revokes: bool,
    plan: FaultPlan,
}

impl RunConfig {
    fn new(seed: u64, counter: FencingCounterKind, breakage: Option<SevereFault>) -> Self {
        // Invert the seed to get random numbers that are independent of the world's.
        let rng = &mut StdRng::seed_from_u64(!seed);
        let nodes = *[5, 5, 5, 3, 4].choose(rng).expect("some");
        let mut proxies = rng.random_range(1..=3);
        let until = Duration::from_millis(rng.random_range(6_000..12_000));
        let loses_one_in = *[0, 0, 30].choose(rng).expect("some");

        let kind = rng.random_range(0..9);
        let hurry = kind == 1;
        let crowd = kind == 8 && breakage.is_none();
        if hurry || crowd {
            proxies = proxies.max(2);
        }
        let habits = choose_workload(rng, kind, crowd, loses_one_in, until);

        let mut plan = FaultPlan::generate(rng, nodes, proxies, habits.until, breakage);
        if hurry || rng.random_bool(0.1) {
            plan.slow_down_counter(rng, nodes, proxies);
        }
        if crowd {
            plan = FaultPlan::default();
        }

        let latency = Duration::from_millis(*[1, 1, 1, 8].choose(rng).expect("some"));
        let holders = if hurry || crowd { 0 } else { *[0, 0, 1, 2].choose(rng).expect("some") };
        let longest = longest_ttl(&habits, holders);
        let size = WorldConfig {
            nodes,
            proxies,
            node_timeout: Duration::from_millis(50),
            latency,
            max_ttl: Ttl::from_millis(longest, Ttl::LONGEST).expect("a good TTL"),
            established: rng.random_ratio(3, 4),
            counter,
            second: SecondProxyConfig::Same,
            moves: false,
            hold_repair: HoldRepair::Automatic,
        };

        let clients = rng.random_range(4..=7);
        let revokes = rng.random_ratio(1, 3) && !crowd;
        Self {
            size,
            clients: if crowd { 3 * clients } else { clients },
            holders,
            habits,
            revokes,
            plan,
        }
    }
}

/// Returns the workload of run type `kind`.
fn choose_workload(
    rng: &mut StdRng,
    kind: i32,
    crowd: bool,
    loses_one_in: u32,
    until: Duration,
) -> Workload {
    match kind {
        // Use long TTLs, so that leaked keys are still present at the end.
        0 => Workload {
            names: 12,
            ttls: vec![20_000],
            rests_ms: 300,
            holds_ms: 700,
            crowd: false,
            loses_one_in,
            until,
        },

        // Change holders rapidly, while some proxies have a slow route to the counter.
        1 => {
            let names = rng.random_range(1..=3);
            Workload {
                names,
                ttls: vec![30, 100, 1_000, 1_000],
                rests_ms: 10,
                holds_ms: 3,
                crowd: false,
                loses_one_in,
                until: until / 4,
            }
        }

        // Test fairness: many clients at every proxy wait for one lock, with no faults.
        _ if crowd => {
            let until = until / 2;
            Workload {
                names: 1,
                ttls: vec![3_000],
                rests_ms: 2,
                holds_ms: 1,
                crowd,
                loses_one_in: 0,
                until,
            }
        }

        _ => {
            let ttls: &[&[u64]] = &[
                &[300, 1_000],
                &[500, 2_000],
                &[200, 600, 3_000],
                &[1_000, 1_000, 1_000, 15_000],
                &[400],
            ];
            let ttls = ttls.choose(rng).expect("some").to_vec();
            Workload {
                names: rng.random_range(1..=4),
                ttls,
                rests_ms: 400,
                holds_ms: 700,
                crowd: false,
                loses_one_in,
                until,
            }
        }
    }
}

/// Returns the longest TTL that any client requests, in milliseconds.
fn longest_ttl(habits: &Workload, holders: usize) -> u64 {
    let of_holders = if holders > 0 { session_ttls(&habits.ttls) } else { Vec::new() };
    habits.ttls.iter().copied().chain(of_holders).max().unwrap_or_default()
}

/// Executes the random run for `seed`, optionally with a severe fault.
pub fn random(
    seed: u64,
    counter: FencingCounterKind,
    breakage: Option<SevereFault>,
    verbose: bool,
) -> RunResult {
    run(seed, RunConfig::new(seed, counter, breakage), breakage, verbose)
}

/// Executes the random run for `seed` with two node groups and prefix migrations between them.
pub fn random_with_migrations(seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
    let mut draw = RunConfig::new(seed, counter, None);
    draw.size.moves = true;
    let mut judged = run(seed, draw, None, verbose);
    // A migration requeues waiters and resets handover counts, so fairness cannot be checked.
    judged.violations.retain(|violation| !["fifo", "starvation"].contains(&violation.invariant));
    judged
}

fn run(seed: u64, draw: RunConfig, breakage: Option<SevereFault>, verbose: bool) -> RunResult {
    let assumptions = breakage.map_or(Assumptions::Hold, SevereFault::assumptions);
    simulate(seed, draw.size, assumptions, verbose, async move |world| {
        let RunConfig { clients, holders, habits, revokes, plan, .. } = draw;
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..clients {
            let client =
                Arc::new(Client::new(&world, format!("client {number}"), habits.loses_one_in));
            tasks.spawn(client.run(habits.clone()));
        }
        for number in 0..holders {
            let client =
                Arc::new(Client::new(&world, format!("holder {number}"), habits.loses_one_in));
            tasks.spawn(SessionClient::new(client, habits.clone()).run());
        }

        if revokes {
            tasks.spawn(world::operator::revoke_randomly(
                world.clone(),
                habits.names,
                habits.until,
            ));
        }
        if world.size.moves {
            tasks.spawn(world::operator::migrate_prefixes(world.clone(), habits.until));
        }

        plan.inject(world.clone()).await;
        while tasks.join_next().await.is_some() {}

        let names: Vec<String> = (0..habits.names).map(|name| format!("name-{name}")).collect();
        let longest = Duration::from_millis(longest_ttl(&habits, holders));
        settle(&world, &names, longest).await;
    })
}

/// Runs a scenario in a new simulated world and checks the resulting history.
pub fn simulate<F: Future<Output = ()>>(
    seed: u64,
    size: WorldConfig,
    assumptions: Assumptions,
    verbose: bool,
    scenario: impl FnOnce(Arc<World>) -> F,
) -> RunResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");

    let panics_before = task_panics::count();
    let (history, found, events) = runtime.block_on(async {
        let world = World::new(seed, size, verbose);
        tokio::select! {
            biased;
            () = scenario(world.clone()) => {}
            () = world.shared.time.until(MAX_RUN_TIME) => record_hang(&world, RUN_END),
        }

        let state = &mut *world.shared.state();
        (take(&mut state.history), take(&mut state.violations), take(&mut state.events))
    });

    assert_eq!(task_panics::count(), panics_before, "a task of seed {seed} has panicked");
    let violations = check_history(&history, assumptions).into_iter().chain(found).collect();
    RunResult { history, violations, events }
}

fn record_hang(world: &World, what: &str) {
    let now = world.shared.now();
    let call = Call { what: what.to_owned(), sent: now, answered: None, due: now };
    world.shared.state().history.calls.push(call);
}

/// Returns whether all proxies are idle at the same instant. A hung client may still wait for a lock.
async fn are_proxies_idle(world: &World) -> bool {
    let are_idle = || (0..world.size.proxies).all(|number| world.proxy(number).is_idle());
    if !are_idle() {
        return false;
    }

    // A request that was cancelled at this instant cleans up in a task that has not run yet.
    world.shared.sleep(Duration::from_millis(1)).await;
    are_idle()
}

/// Waits until all proxies are idle, records leftover keys, and acquires each lock once more.
pub async fn settle(world: &Arc<World>, names: &[String], longest_ttl: Duration) {
    let shared = &world.shared;
    while shared.state().late_requests > 0 {
        shared.sleep(Duration::from_millis(5)).await;
    }

    let bound = shared.now() + CLEANUP_TIMEOUT;
    while !are_proxies_idle(world).await {
        if shared.now() > bound {
            return record_hang(world, "the proxies to be idle");
        }
        shared.sleep(Duration::from_millis(5)).await;
    }
    record_leftovers(world);

    // The last fault may have put a quorum into quarantine.
    let longest_ttl = 2 * longest_ttl + shared.state().set_back;
    for name in names {
        let client = Arc::new(Client::new(world, "the last", 0));
        let wait = longest_ttl + longest_ttl / 100 + RETRY_ALLOWANCE;
        let asked = shared.now();
        let proxy = shared.with_rng(|rng| rng.random_range(0..world.size.proxies));

        let outcome = client
            .acquire(proxy, &client.request(name, 400, wait), wait + RETRY_ALLOWANCE, None)
            .await;

        let granted = matches!(outcome, Outcome::Held(_)).then(|| shared.now());
        let recovery = RecoveryCheck {
            name: name.clone(),
            asked,
            granted,
            due: asked + wait + RETRY_ALLOWANCE,
        };
        shared.state().history.recoveries.push(recovery);

        if let Outcome::Held(held) = outcome {
            client.write(&held).await;
            client.release(&held).await;
        }
    }
}

fn record_leftovers(world: &World) {
    let now = world.shared.now();
    let state = &mut *world.shared.state();
    for site in &state.sites[..world.size.nodes] {
        for (key, value, _) in site.server.keys(site.wall_clock(now)) {
            let value = String::from_utf8_lossy(&value.unwrap_or_default()).into_owned();
            if key.starts_with("lock:") && !state.owned.contains(&value) {
                let moved = world
                    .size
                    .moves
                    .then_some("its lock has moved to another group of nodes since");
                let excused = state
                    .excused
                    .get(&(site.number, value))
                    .copied()
                    .or(moved)
                    .map(ToString::to_string);

                state.history.leftovers.push(LeftoverKey {
                    node: format!("node {}", site.number),
                    key,
                    excused,
                });
            }
        }
    }
}
