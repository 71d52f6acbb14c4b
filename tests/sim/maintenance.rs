//! Random runs with restarts and failovers, on every topology and under both data loss policies.
//!
//! Each lossy failover looks like a planned one except for one condition of the proof. Under `wait`,
//! no lock may be granted twice. Under `resume`, that needs a write that no resync could restore.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_engine::nodes::node_identity::DataLossPolicy;
use tokio::task::JoinSet;

use crate::availability::{Job, require_all_votes, violate};
use crate::deployments::{keep_safety_violations, pick, run_client};
use crate::fake_redis::Snapshot;
use crate::faults::{Fault, FaultPlan, SurvivingData};
use crate::oracle::Assumptions;
use crate::partial::is_lease_traffic;
use crate::run::{RunResult, simulate};
use crate::scripted::SIZE;
use crate::world::net::OpFilter;
use crate::world::proxy::{FAILOVER_MARGIN, Proxy};
use crate::world::topology::{ReplicationState, Topology};
use crate::world::{World, WorldConfig};

const PROXIES: usize = 2;
const MAX_TTL: Duration = Duration::from_secs(4);
const HEAL_TIMEOUT: Duration = Duration::from_secs(45);

/// The longest pause after a proven failover or a resumption.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The replication offset at which every promotion happens.
const OFFSET: i64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incident {
    CleanRestart,
    PlannedFailover,
    /// One node restarts empty, while another lacks the recent leases.
    OneNodeLosesData,
    SnapshotRestart,
    /// A lagging replica is promoted, and then hands over to a third server as planned.
    TwoFailovers,
    /// The old primary copies a lagging replica, which is then promoted.
    CopiedLaggingReplica,
    ClockAhead,
    Eviction,
    /// A planned failover is followed by the promotion of a replica that missed it.
    StaleSecondReplica,
    /// Another server is the primary while the old one hangs. Sentinel then fails back, and a Redis
    /// Cluster promotes a replica that hung too.
    HiddenPrimary,
    /// One slot is taken over in a partition, and its old primary never stops.
    Takeover,
}

/// Executes the run for `seed`.
pub fn random(seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
    use Incident::*;
    let rng = &mut StdRng::seed_from_u64(!seed);
    let nodes = *[1, 1, 1, 3, 3, 3, 5].choose(rng).unwrap();
    let topology = *[Topology::Plain, Topology::Sentinel, Topology::Slots, Topology::Slots]
        .choose(rng)
        .unwrap();

    let mut possible =
        vec![CleanRestart, PlannedFailover, OneNodeLosesData, SnapshotRestart, TwoFailovers];
    possible.extend((topology != Topology::Plain).then_some(HiddenPrimary));
    if topology == Topology::Slots {
        possible.extend([
            PlannedFailover,
            CopiedLaggingReplica,
            ClockAhead,
            Eviction,
            StaleSecondReplica,
        ]);
        possible.extend((nodes > 1).then_some(Takeover));
    }
    let incidents = [(); 2].map(|()| *possible.choose(rng).unwrap());
    let resumes = rng.random_ratio(1, 3);
    let is_quiet = rng.random_ratio(2, 3);

    let size = WorldConfig {
        nodes,
        proxies: PROXIES,
        counter,
        node_timeout: Duration::from_millis(50),
        max_ttl: Ttl::from_millis(MAX_TTL.as_millis() as u64, Ttl::LONGEST).unwrap(),
        established: !resumes,
        ..SIZE
    };

    let mut plan = FaultPlan::generate(rng, nodes, PROXIES, Duration::from_secs(20), None);
    plan.0.retain(|(_, fault)| !is_quiet && !matches!(fault, Fault::Crash { .. }));
    // Under `wait`, the last proxy's file can still say `resume`.
    let first_resuming = if resumes { 0 } else { rng.random_range(1..=PROXIES) };

    let mut judged = simulate(seed, size, Assumptions::Guarded, verbose, async move |world| {
        world.shared.note(format_args!("{topology:?}, {incidents:?}, resume: {resumes}"));
        world.shared.state().topology = topology;
        world.shared.state().resuming_proxies.extend(first_resuming..PROXIES);
        for number in 0..PROXIES {
            world.proxy(number).kill();
            world.install_proxy(Proxy::start(&world, number, false));
        }
        require_all_votes(&world, 0..PROXIES, MAX_PAUSE).await;

        // Without the command, that proxy would store `resume` while the other is cut off.
        if (1..PROXIES).contains(&first_resuming) {
            let groups = world.proxy(0).router.clone();
            groups.weakest().set_data_loss_policy(DataLossPolicy::Wait).await.unwrap();
        }

        plan.0.iter_mut().for_each(|(at, _)| *at += world.shared.now());
        let mut clients = JoinSet::new();
        (0..4).for_each(|number| _ = clients.spawn(run_client(world.clone(), number)));
        let operator = Operator { world: world.clone(), topology, resumes, epoch: Cell::new(0) };

        tokio::join!(biased; plan.inject(world.clone()), async {
            for (number, incident) in incidents.into_iter().enumerate() {
                // Tokens restart from the clocks, which differ by up to 5 s.
                world.shared.sleep(world.shared.span(5_000, 6_000)).await;
                operator.run(incident, &format!("job {number}"), is_quiet).await;
                require_all_votes(&world, 0..PROXIES, HEAL_TIMEOUT).await;
            }
            world.shared.sleep(MAX_TTL).await;
        });
        clients.shutdown().await;
    });

    let is_restored = |incident: &Incident| match incident {
        CleanRestart | PlannedFailover => true,
        OneNodeLosesData => nodes > 1 && is_quiet,
        _ => false,
    };
    judged.violations.retain(|violation| match violation.invariant {
        "exclusion" | "finality" | "register" => !resumes || incidents.iter().all(is_restored),
        "tokens" => !resumes || !incidents.contains(&Takeover),
        _ => true,
    });
    keep_safety_violations(judged)
}

/// The author of a run's incidents.
struct Operator {
    world: Arc<World>,
    topology: Topology,
    resumes: bool,
    /// The latest `config-epoch`.
    epoch: Cell<u64>,
}

impl Operator {
    /// Causes `incident`. If it should stop no job, also checks that with the lock `name`.
    async fn run(&self, incident: Incident, name: &str, is_quiet: bool) {
        let world = &self.world;
        let is_slots = self.topology == Topology::Slots;
        let is_harmless = match incident {
            Incident::CleanRestart => self.resumes,
            // New servers of several plain or Sentinel nodes wait for the in-use entries.
            Incident::PlannedFailover => is_slots || (self.resumes && world.size.nodes == 1),
            _ => false,
        };
        if !is_harmless || !is_quiet {
            return self.cause(incident, name).await;
        }

        let job = Job::start(world, 0, name).await;
        tokio::select! {
            biased;
            () = job.run(world) => violate(world, "recovery", format!("{incident:?} ended a job")),
            () = async {
                self.cause(incident, name).await;
                let began = world.shared.now();
                Job::start(world, 1, &format!("after {name}")).await;
                if world.shared.now() > began + MAX_PAUSE {
                    violate(world, "recovery", format!("{incident:?} stopped locking at {began:?}"));
                }
                world.shared.sleep(MAX_TTL).await;
            } => {}
        }
    }

    async fn cause(&self, incident: Incident, name: &str) {
        let world = &self.world;
        let shared = &self.world.shared;
        let old = self.primaries();

        match incident {
            Incident::CleanRestart => self.restart(&old, SurvivingData::Everything).await,
            Incident::OneNodeLosesData => {
                let set_filter = |filter| {
                    shared.state().routes.iter_mut().for_each(|it| it[old[0]].drops = filter)
                };
                set_filter((old.len() > 1).then_some(is_lease_traffic as OpFilter));
                shared.sleep(shared.span(1_000, 3_000)).await;
                set_filter(None);
                self.restart(&old[old.len() - 1..], SurvivingData::Nothing).await;
            }
            Incident::SnapshotRestart => self.restore_released_lease(&old, name).await,
            Incident::PlannedFailover => self.switch(&self.promote(&old, self.copy(&old))),
            Incident::TwoFailovers | Incident::CopiedLaggingReplica => {
                let lagging = self.copy(&old);
                shared.sleep(shared.span(500, 3_000)).await;
                let mut new = self.promote(&old, lagging);
                if incident == Incident::TwoFailovers {
                    new = self.promote(&new, self.copy(&new));
                    self.follow(&old, &new);
                } else {
                    old.iter().for_each(|site| {
                        shared.state().sites[*site].replication.backlog_start = OFFSET
                    });
                }
                self.switch(&new);
            }
            Incident::ClockAhead => {
                let new = self.promote(&old, self.copy(&old));
                new.iter()
                    .for_each(|site| shared.state().sites[*site].clock.offset_us += 3_500_000);
                self.switch(&new);
            }
            Incident::Eviction => {
                for site in old.iter().copied() {
                    Fault::Delete { site }.inject(world).await;
                    shared.state().sites[site].server.evict("cache entry");
                }
                self.switch(&self.promote(&old, self.copy(&old)));
            }
            Incident::StaleSecondReplica | Incident::HiddenPrimary => {
                self.hide_primary(incident, &old).await
            }
            Incident::Takeover => self.take_over(&old).await,
        }
    }

    fn primaries(&self) -> Vec<usize> {
        self.world.shared.state().dns[0][..self.world.size.nodes].to_vec()
    }

    fn copy(&self, sites: &[usize]) -> Vec<Snapshot> {
        sites.iter().map(|site| self.world.shared.state().sites[*site].server.snapshot()).collect()
    }

    async fn restart(&self, sites: &[usize], keeps: SurvivingData) {
        let crash = |site: &usize| {
            Fault::Crash { site: *site, down: self.world.shared.span(1, 300), keeps }
                .inject(&self.world)
        };
        futures::future::join_all(sites.iter().map(crash)).await;
    }

    /// Starts a promoted replica with `data` for the primary at `old`, which keeps running.
    fn start_replica(&self, old: usize, data: Snapshot) -> usize {
        let site = self.world.add_server(old);
        let sites = &mut self.world.shared.state().sites;
        let previous_replid = sites[old].server.probe().replication.replid;
        sites[site].server.fail_over(data, &format!("promoted-{site}"));
        sites[site].replication =
            ReplicationState { previous_replid, second_offset: OFFSET, ..Default::default() };
        site
    }

    /// Promotes replicas with `data`, and makes the servers at `old` follow them.
    fn promote(&self, old: &[usize], data: Vec<Snapshot>) -> Vec<usize> {
        let new =
            Vec::from_iter(old.iter().zip(data).map(|(old, data)| self.start_replica(*old, data)));
        self.follow(old, &new);
        new
    }

    /// Demotes the servers at `old` with a partial resynchronization. They then answer only `INFO`.
    fn follow(&self, old: &[usize], new: &[usize]) {
        for (old, new) in old.iter().zip(new) {
            self.world.stop_server(*old);
            let sites = &mut self.world.shared.state().sites;
            sites[*old].replication = ReplicationState {
                follows: Some(sites[*new].server.probe().replication.replid),
                ..sites[*new].replication.clone()
            };
        }
    }

    /// Makes every proxy discover the servers at `sites`.
    fn switch(&self, sites: &[usize]) {
        self.epoch.set(self.epoch.get() + 1);
        for (node, site) in sites.iter().enumerate() {
            self.world.shared.state().sites[*site].replication.config_epoch = self.epoch.get();
            (0..PROXIES).for_each(|proxy| self.world.point_hostname(proxy, node, *site));
        }
    }

    async fn cut_off(&self, proxy: usize, sites: &[usize], span: Duration) {
        for site in sites.iter().copied() {
            Fault::Blackhole { proxy, site, requests: true, replies: true, span }
                .inject(&self.world)
                .await;
        }
    }

    /// Restarts the nodes from a snapshot with a lease that has been released, and keeps renewing it.
    async fn restore_released_lease(&self, sites: &[usize], name: &str) {
        let world = &self.world;
        let shared = &self.world.shared;
        let Job { client, held } = Job::start(world, 0, name).await;
        for site in sites.iter().copied() {
            Fault::Save { site }.inject(world).await;
        }

        let is_released = client.release(&held).await == Some(ReleaseOutcome::Released);
        shared.sleep(shared.span(0, 2_000)).await;
        self.restart(sites, SurvivingData::Snapshot).await;

        let deadline = shared.now() + FAILOVER_MARGIN + 2 * MAX_TTL;
        while is_released && shared.now() < deadline {
            let proxy = world.proxy(pick(world, PROXIES));
            let renewal = async { proxy.renew(&held.granted.id, held.ttl).await.ok() };
            if client.call_with_timeout(renewal).await.is_some_and(|lease| lease.held) {
                return violate(world, "finality", format!("the released {name} was renewed"));
            }
            shared.sleep(shared.span(200, 800)).await;
        }
    }

    /// Lets one proxy grant locks on a primary that the other never sees, and whose writes are lost.
    async fn hide_primary(&self, incident: Incident, old: &[usize]) {
        let world = &self.world;
        let shared = &self.world.shared;
        let data = self.copy(old);
        let start = |data: Vec<Snapshot>| {
            Vec::from_iter(old.iter().zip(data).map(|(old, data)| self.start_replica(*old, data)))
        };
        let hidden = start(data.clone());
        let last = start(data);

        old.iter().for_each(|site| world.stop_server(*site));
        if incident == Incident::StaleSecondReplica {
            self.follow(old, &hidden);
        }

        self.cut_off(0, &hidden, 10 * HEAL_TIMEOUT).await;
        self.switch(&hidden);
        require_all_votes(world, 1..PROXIES, HEAL_TIMEOUT).await;
        shared.sleep(shared.span(1_000, 2_500)).await;

        hidden.iter().for_each(|site| world.stop_server(*site));
        match (incident, self.topology) {
            (Incident::StaleSecondReplica, _) => self.switch(&last),
            (_, Topology::Slots) => {
                self.follow(old, &last);
                self.switch(&last);
            }
            _ => {
                old.iter().for_each(|site| shared.state().sites[*site].up = true);
                self.switch(old);
            }
        }

        // The hidden primary's host had the proxy that used it.
        world.replace_proxy(1, shared.span(0, 3_000)).await;
    }

    /// Leaves proxy 0 with a quorum that includes the old primary, and proxy 1 with the other nodes.
    async fn take_over(&self, old: &[usize]) {
        let world = &self.world;
        let span = 3 * (FAILOVER_MARGIN + MAX_TTL);
        let (old_side, new_side) = old.split_at(old.len() / 2 + 1);
        let new = self.start_replica(old[0], self.copy(old).remove(0));

        self.cut_off(0, new_side, span).await;
        self.cut_off(1, old_side, span).await;
        world.point_hostname(1, 0, new);
        world.shared.sleep(span).await;

        world.stop_server(old[0]);
        world.point_hostname(0, 0, new);
    }
}
