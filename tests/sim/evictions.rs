//! Random runs on servers that are also caches (`docs/design/protocol/membership.md`, "Eviction").
//!
//! Under `wait`, no lock may be granted twice. Under `resume`, only a lock that a server has lost
//! may be, and a server that keeps evicting must keep its vote. Tokens must increase under both,
//! even if an opaque node fails over unnoticed.

pub mod holds;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redlockd_engine::membership::FencingCounterKind;
use redlockd_engine::nodes::membership_record::IncarnationId;
use tokio::task::JoinSet;

use crate::availability::{Job, require_all_votes, violate};
use crate::deployments::{keep_safety_violations, pick, run_client};
use crate::fake_redis::EvictionPolicy::{self, AllKeys, Volatile};
use crate::faults::{Fault, FaultPlan};
use crate::oracle::history::{History, RunTime};
use crate::oracle::{Assumptions, Violation, check_history};
use crate::partial::ttl;
use crate::run::{RunResult, simulate};
use crate::scripted::SIZE;
use crate::world::proxy::Proxy;
use crate::world::{World, WorldConfig};

const PROXIES: usize = 2;
const MAX_TTL_MS: u64 = 3_000;
const HEAL_TIMEOUT: Duration = Duration::from_secs(45);
const TOMBSTONES_KEY: &str = "redlockd:ended";

const CLOCK_TOKEN: &str = "a token from the clock";
const HIDDEN_FAILOVER: &str = "a hidden failover";
const RECOVERY: &str = "a recovery that only the eviction check can start";
const PERSISTENT_KEY: &str = "an evicted key without an expiry";

#[derive(Clone, Copy, Debug)]
struct Setup {
    nodes: usize,
    resumes: bool,
    policy: EvictionPolicy,
    /// Whether the servers report no replication ID, and let scripts run no `INFO`.
    is_managed: bool,
}

impl Setup {
    /// Returns the setup of `seed`. Any [`SETUPS`] consecutive seeds have every combination.
    fn of(seed: u64) -> Self {
        Self {
            nodes: [5, 1, 3][(seed % 3) as usize],
            resumes: seed & 1 != 0,
            policy: if seed & 2 == 0 { Volatile } else { AllKeys },
            is_managed: seed & 4 == 0,
        }
    }

    fn evicted_lock(self) -> String {
        let Self { nodes, resumes, policy, .. } = self;
        format!("an evicted lock on {nodes} nodes, {policy:?}, resume: {resumes}")
    }
}

pub const SETUPS: u64 = 24;

/// Returns the events that the runs of [`SETUPS`] consecutive seeds must include.
pub fn expected_events() -> BTreeSet<String> {
    let others = [CLOCK_TOKEN, HIDDEN_FAILOVER, RECOVERY, PERSISTENT_KEY].map(String::from);
    (0..SETUPS).map(|seed| Setup::of(seed).evicted_lock()).chain(others).collect()
}

/// Executes the run for `seed`.
pub fn random(seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
    let rng = &mut StdRng::seed_from_u64(!seed);
    let setup = Setup::of(seed);
    let size = WorldConfig {
        nodes: setup.nodes,
        proxies: PROXIES,
        counter,
        node_timeout: Duration::from_millis(50),
        max_ttl: ttl(MAX_TTL_MS),
        established: false,
        ..SIZE
    };

    let is_quiet = rng.random_bool(0.5);
    let mut plan = FaultPlan::generate(rng, setup.nodes, PROXIES, Duration::from_secs(15), None);
    // Restarts would explain the recoveries that this run attributes to evictions.
    plan.0.retain(|(_, fault)| !is_quiet && !matches!(fault, Fault::Crash { .. }));

    let losses = &RefCell::default();
    let mut judged = simulate(seed, size, Assumptions::Guarded, verbose, async move |world| {
        world.shared.note(format_args!("{setup:?}"));
        let run = Run { world, setup, losses };
        tokio::select! {
            biased;
            () = run.execute(plan) => {}
            // Without a quorum, the remaining steps would never finish.
            () = wait_for_violation(&run.world) => {}
        }
    });

    if setup.resumes {
        excuse_losses(&mut judged, &losses.borrow());
    }
    keep_safety_violations(judged)
}

/// A value that one server has lost.
struct Loss {
    key: String,
    value: String,
    at: RunTime,
    /// The times at which any node has set the value. They are filled in at the end of the run.
    set_at: Vec<RunTime>,
}

/// Removes the violations that `resume` allows after `losses`.
fn excuse_losses(judged: &mut RunResult, losses: &[Loss]) {
    let is_rechecked = |it: &Violation| matches!(it.invariant, "exclusion" | "finality");
    judged.violations.retain(|violation| !is_rechecked(violation));

    // Each lease must still exclude all others until a server loses its key.
    let mut history = History { leases: judged.history.leases.clone(), ..History::default() };
    for lease in &mut history.leases {
        let Some(held) = &mut lease.held else { continue };
        for loss in losses.iter().filter(|it| it.key.strip_prefix("lock:") == Some(&lease.name)) {
            // One node can lose the key before the last node of the quorum has set it.
            if lease.not_before <= loss.at || loss.set_at.contains(&lease.not_before) {
                held.until = held.until.min(loss.at);
            }
        }
    }

    // An ended lease must stay ended until a server loses its tombstones.
    let first_loss = losses.iter().find(|loss| loss.key == TOMBSTONES_KEY);
    history.stale_id_uses = judged.history.stale_id_uses.clone();
    history.stale_id_uses.retain(|used| first_loss.is_none_or(|loss| used.at < loss.at));

    let remaining = check_history(&history, Assumptions::Guarded).into_iter();
    judged.violations.extend(remaining.filter(is_rechecked));
}

struct Run<'a> {
    world: Arc<World>,
    setup: Setup,
    losses: &'a RefCell<Vec<Loss>>,
}

impl Run<'_> {
    async fn execute(&self, mut plan: FaultPlan) {
        let world = &self.world;
        self.start_cluster().await;
        let first_incarnations = self.incarnations();

        let mut tasks = JoinSet::new();
        (0..4).for_each(|number| _ = tasks.spawn(run_client(world.clone(), number)));
        if self.setup.resumes {
            tasks.spawn(evict_cache_entries(world.clone()));
        }

        plan.0.iter_mut().for_each(|(at, _)| *at += world.shared.now());
        tokio::join!(biased; plan.inject(world.clone()), self.lose_keys());
        require_all_votes(world, 0..PROXIES, HEAL_TIMEOUT).await;
        self.take_last_token().await;
        tasks.shutdown().await;

        if self.setup.policy == Volatile && self.incarnations() != first_incarnations {
            match self.setup.resumes {
                true => violate(world, "recovery", "an eviction has started a recovery".into()),
                false => self.observe(RECOVERY),
            }
        }
        for loss in self.losses.borrow_mut().iter_mut() {
            loss.set_at = world.shared.state().landed.get(&loss.value).cloned().unwrap_or_default();
        }
    }

    async fn start_cluster(&self) {
        let world = &self.world;
        for host in &mut world.shared.state().sites[..=self.setup.nodes] {
            host.server.eviction_policy = self.setup.policy;
            host.server.hides_replid = self.setup.is_managed;
            host.server.forbid_info_in_scripts(self.setup.is_managed);
        }

        if self.setup.resumes {
            world.shared.state().resuming_proxies.extend(0..PROXIES);
            for number in 0..PROXIES {
                world.proxy(number).kill();
                world.install_proxy(Proxy::start(world, number, false));
            }
        }
        require_all_votes(world, 0..PROXIES, HEAL_TIMEOUT).await;
        // Tokens restart from the clocks, which differ by up to 5 s.
        world.shared.sleep(Duration::from_secs(5)).await;
    }

    async fn lose_keys(&self) {
        let shared = &self.world.shared;
        for _ in 0..4 {
            // A short pause puts the next eviction into the recovery from this one.
            shared.sleep(shared.span(500, 5_000)).await;
            let servers = self.setup.nodes + 1;
            let only_site = shared.one_in(3).then(|| pick(&self.world, servers));
            for site in (0..servers).filter(|site| only_site.is_none_or(|only| only == *site)) {
                self.evict_keys(site);
            }

            if shared.one_in(4) {
                let proxy = pick(&self.world, PROXIES);
                self.world.replace_proxy(proxy, shared.span(0, 500)).await;
            }
        }

        shared.sleep(ttl(MAX_TTL_MS).as_duration()).await;
        if self.setup.resumes && self.has_clock_tokens() {
            self.fail_over_unnoticed().await;
        }
    }

    /// Evicts a random share of the keys that the policy allows.
    fn evict_keys(&self, site: usize) {
        let shared = &self.world.shared;
        let one_in = [1, 2, 3][pick(&self.world, 3)];
        let mut keys = self.keys(site);
        keys.dedup_by(|one, other| one.0 == other.0);

        for (key, ..) in keys {
            let is_persistent = !shared.state().sites[site].server.is_volatile(&key);
            if (is_persistent && self.setup.policy == Volatile) || !shared.one_in(one_in) {
                continue;
            }
            if key.starts_with("lock:") {
                self.observe(&self.setup.evicted_lock());
            } else if is_persistent {
                self.observe(PERSISTENT_KEY);
            }
            self.record_losses(site, |lost| lost == key);
            shared.fault(format!("node {site}"), format_args!("evicts {key}"), Duration::ZERO);
            shared.state().sites[site].server.evict(&key);
        }
    }

    /// Replaces the only node's data with that of a lagging replica, which lacks two grants.
    async fn fail_over_unnoticed(&self) {
        let shared = &self.world.shared;
        let run_job = async || {
            let Job { client, held } = Job::start(&self.world, 0, "job").await;
            client.release(&held).await;
        };

        run_job().await;
        let replica = shared.state().sites[0].server.snapshot();
        run_job().await;
        run_job().await;

        self.observe(HIDDEN_FAILOVER);
        self.record_losses(0, |_| true);
        // The replica also lacks releases that have left no tombstone.
        let key = TOMBSTONES_KEY.to_owned();
        let releases = Loss { key, value: String::new(), at: shared.now(), set_at: Vec::new() };
        self.losses.borrow_mut().push(releases);

        shared.fault("node 0".to_owned(), "fails over unnoticed", Duration::ZERO);
        shared.state().sites[0].server.restore(replica);
        run_job().await;
    }

    /// Requires a grant, and notes whether its token is the time of an opaque node.
    async fn take_last_token(&self) {
        let world = &self.world;
        let clock = || world.shared.state().sites[0].wall_clock(world.shared.now()).micros;
        let asked = clock();
        let lease = Job::start(world, 0, "last job").await.held.granted.lease;

        let token = world.shared.state().history.leases[lease].token;
        if self.has_clock_tokens() && token.is_some_and(|it| (asked..=clock()).contains(&it)) {
            self.observe(CLOCK_TOKEN);
        }
    }

    fn has_clock_tokens(&self) -> bool {
        let is_opaque = self.setup.nodes == 1 && self.setup.is_managed;
        is_opaque && self.world.size.counter == FencingCounterKind::Quorum
    }

    fn record_losses(&self, site: usize, is_lost: impl Fn(&str) -> bool) {
        let at = self.world.shared.now();
        for (key, value, _) in self.keys(site).into_iter().filter(|(key, ..)| is_lost(key)) {
            let value = String::from_utf8_lossy(&value.unwrap_or_default()).into_owned();
            self.losses.borrow_mut().push(Loss { key, value, at, set_at: Vec::new() });
        }
    }

    fn keys(&self, site: usize) -> Vec<(String, Option<Vec<u8>>, Option<u64>)> {
        let host = &self.world.shared.state().sites[site];
        host.server.keys(host.wall_clock(self.world.shared.now()))
    }

    fn incarnations(&self) -> Vec<Option<IncarnationId>> {
        (0..self.setup.nodes).map(|site| self.world.record_at(site).map(|it| it.id)).collect()
    }

    fn observe(&self, event: &str) {
        self.world.shared.state().events.insert(event.to_owned());
    }
}

/// Evicts the keys of another application on every node, as a full cache does. Never returns.
async fn evict_cache_entries(world: Arc<World>) {
    loop {
        world.shared.sleep(world.shared.span(10, 200)).await;
        for host in &mut world.shared.state().sites[..world.size.nodes] {
            host.server.evict("cache entry");
        }
    }
}

async fn wait_for_violation(world: &World) {
    while world.shared.state().violations.is_empty() {
        world.shared.sleep(Duration::from_secs(1)).await;
    }
}
