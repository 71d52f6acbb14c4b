//! Runs one case: grant, operation, event, probes, expiry and a successor's grant.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::lease::revoke::{RevokeMode, RevokeOutcome};
use redlockd_cluster::groups::HoldRepair;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::lease::Ttl;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_redis::node::Operation;
use redlockd_redis::node::operation::Function;
use tokio::task::JoinHandle;

use super::case::{
    Case, CaseOperation, Event, Fault, Kind, ListChange, MigrationEnd, NodeSet, Start,
};
use super::cluster::{Cluster, Endpoint, LATENCY, Vacuous, is_lock_traffic};
use super::holder::Holder;
use super::probes::{Probes, Report};
use super::requests::{NAMES, exclusive, ttl};
use crate::fake_redis::Snapshot;
use crate::oracle::{Assumptions, Violation};
use crate::run::simulate;
use crate::scripted::SIZE;
use crate::world::{EU, WorldConfig};

mod holds;
mod third_proxy;

/// The lease TTL and `max_ttl`: long enough to outlast a list change and a resync.
const TTL_MS: u64 = 8_000;

/// The TTL of a paused acquire, which waits at least a tenth of its TTL for votes.
const PAUSED_TTL_MS: u64 = 30_000;

/// The pause before the grant and the operation, so that each gives the lease a distinct expiry.
const STEP_MS: u64 = 1_000;

/// The time after a fault at which proxies have reconnected, but the resync has not started.
const RECONNECT_MS: u64 = 400;

const MINIMUM_HOLD: Duration = Duration::from_millis(TTL_MS - STEP_MS - 200);

/// How long before the end of the reported validity the last probes start.
const EXPIRY_MARGIN: Duration = Duration::from_millis(20);

/// Runs a case. With `verbose`, prints every command that the servers receive.
pub fn execute(case: Case, verbose: bool) -> Report {
    let pauses = case.operation.is_paused_acquire()
        || matches!(case.event, Event::Node(_, Fault::RestartDuringPipeline));
    let max_ttl = ttl(if pauses { PAUSED_TTL_MS } else { TTL_MS });
    let moves = matches!(case.event, Event::Migration { .. });
    let size = WorldConfig {
        nodes: case.nodes,
        counter: case.counter,
        proxies: 0,
        latency: LATENCY,
        max_ttl,
        moves,
        // A plain hold must be safe before any repair.
        hold_repair: if case.kind == Kind::Hold && !moves {
            HoldRepair::Manual
        } else {
            HoldRepair::Automatic
        },
        ..SIZE
    };

    let mut report = Report::default();
    let mut outcome = Ok(());
    let judged =
        simulate(super::seed_of(&case), size, Assumptions::Guarded, verbose, async |world| {
            outcome = Run::new(case, &Cluster { world }, &mut report).run().await;
        });

    judged.history.lines().iter().for_each(|line| println!("{line}"));
    report.violations.splice(..0, judged.violations);
    report.violations.extend(
        outcome.err().map(|what| Violation { invariant: "vacuous", what: what.to_owned() }),
    );
    report
}

fn require(condition: bool, failure: Vacuous) -> Result<(), Vacuous> {
    condition.then_some(()).ok_or(failure)
}

struct Run<'a> {
    case: Case,
    cluster: &'a Cluster,
    probes: Probes<'a>,
    ttl: Ttl,
    /// The proxy that grants the lease and runs the operation.
    origin: Endpoint,
    /// The proxy that resyncs nodes and serves the probes.
    current: Endpoint,
    /// A proxy that still has the previous node list.
    previous: Option<Endpoint>,
    /// The data that the faulty server falls back to.
    stale_data: Option<Snapshot>,
    /// The designated counter's data from before the holder's token block.
    superseded_counter: Option<Snapshot>,
    paused_acquire: Option<JoinHandle<Option<Holder>>>,
    second_reader: Option<Holder>,
}

impl<'a> Run<'a> {
    fn new(case: Case, cluster: &'a Cluster, report: &'a mut Report) -> Self {
        let [origin, current] = [(); 2].map(|()| cluster.start_proxy((0..case.nodes).collect()));
        let probes = Probes { case, cluster, report, holder: None };
        let ttl = cluster.world.size.max_ttl;
        Self {
            case,
            cluster,
            probes,
            ttl,
            origin,
            current,
            previous: None,
            stale_data: None,
            superseded_counter: None,
            paused_acquire: None,
            second_reader: None,
        }
    }

    async fn run(mut self) -> Result<(), Vacuous> {
        self.prepare().await?;
        self.pass(Start::BeforeGrant).await?;
        self.grant_second_reader().await?;
        self.skew_counters().await?;
        self.grant().await?;
        self.pass(Start::BeforeOperation).await?;
        self.operate().await?;
        self.pass(Start::AfterOperation).await?;
        self.complete_event().await?;
        if self.case.kind == Kind::ReturningHold {
            self.migrate_back().await?;
        }
        self.resume_clients().await;
        self.probe_until_expiry().await;
        self.grant_successor().await
    }

    /// Returns the server that loses data, and how.
    fn fault(&self) -> Option<(usize, Fault)> {
        match self.case.event {
            Event::Node(node, fault) => Some((node, fault)),
            Event::Counter(fault) => Some((self.cluster.counter_site(), fault)),
            Event::List { restart, .. } => restart.map(|node| (node, Fault::RestartEmpty)),
            Event::ListTwice(..) | Event::Migration { .. } => None,
        }
    }

    async fn prepare(&self) -> Result<(), Vacuous> {
        if let Some((site, fault)) = self.fault() {
            let server = &mut self.cluster.world.shared.state().sites[site].server;
            server.replica.is_connected = matches!(fault, Fault::Failover(_) | Fault::Failback);
            server.forbids_config = fault == Fault::HiddenFailover;
        }
        self.cluster.sleep_ms(STEP_MS).await;
        self.cluster.wait_for_votes(&self.origin).await?;
        self.take_token().await
    }

    /// Acquires and releases an unrelated lock, so that the designated counter has a block.
    async fn take_token(&self) -> Result<(), Vacuous> {
        let holder =
            Holder::acquire(self.origin.proxy.clone(), exclusive("other", "the setup", self.ttl))
                .await;
        holder
            .ok_or("the unrelated lock is not granted")?
            .release(&self.origin.proxy, Duration::ZERO)
            .await;
        self.cluster.settle().await;
        Ok(())
    }

    /// Takes the snapshot, or starts the list change or migration, that is due at `point`.
    async fn pass(&mut self, point: Start) -> Result<(), Vacuous> {
        if let Some((site, fault)) = self.fault() {
            let due = if let Fault::Restore(start) | Fault::Failover(start) = fault {
                start
            } else {
                Start::BeforeGrant
            };
            if due == point {
                self.stale_data = Some(self.cluster.snapshot(site));
            }
        }

        match self.case.event {
            Event::List { change, start, .. } if start == point => self.change_list(change).await?,
            Event::Migration { start, .. } if start == point => {
                let begun =
                    self.current.proxy.router.start_migration(self.case.kind.prefix(), EU).await;
                require(begun.is_ok(), "the migration does not start")?;
                // A lease granted or renewed after this pause outlasts the migration.
                self.cluster.sleep_ms(2 * STEP_MS).await;
            }
            _ => {}
        }
        Ok(())
    }

    async fn change_list(&mut self, change: ListChange) -> Result<(), Vacuous> {
        let old = self.current.nodes;
        let nodes = match change {
            ListChange::Add => old
                .iter()
                .chain(self.cluster.spare_sites().find(|site| !old.contains(*site)))
                .collect(),
            ListChange::Remove(node) => old.iter().filter(|site| *site != node).collect(),
        };
        self.previous = Some(std::mem::replace(&mut self.current, self.cluster.start_proxy(nodes)));
        let group = self.current.proxy.router.weakest();
        let names: Vec<Arc<str>> = nodes.iter().map(|site| format!("n{site}").into()).collect();
        self.cluster
            .wait_for("the new proxy cannot change the list", || group.plan_nodes(&names).is_ok())
            .await?;
        group.set_nodes(&names).await.map_err(|_| "the nodes do not store the new list")?;
        self.cluster.wait_for_votes(&self.current).await
    }

    /// Puts the counters of `case.ahead` above those of the other nodes.
    async fn skew_counters(&mut self) -> Result<(), Vacuous> {
        let Case { counter, ahead, event, operation, .. } = self.case;
        let is_counter_fault = matches!(event, Event::Counter(_));
        if counter == FencingCounterKind::Quorum {
            ahead.iter().for_each(|site| {
                NAMES.iter().for_each(|name| self.cluster.raise_bucket(site, name))
            });
        } else if !is_counter_fault || operation == CaseOperation::PausedRaise {
            // Other counter faults get no new block: a rollback within one block is harder to
            // detect.
            let site = self.cluster.counter_site();
            self.superseded_counter = (!is_counter_fault).then(|| self.cluster.snapshot(site));
            self.cluster.command(site, &["DEL", "redlockd:fence:counter"]);
            self.origin.restrict(ahead, is_lock_traffic);
            self.take_token().await?;
        }
        Ok(())
    }

    /// Grants the second reader on a quorum that overlaps the holder's as little as possible. This
    /// precedes `skew_counters`, because a grant evens out the counters of its quorum.
    async fn grant_second_reader(&mut self) -> Result<(), Vacuous> {
        let Case { nodes, kind, .. } = self.case;
        if kind == Kind::TwoReaders {
            self.origin.restrict(
                (nodes / 2..nodes).chain(self.cluster.spare_sites()).collect(),
                is_lock_traffic,
            );
            let reader =
                Holder::acquire(self.origin.proxy.clone(), kind.holder_request(self.ttl)).await;
            self.second_reader = Some(reader.ok_or("the second reader is not granted")?);
            self.cluster.settle().await;
        }
        Ok(())
    }

    async fn grant(&mut self) -> Result<(), Vacuous> {
        let Case { nodes, kind, holders, operation, reached, .. } = self.case;
        let acquire = || Holder::acquire(self.origin.proxy.clone(), kind.holder_request(self.ttl));
        self.origin
            .restrict(holders.iter().chain(self.cluster.spare_sites()).collect(), is_lock_traffic);

        match operation {
            CaseOperation::PausedVote => self.origin.stall(reached, is_lock_traffic),
            CaseOperation::PausedRaise => self.origin.stall(reached, |op| {
                matches!(op, Operation::RaiseBucket { .. } | Operation::RaiseBlock { .. })
            }),
            _ => {
                let holder = acquire().await.ok_or("the lease is not granted")?;
                self.cluster.settle().await;
                let value = holder.id.value.as_str().as_bytes();
                let stored: NodeSet = (0..nodes)
                    .filter(|site| self.cluster.locks(*site).iter().any(|lock| lock.0 == value))
                    .collect();
                self.probes.holder = Some(holder);
                return require(stored == holders, "the lease is on the wrong nodes");
            }
        }

        let paused = self.paused_acquire.insert(tokio::spawn(acquire()));
        self.cluster.sleep_ms(10).await;
        // The stalled replies can delay the response until the wait for a late reply ends.
        self.origin.proxy.extend_deadlines(self.cluster.world.size.node_timeout.mul_f64(3.5));
        // The proxy must not learn of the event before the delayed replies arrive.
        self.origin.stall(NodeSet::EMPTY, |_| true);
        require(!paused.is_finished(), "the acquire does not pause")
    }

    /// Runs the operation on `case.reached`, and kills its proxy so that nothing is retried.
    async fn operate(&mut self) -> Result<(), Vacuous> {
        let Case { nodes, operation, reached, event, .. } = self.case;
        let Some(holder) = &mut self.probes.holder else { return Ok(()) };
        self.cluster.sleep_ms(STEP_MS).await;

        let copies = if let Event::Migration { copies, .. } = event { copies } else { 0 };
        let targets = reached.iter().chain(self.cluster.spare_sites().take(copies)).collect();
        // Reads reach every node, because a revocation first has to find the lease.
        self.origin.restrict(targets, |op| {
            is_lock_traffic(op)
                && !matches!(op, Operation::Inspect { .. })
                && op.function() != Some(Function::ReadLocks)
        });

        let before: Vec<_> = (0..nodes).map(|site| self.cluster.locks(site)).collect();
        let proxy = &self.origin.proxy;
        let groups = &self.origin.proxy.router;
        proxy.shared.note(format_args!("sweep: {operation:?}"));

        match operation {
            CaseOperation::None | CaseOperation::PausedVote | CaseOperation::PausedRaise => {}
            CaseOperation::Renew => _ = holder.rely_on(proxy.renew(&holder.id, self.ttl)).await,
            CaseOperation::Downgrade => {
                _ = holder.rely_on(proxy.downgrade(&holder.id, self.ttl)).await
            }
            CaseOperation::Adopt => {
                let mut adoption = groups.adoption(holder.id.clone(), self.ttl, 1);
                if holder.rely_on(groups.adopt(&mut adoption, groups.now())).await == Some(true) {
                    holder.id = adoption.new;
                } else {
                    holder.unconfirmed = Some(adoption.new);
                }
            }
            CaseOperation::Revoke | CaseOperation::RevokeNow => {
                let mode = if operation == CaseOperation::Revoke {
                    RevokeMode::AtExpiry
                } else {
                    RevokeMode::Now
                };
                if mode == RevokeMode::Now {
                    holder.stop_relying();
                }
                let lease = lease_id(holder.id.value.as_str().as_bytes());
                let revoked = groups.revoke(&holder.id.name, Some(lease), mode).await;
                holder.has_ended =
                    matches!(revoked, Ok(RevokeOutcome::Ending(_) | RevokeOutcome::Deleted(_)));
            }
            CaseOperation::MinimumHold if self.case.kind.is_hold() => {
                holder.release(proxy, 3 * MINIMUM_HOLD).await
            }
            CaseOperation::MinimumHold => holder.release(proxy, MINIMUM_HOLD).await,
            CaseOperation::Release => holder.release(proxy, Duration::ZERO).await,
            CaseOperation::RivalLeftover => {
                self.origin.stall(NodeSet::EMPTY, |op| {
                    matches!(op, Operation::Release { .. } | Operation::ReleaseShared { .. })
                });
                Holder::acquire(proxy.clone(), self.case.rival_request(self.ttl)).await;
            }
        }

        // A confirmed end of the lease must be final even if the proxy dies with the response.
        if !holder.has_ended {
            self.cluster.settle().await;
        }
        proxy.kill();
        self.cluster.settle().await;

        let changed: NodeSet =
            (0..nodes).filter(|site| self.cluster.locks(*site) != before[*site]).collect();
        require(changed.is_subset(reached), "the operation changes a node that it must not reach")?;
        require(
            operation == CaseOperation::None || changed != NodeSet::EMPTY,
            "the operation changes nothing",
        )
    }

    async fn complete_event(&mut self) -> Result<(), Vacuous> {
        if let Some((site, fault)) = self.fault() {
            return match fault {
                Fault::RestartDuringPipeline => self.restart_during_pipeline(site).await,
                Fault::RestartWithOtherPrefix => self.restart_with_other_prefix(site).await,
                Fault::PartitionedFailover => self.fail_over_during_partition(site).await,
                _ => self.lose_data(site, fault).await,
            };
        }

        match self.case.event {
            Event::ListTwice(first, second) => {
                for change in [first, second] {
                    self.change_list(change).await?;
                    self.previous.take().unwrap().proxy.kill();
                }
            }
            Event::Migration { end: MigrationEnd::Commit | MigrationEnd::Abort, .. } => {
                self.finish_migration().await?
            }
            _ => {}
        }
        Ok(())
    }

    /// Injects the fault, probes before and after proxies can detect it, and waits for the resync.
    async fn lose_data(&mut self, site: usize, fault: Fault) -> Result<(), Vacuous> {
        // The proxy that resyncs must have another node list than the one that granted the lease.
        self.previous.iter().for_each(|previous| previous.stall(NodeSet::EMPTY, |_| true));

        let incarnation = self.cluster.incarnation(site);
        self.cluster.inject(site, fault, self.stale_data.take().unwrap());
        for delay_ms in [0, RECONNECT_MS] {
            self.cluster.sleep_ms(delay_ms).await;
            self.probes.run(&self.current).await;
        }

        if site != self.cluster.counter_site() {
            // The resync may have ended during the probes.
            let is_detected =
                || !self.current.all_nodes_vote() || self.cluster.incarnation(site) > incarnation;
            self.cluster.wait_for("the data loss is not detected", is_detected).await?;
        }

        self.cluster.wait_for_votes(&self.current).await?;
        if let Some(previous) = &self.previous {
            previous.resume();
            self.cluster.sleep_ms(RECONNECT_MS).await;
        }
        Ok(())
    }

    async fn finish_migration(&mut self) -> Result<(), Vacuous> {
        let name = self.case.kind.holder_request(self.ttl).name;
        let group = if matches!(self.case.event, Event::Migration { end: MigrationEnd::Abort, .. })
        {
            self.cluster.spare_sites().for_each(|site| self.cluster.world.stop_server(site));
            DEFAULT_GROUP
        } else {
            self.current.nodes = self.cluster.spare_sites().collect();
            EU
        };
        self.cluster
            .wait_for("the migration does not end", || {
                self.current.proxy.router.group_of(&name) == group
            })
            .await
    }

    /// Completes the paused acquire, and releases the second reader.
    async fn resume_clients(&mut self) {
        if let Some(paused) = self.paused_acquire.take() {
            self.origin.resume();
            self.probes.on_resumed_acquire(paused.await.unwrap());
            self.cluster.settle().await;
            self.origin.proxy.kill();
        }
        if let Some(reader) = &mut self.second_reader {
            reader.release(&self.current.proxy, Duration::ZERO).await;
            self.cluster.settle().await;
        }
    }

    async fn probe_until_expiry(&mut self) {
        for endpoint in [&self.current].into_iter().chain(&self.previous) {
            self.probes.run(endpoint).await;
        }
        if matches!(self.case.kind, Kind::RepairedHold | Kind::ReturningHold) {
            self.check_convergence().await;
        }
        if self.approach_expiry().await {
            self.probes.run(&self.current).await;
        }
        // The last probes may have renewed the lease.
        if self.approach_expiry().await {
            self.probes.try_rival(&self.current, NodeSet::ALL).await;
        }
    }

    /// Waits until the lease is about to expire. Returns `false` if there is no valid lease.
    async fn approach_expiry(&self) -> bool {
        let Some(holder) = self.probes.holder.as_ref().filter(|holder| holder.is_valid()) else {
            return false;
        };
        self.cluster.world.shared.time.until(holder.valid_until() - EXPIRY_MARGIN).await;
        true
    }

    /// Grants the lock through the nodes with the lowest counters, so that there is a token to
    /// compare.
    async fn grant_successor(&mut self) -> Result<(), Vacuous> {
        if matches!(self.case.event, Event::Migration { .. })
            && self.case.kind != Kind::ReturningHold
        {
            self.finish_migration().await?;
        }

        let is_free = || self.current.nodes.iter().all(|site| self.cluster.locks(site).is_empty());
        self.cluster.wait_for("the lock never expires", is_free).await?;

        if let Some(data) = self.superseded_counter.take() {
            // Models a proxy that still reaches a replaced counter. Only the nodes can reveal that.
            self.cluster.world.shared.state().sites[self.cluster.counter_site()]
                .server
                .restore(data);
        }

        // A stale counter may fail a request before the proxy has reconnected to it.
        for _ in 0..3 {
            if self.probes.try_rival(&self.current, self.probes.weakest_quorum(&self.current)).await
            {
                return Ok(());
            }
            self.cluster.sleep_ms(RECONNECT_MS).await;
        }
        Err("no successor is granted")
    }
}
