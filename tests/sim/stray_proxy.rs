//! Random runs with two clusters that have the same node names, and a stray proxy.
//!
//! The stray proxy belongs to the first cluster. A reload, a DNS change or a restart gives it a
//! stale, permuted, foreign or partly empty list of servers. No cluster may have two holders, the
//! correct proxies must keep their nodes and leases, and the stray proxy must heal afterwards.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::{FencingCounterKind, MembershipView};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::availability::{Job, require_all_votes, run_short_jobs, violate};
use crate::deployments::{keep_safety_violations, pick};
use crate::faults::{Fault, FaultPlan, SurvivingData};
use crate::oracle::Assumptions;
use crate::run::{RunResult, simulate};
use crate::scripted::SIZE;
use crate::world::{World, WorldConfig};

/// The number of the stray proxy. The proxies before it are the correct ones of the first cluster.
const STRAY: usize = 2;

/// The number of the second cluster's proxy.
const FOREIGN: usize = 3;

const HEAL_TIMEOUT: Duration = Duration::from_secs(40);

/// A time that outlasts the in-use entries, the failover margin and a quarantine together.
const LONG_OUTAGE: Duration = Duration::from_secs(27);

/// The servers that a wrong list can name, each by node.
struct WrongServers {
    foreign: Vec<usize>,
    empty: Vec<usize>,
    /// The first cluster's list before a majority of its servers was replaced.
    stale: Vec<usize>,
}

/// Executes the run for `seed`.
pub fn random(seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
    let rng = &mut StdRng::seed_from_u64(!seed);
    let nodes = *[1, 3, 3, 3, 3, 5].choose(rng).unwrap();
    let size = WorldConfig {
        nodes,
        proxies: FOREIGN + 1,
        counter,
        node_timeout: Duration::from_millis(50),
        max_ttl: Ttl::from_millis(10_000, Ttl::LONGEST).unwrap(),
        established: false,
        ..SIZE
    };

    let mut plan = FaultPlan::generate(rng, nodes, STRAY + 1, Duration::from_secs(25), None);
    // The mistakes restart the servers and the stray proxy themselves.
    plan.0.retain(|(_, it)| {
        !matches!(it, Fault::Crash { .. } | Fault::KillProxy { proxy: STRAY, .. })
    });
    let is_quiet = rng.random_bool(0.5);
    plan.0.retain(|_| !is_quiet);

    keep_safety_violations(simulate(
        seed,
        size,
        Assumptions::Guarded,
        verbose,
        async move |world| {
            let servers = start_clusters(&world).await;

            let mut tasks = JoinSet::new();
            for (proxy, name) in [(0, "job"), (FOREIGN, "foreign job")] {
                let job = Job::start(&world, proxy, name).await;
                let world = world.clone();
                tasks.spawn(async move {
                    job.run(&world).await;
                    if is_quiet || proxy == FOREIGN {
                        violate(&world, "isolation", format!("the job at proxy {proxy} has ended"));
                    }
                });
            }

            for proxy in 0..=FOREIGN {
                let prefix = if proxy == FOREIGN { "foreign task" } else { "task" };
                tasks.spawn(run_short_jobs(world.clone(), proxy, prefix));
            }
            tasks.spawn(compete(world.clone()));
            tasks.spawn(watch_incarnations(world.clone(), servers.foreign.clone()));

            plan.0.iter_mut().for_each(|(at, _)| *at += world.shared.now());
            tokio::join!(biased; plan.inject(world.clone()), async {
                for _ in 0..2 {
                    make_mistake(&world, &servers, is_quiet).await;
                    require_all_votes(&world, 0..=FOREIGN, HEAL_TIMEOUT).await;
                }
            });
            tasks.shutdown().await;
        },
    ))
}

/// Bootstraps both clusters, and then replaces a majority of the first one's servers one at a time.
async fn start_clusters(world: &Arc<World>) -> WrongServers {
    let nodes = world.size.nodes;
    let was_replaced = |node: usize| nodes > 1 && node >= nodes / 2;
    let servers = WrongServers {
        foreign: (nodes + 1..=2 * nodes).collect(),
        empty: (0..nodes).map(|node| world.add_server(node)).collect(),
        stale: (0..nodes)
            .map(|it| if was_replaced(it) { world.add_server(it) } else { it })
            .collect(),
    };

    (0..=nodes).for_each(|hostname| world.repoint_hostname(FOREIGN, hostname));
    (0..=STRAY).for_each(|proxy| point_all(world, proxy, &servers.stale));
    require_all_votes(world, 0..=FOREIGN, HEAL_TIMEOUT).await;

    for node in (0..nodes).filter(|node| was_replaced(*node)) {
        (0..=STRAY).for_each(|proxy| world.point_hostname(proxy, node, node));
        require_all_votes(world, 0..=STRAY, HEAL_TIMEOUT).await;
    }
    world.shared.sleep(Duration::from_secs(2)).await;

    if world.shared.one_in(2) {
        let id = world.proxy(0).router.weakest().read_membership(MembershipView::cluster_id);
        world.shared.state().configured_ids.extend(id.map(|id| (STRAY, id)));
    }
    servers
}

fn point_all(world: &World, proxy: usize, list: &[usize]) {
    list.iter().enumerate().for_each(|(node, site)| world.point_hostname(proxy, node, *site));
}

/// Requests the first cluster's lock through the stray proxy. Never returns.
async fn compete(world: Arc<World>) {
    loop {
        match Job::try_start(&world, STRAY, "job").await {
            Some(job) => job.run(&world).await,
            None => world.shared.sleep(Duration::from_millis(700)).await,
        }
    }
}

/// Requires that no voting server of either cluster is ever superseded.
async fn watch_incarnations(world: Arc<World>, foreign: Vec<usize>) {
    loop {
        world.shared.sleep(Duration::from_millis(500)).await;
        for sites in [&Vec::from_iter(0..world.size.nodes), &foreign] {
            let records = sites.iter().map(|site| world.record_at(*site)).enumerate();
            let records = Vec::from_iter(records.filter_map(|(node, it)| Some((node, it?))));
            for (node, own) in &records {
                if records.iter().any(|(_, other)| other.incarnations[*node] > own.id) {
                    return violate(&world, "isolation", format!("{} is superseded", sites[*node]));
                }
            }
        }
    }
}

/// Returns a wrong list. Empty servers are never a minority of it, because that is a replacement.
fn wrong_list(world: &World, servers: &WrongServers) -> Vec<usize> {
    let nodes = world.size.nodes;
    let mut list = Vec::from_iter(0..nodes);
    let mut order = Vec::from_iter(0..nodes);
    world.shared.with_rng(|rng| order.shuffle(rng));

    let majority = nodes / 2 + 1 + pick(world, nodes - nodes / 2);
    let (count, sources) = match pick(world, 7) {
        0 => return order,
        1 => return servers.stale.clone(),
        2 | 3 => (1 + pick(world, nodes), vec![&servers.foreign]),
        4 => (majority, vec![&servers.foreign, &servers.empty]),
        _ => (majority, vec![&servers.empty]),
    };

    order[..count].iter().for_each(|node| list[*node] = sources[pick(world, sources.len())][*node]);
    list
}

/// Gives the stray proxy a wrong list for a while, and then corrects it.
async fn make_mistake(world: &Arc<World>, servers: &WrongServers, is_quiet: bool) {
    let shared = &world.shared;
    let nodes = world.size.nodes;
    let list = wrong_list(world, servers);
    let count = |sites: &[usize]| list.iter().filter(|site| sites.contains(site)).count();
    let correct = Vec::from_iter(0..nodes);

    // Only a reload can tell empty servers from a total data loss if no server in use is listed.
    let is_reload = (count(&correct) == 0 && count(&servers.empty) > 0) || shared.one_in(3);
    // Without a configured ID, a start takes the ID of a majority.
    let may_restart = shared.state().configured_ids.contains_key(&STRAY)
        || count(&servers.foreign) == 0
        || 2 * count(&correct) > nodes;

    let maybe_restart = async || {
        if may_restart && !is_reload && shared.one_in(2) {
            world.replace_proxy(STRAY, shared.span(0, 100)).await;
        }
    };
    let cut_off = async |span| {
        for site in 0..nodes {
            Fault::Blackhole { proxy: STRAY, site, requests: true, replies: true, span }
                .inject(world)
                .await;
        }
    };

    shared.note(format_args!("the stray proxy gets {list:?}; by a reload: {is_reload}"));
    let mut reloads = JoinSet::new();
    let corrected = CancellationToken::new();
    match is_reload {
        true => _ = reloads.spawn(retry_reload(world.clone(), list.clone(), corrected.clone())),
        false => point_all(world, STRAY, &list),
    }

    if shared.one_in(2) {
        cut_off(shared.span(2_500, 4_500)).await;
    }
    maybe_restart().await;
    shared.sleep(shared.span(11_000, 13_000)).await;

    match pick(world, 3) {
        // Other faults could have hidden the servers in use until now.
        0 if is_quiet => {
            cut_off(LONG_OUTAGE).await;
            maybe_restart().await;
            shared.sleep(LONG_OUTAGE).await;
        }
        1 if nodes > 1 && is_quiet => {
            let site = list[pick(world, nodes)];
            let down = shared.span(1, 500);
            // The stray proxy reaches an emptied foreign server before its own cluster does.
            let span = Duration::from_secs(3);
            Fault::Blackhole { proxy: FOREIGN, site, requests: true, replies: true, span }
                .inject(world)
                .await;
            Fault::Crash { site, down, keeps: SurvivingData::Nothing }.inject(world).await;
            shared.sleep(shared.span(3_000, 5_000)).await;
        }
        _ => {}
    }

    // A pending reload must end first. The DNS answers of the next mistake could make its list
    // right, and the proxy would then keep that list.
    corrected.cancel();
    reloads.join_all().await;
    point_all(world, STRAY, &correct);
}

/// Reloads `list` until the stray proxy accepts it, or until the file is `corrected`.
async fn retry_reload(world: Arc<World>, list: Vec<usize>, corrected: CancellationToken) {
    let mut is_retry = false;
    while !corrected.is_cancelled() {
        if world.proxy(STRAY).reload(world.clone(), list.clone(), is_retry).await {
            return;
        }

        is_retry = true;
        corrected.run_until_cancelled(world.shared.sleep(Duration::from_secs(5))).await;
    }
}
