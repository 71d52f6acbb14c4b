//! Random runs in which an operator ends quarantines (`docs/design/protocol/recovery.md`, "Ending a
//! quarantine").
//!
//! A lock may be granted twice only after the command, and only if no node stored it then.
//! Tokens must increase.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redlockd_cluster::groups::QuarantineEndError;
use redlockd_engine::membership::FencingCounterKind;

use crate::availability::{Job, require_all_votes, violate};
use crate::deployments::{keep_safety_violations, pick};
use crate::faults::{Fault, FaultPlan, SurvivingData};
use crate::oracle::history::{HeldInterval, History, Lease, LeaseId, RunTime};
use crate::oracle::{Assumptions, Violation, check_history, overlaps};
use crate::partial::ttl;
use crate::run::{RunResult, simulate};
use crate::scripted::SIZE;
use crate::world::proxy::FAILOVER_MARGIN;
use crate::world::{World, WorldConfig};

const PROXIES: usize = 2;
const CLIENTS: usize = 6;
const NAMES: usize = 3;
const MAX_TTL_MS: u64 = 12_000;
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The time after which the command line gives up, as it must at a killed proxy.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a late node is cut off.
const PARTITION: Duration = Duration::from_secs(8);

/// The time after a partition in which every proxy reconnects.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

/// The lead of the tokens over the clock that the command tolerates, in microseconds.
const MAX_TOKEN_LEAD_US: u64 = 2_900_000;

const ENDED: &str = "an ended quarantine";
const REFUSED: &str = "a refused command";
const PROTECTED: &str = "a lease that only a minority stores after the command";
const GRANTED_TWICE: &str = "a lost lock with two holders";

/// The number of runs from which [`expected_events`] must all occur.
pub const RUNS_FOR_COVERAGE: u64 = 50;

pub fn expected_events() -> BTreeSet<String> {
    [ENDED, REFUSED, PROTECTED, GRANTED_TWICE].map(String::from).into()
}

/// Executes the run for `seed`.
pub fn random(seed: u64, counter: FencingCounterKind, verbose: bool) -> RunResult {
    let rng = &mut StdRng::seed_from_u64(!seed);
    let size = WorldConfig {
        nodes: [5, 1, 3, 4][(seed % 4) as usize],
        proxies: PROXIES,
        counter,
        node_timeout: Duration::from_millis(50),
        max_ttl: ttl(MAX_TTL_MS),
        established: false,
        ..SIZE
    };

    let is_quiet = rng.random_bool(0.5);
    let mut plan = FaultPlan::generate(rng, size.nodes, PROXIES, Duration::from_secs(30), None);
    // The run restarts the servers itself, so that it knows what each has lost.
    plan.0.retain(|(_, fault)| !is_quiet && !matches!(fault, Fault::Crash { .. }));

    let log = &RefCell::default();
    let mut judged = simulate(seed, size, Assumptions::Guarded, verbose, async move |world| {
        Run { world, log, is_quiet }.execute(plan).await;
    });
    excuse_lost_locks(&mut judged, &log.borrow(), size.nodes);
    keep_safety_violations(judged)
}

/// The records of a run that the oracle needs in addition to the history.
#[derive(Default)]
struct Log {
    values: BTreeMap<LeaseId, String>,
    commands: Vec<Command>,
    has_failed_over: bool,
    old_primary_stopped: Option<RunTime>,
}

impl Log {
    fn record_command(
        &mut self,
        sent: RunTime,
        answered: RunTime,
        nodes: Vec<[BTreeSet<String>; 2]>,
    ) {
        let last_lost_grant = self.old_primary_stopped.map_or(sent, |stopped| stopped.max(sent));
        self.commands.push(Command { last_lost_grant, answered, nodes });
    }
}

/// A command that may have resumed nodes.
struct Command {
    /// The latest time at which a lock that the command exposes can have been granted. That is when
    /// the command was sent, unless it has waited for an old primary that still granted locks.
    last_lost_grant: RunTime,
    answered: RunTime,
    /// The lock values of each node when the command was sent, and when it was answered.
    nodes: Vec<[BTreeSet<String>; 2]>,
}

impl Command {
    /// Returns the nodes that store `value` throughout.
    fn copies(&self, value: &str) -> Vec<usize> {
        let stores = |node: &usize| self.nodes[*node].iter().all(|values| values.contains(value));
        (0..self.nodes.len()).filter(stores).collect()
    }
}

/// Removes the overlaps that the commands in `log` allow.
fn excuse_lost_locks(judged: &mut RunResult, log: &Log, nodes: usize) {
    let is_rechecked = |it: &Violation| it.invariant == "exclusion";
    judged.violations.retain(|violation| !is_rechecked(violation));

    let mut history = History { leases: judged.history.leases.clone(), ..History::default() };
    for command in &log.commands {
        for (id, value) in &log.values {
            let lease = &mut history.leases[*id];
            let Some(held) = &mut lease.held else { continue };
            let copies = command.copies(value);
            let is_in_every_quorum = 2 * copies.len() >= nodes;
            if lease.not_before > command.last_lost_grant || is_in_every_quorum {
                continue;
            }

            if copies.is_empty() {
                held.until = held.until.min(command.last_lost_grant);
            } else if held.until > command.answered {
                judged.events.insert(PROTECTED.to_owned());
            }
        }
    }

    if overlaps(&judged.history) > 0 {
        judged.events.insert(GRANTED_TWICE.to_owned());
    }
    let remaining = check_history(&history, Assumptions::Guarded).into_iter();
    judged.violations.extend(remaining.filter(is_rechecked));
}

struct Run<'a> {
    world: Arc<World>,
    log: &'a RefCell<Log>,
    /// Whether the run has no faults but its restarts.
    is_quiet: bool,
}

impl Run<'_> {
    async fn execute(&self, mut plan: FaultPlan) {
        let world = &self.world;
        // Clocks that differ have a limit of their own, under every policy.
        let clock = world.shared.state().sites[0].clock;
        world.shared.state().sites.iter_mut().for_each(|host| host.clock = clock);
        self.heal().await;

        plan.0.iter_mut().for_each(|(at, _)| *at += world.shared.now());
        let faults = async {
            tokio::join!(biased; plan.inject(world.clone()), self.cause_incidents());
            self.heal().await;
        };
        tokio::select! {
            biased;
            () = faults => {}
            _ = join_all((0..CLIENTS).map(|_| self.run_jobs())) => {}
        }
    }

    async fn heal(&self) {
        require_all_votes(&self.world, 0..PROXIES, HEAL_TIMEOUT).await;
    }

    /// Holds random locks through random proxies. Never returns.
    async fn run_jobs(&self) {
        let world = &self.world;
        loop {
            world.shared.sleep(world.shared.span(0, 400)).await;
            let name = format!("job {}", pick(world, NAMES));
            if let Some(Job { client, held }) = self.try_job(pick(world, PROXIES), &name).await {
                client.write(&held).await;
                let longest_ms = if world.shared.one_in(3) { 300 } else { MAX_TTL_MS };
                world.shared.sleep(world.shared.span(0, longest_ms)).await;
                client.release(&held).await;
            }
        }
    }

    async fn try_job(&self, proxy: usize, name: &str) -> Option<Job> {
        let job = Job::try_start(&self.world, proxy, name).await?;
        let granted = &job.held.granted;
        self.log.borrow_mut().values.insert(granted.lease, granted.id.value.as_str().to_owned());
        Some(job)
    }

    /// Takes a fencing token of one fixed name, if the lock is granted within two seconds.
    async fn take_token(&self) {
        for _ in 0..20 {
            if let Some(Job { client, held }) = self.try_job(0, "token").await {
                client.release(&held).await;
                return;
            }
            self.world.shared.sleep(Duration::from_millis(100)).await;
        }
    }

    async fn cause_incidents(&self) {
        let shared = &self.world.shared;
        for _ in 0..3 {
            self.heal().await;
            for _ in 0..3 {
                self.take_token().await;
            }

            shared.sleep(shared.span(500, 3_000)).await;
            if shared.one_in(4) {
                self.end_quarantine().await;
            }
            self.restart_some_nodes().await;

            if shared.one_in(3) {
                self.lose_everything().await;
                if !shared.one_in(3) {
                    self.require_end().await;
                    self.take_token().await;
                }
            }
        }

        if self.world.size.nodes == 1 {
            self.heal().await;
            self.fail_over().await;
        }
    }

    /// Restarts random nodes, each with or without its data. One may return only after the command,
    /// because it is stopped or cut off.
    async fn restart_some_nodes(&self) {
        let world = &self.world;
        let shared = &world.shared;
        let late = shared.one_in(2).then(|| pick(world, world.size.nodes));

        // The locks that are granted during a partition lack the late node.
        let cut_off = late.filter(|_| shared.one_in(2));
        let started = shared.now();
        if let Some(site) = cut_off {
            for proxy in 0..PROXIES {
                let span = PARTITION;
                Fault::Blackhole { proxy, site, requests: true, replies: true, span }
                    .inject(world)
                    .await;
            }
            shared.sleep(PARTITION / 3).await;
        }

        let mut crashes = Vec::new();
        for site in 0..world.size.nodes {
            let (down, keeps) = match pick(world, 5) {
                _ if cut_off == Some(site) => continue,
                _ if late == Some(site) => (Duration::from_secs(6), SurvivingData::Everything),
                0 => continue,
                1 | 2 => (shared.span(1, 300), SurvivingData::Everything),
                _ => (shared.span(1, 300), SurvivingData::Nothing),
            };
            crashes.push(Fault::Crash { site, down, keeps }.inject(world));
        }

        let operator = async {
            shared.sleep(shared.span(0, 2_000)).await;
            match pick(world, 4) {
                0 => {}
                1 => _ = tokio::join!(biased; self.end_quarantine(), self.end_quarantine()),
                _ => _ = self.end_quarantine().await,
            }
        };
        tokio::join!(biased; join_all(crashes), operator);

        if cut_off.is_some() {
            shared.time.until(started + PARTITION + RECONNECT_TIME).await;
        }
    }

    /// Empties all servers, and may restart the proxies, which then know no earlier token.
    async fn lose_everything(&self) {
        let world = &self.world;
        let down = Duration::from_millis(5);
        let empty = |site| Fault::Crash { site, down, keeps: SurvivingData::Nothing }.inject(world);

        // Each restart of the counter server puts the tokens further ahead of the clock.
        for _ in 0..pick(world, 3) {
            empty(world.size.nodes).await;
            self.take_token().await;
        }

        let restarted = if world.shared.one_in(2) { 0..PROXIES } else { 0..0 };
        let proxies = join_all(restarted.map(|proxy| world.replace_proxy(proxy, down)));
        tokio::join!(biased; join_all((0..=world.size.nodes).map(empty)), proxies);

        // `docs/known-limits.md` asks for this wait after more restarts of the counter server.
        let lead_us = {
            let state = world.shared.state();
            let highest = state.history.leases.iter().filter_map(|lease| lease.token).max();
            let now_us = state.sites[0].wall_clock(world.shared.now()).micros;
            highest.unwrap_or_default().saturating_sub(now_us + MAX_TOKEN_LEAD_US)
        };
        world.shared.sleep(Duration::from_micros(lead_us) + world.shared.span(100, 500)).await;
    }

    /// Promotes a replica of the only node, whose old primary serves one proxy within the margin.
    async fn fail_over(&self) {
        let world = &self.world;
        let data = world.shared.state().sites[0].server.snapshot();
        world.promote_replica(0, data);
        world.repoint_hostname(0, 0);
        self.log.borrow_mut().has_failed_over = true;

        let old_primary = async {
            world.shared.sleep(FAILOVER_MARGIN - Duration::from_millis(500)).await;
            world.stop_server(0);
            self.log.borrow_mut().old_primary_stopped = Some(world.shared.now());
            world.repoint_hostname(1, 0);
        };
        let operator = async {
            for _ in 0..3 {
                world.shared.sleep(world.shared.span(50, 300)).await;
                self.end_quarantine_at(0).await;
                // Two holders would follow if both primaries granted these locks.
                self.try_job(1, "failover").await;
                self.try_job(0, "failover").await;
            }
        };
        tokio::join!(biased; old_primary, operator);
    }

    /// Runs the command, which must succeed unless the run has further faults.
    async fn require_end(&self) {
        if !self.end_quarantine().await && self.is_quiet {
            violate(&self.world, "recovery", "the command has not ended a quarantine".to_owned());
        }
    }

    async fn end_quarantine(&self) -> bool {
        self.end_quarantine_at(pick(&self.world, PROXIES)).await
    }

    /// Runs the command at a proxy, and returns whether it has succeeded.
    async fn end_quarantine_at(&self, number: usize) -> bool {
        let shared = &self.world.shared;
        let proxy = self.world.proxy(number);
        let sent = shared.now();
        let before = self.stored_locks();

        let call = async {
            proxy.gate.wait_until_running(shared.time).await;
            proxy.router.weakest().end_quarantine().await
        };
        let result = tokio::select! {
            biased;
            result = call => result,
            () = shared.sleep(COMMAND_TIMEOUT) => Err(QuarantineEndError::TimedOut),
        };
        shared.note(format_args!("the operator ends the quarantine at proxy {number}: {result:?}"));

        match &result {
            Ok(nodes) if nodes.is_empty() => return true,
            Err(QuarantineEndError::TooFewNodes(_) | QuarantineEndError::Outvoted(_)) => {
                shared.state().events.insert(REFUSED.to_owned());
                return false;
            }
            Ok(_) => _ = shared.state().events.insert(ENDED.to_owned()),
            Err(QuarantineEndError::TimedOut) => {}
        }

        let nodes = before.into_iter().zip(self.stored_locks()).map(Into::into).collect();
        self.log.borrow_mut().record_command(sent, shared.now(), nodes);
        result.is_ok()
    }

    /// Reads the locks on each node's current server.
    fn stored_locks(&self) -> Vec<BTreeSet<String>> {
        let nodes = self.world.size.nodes;
        let first = if self.log.borrow().has_failed_over { nodes + 1 } else { 0 };
        let now = self.world.shared.now();

        let mut stored = Vec::new();
        for host in &self.world.shared.state().sites[first..first + nodes] {
            let keys = host.server.keys(host.wall_clock(now)).into_iter();
            let locks = keys.filter(|(key, ..)| key.starts_with("lock:"));
            let values = locks.filter_map(|(_, value, _)| String::from_utf8(value?).ok()).collect();
            stored.push(values);
        }
        stored
    }
}

/// The command waits for the failover margin, within which the old primary grants a lock.
#[test]
fn a_lock_that_only_the_old_primary_stored_counts_as_lost() {
    let at = RunTime::from_secs;
    let (sent, old_primary_stopped, answered) = (at(1), at(3), at(5));
    let lease = |client: &str, granted| Lease {
        name: "job".to_owned(),
        shared: false,
        client: client.to_owned(),
        token: None,
        not_before: granted,
        granted_by: granted,
        held: Some(HeldInterval { from: granted, until: at(20) }),
    };

    let is_excused = |first_grant| {
        let mut log = Log { old_primary_stopped: Some(old_primary_stopped), ..Log::default() };
        log.values.insert(0, "a value that the replica lacks".to_owned());
        log.record_command(sent, answered, vec![Default::default()]);

        let leases = vec![lease("alice", first_grant), lease("bob", answered + at(1))];
        let history = History { leases, ..History::default() };
        let mut run = RunResult { history, violations: Vec::new(), events: BTreeSet::new() };
        excuse_lost_locks(&mut run, &log, 1);
        run.violations.is_empty()
    };

    assert!(is_excused(old_primary_stopped - at(1)));
    assert!(!is_excused(old_primary_stopped + at(1)));
}
