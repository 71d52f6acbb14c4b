//! Runs one measurement window: starts the clients, injects any fault, samples progress and
//! collects the latencies and resource use.

use std::sync::Arc;
use std::time::Duration;

use nix::unistd::Pid;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use crate::Error;
use crate::driver::arrivals::{ArrivalProcess, ArrivalSchedule, RateRamp};
use crate::driver::progress::ProgressReporter;
use crate::driver::recorder::CycleStats;
use crate::driver::stop::StopSwitch;
use crate::driver::workers::{LoadDriver, LoadMode, WorkerSchedule};
use crate::results::{Outage, TimelineEvent, TimelineEventKind, TimelineSample};
use crate::servers::BenchServers;
use crate::servers::fault::{ActiveFault, FaultPlan};
use crate::servers::machine::CoreTicks;
use crate::servers::process_stats::{CpuTime, ServerProcess, proxy_resident_kib};
use crate::servers::redis_admin::{RedisCounters, RedisSnapshot};
use crate::servers::redis_cluster::faults::FaultContext;

/// How long the clients get to release their locks after the load is stopped.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between two queries to the members of an external Redis Cluster.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The parameters of one measurement window.
#[derive(Clone, Debug)]
pub struct WindowSpec {
    pub length: Duration,
    /// The rate and arrival process for open-loop load. `None` selects closed-loop load.
    pub rate: Option<(RateRamp, ArrivalProcess)>,
    /// The random seed for Poisson arrivals.
    pub seed: u64,
    /// The period over which the clients' start times are spread evenly.
    pub ramp: Duration,
    /// The interval between timeline samples.
    pub interval: Duration,
    pub fault: Option<FaultPlan>,
    /// How long an acquire may wait for a held lock.
    pub wait: Duration,
}

/// The latencies, resource use and samples collected in one measurement window.
#[derive(Debug)]
pub struct WindowResult {
    pub stats: CycleStats,
    /// The time from the start of the window to the end of its last cycle.
    pub took: Duration,
    pub cpu: CpuTime,
    /// The increase in the counters of all Redis servers, or `None` if any server could not be
    /// queried.
    pub redis: Option<RedisCounters>,
    /// The CPU time of the busiest Redis server, or `None` unless every server reported its own.
    pub busiest_redis_cpu: Option<Duration>,
    /// The share of time in which this machine's cores ran any program, or `None` outside Linux.
    pub machine_busy: Option<f64>,
    /// The number of cycles that each client completed.
    pub cycles_per_client: Vec<u64>,
    /// The number of scheduled open-loop cycles that had not started when the window ended.
    pub backlog: u64,
    /// The phases before, during and after the fault. A window without a fault has one phase.
    pub phases: Vec<WindowPhase>,
    pub samples: Vec<TimelineSample>,
    pub marks: Vec<TimelineEvent>,
    pub outages: Vec<Outage>,
    /// True if a shard of an external Redis Cluster lost its primary.
    pub has_shard_fault: bool,
}

/// The measurements from one phase of a window: before, during or after a fault.
#[derive(Debug, Default)]
pub struct WindowPhase {
    /// The start of the phase, in seconds since the start of the benchmark run.
    pub began_s: f64,
    pub took: Duration,
    pub stats: CycleStats,
    pub proxy_rss_kib: Option<u64>,
    /// The number of scheduled open-loop cycles that had not started when the phase ended.
    pub backlog: u64,
}

impl WindowResult {
    /// Returns the number of completed acquire/release cycles per second.
    pub fn cycles_per_s(&self) -> f64 {
        self.stats.completed_cycles() as f64 / self.took.as_secs_f64()
    }
}

/// A runner for measurement windows, with the servers to observe and the progress display to
/// update.
pub struct WindowRunner<'a> {
    /// The name of the target under load.
    pub target: &'a str,
    pub servers: &'a BenchServers,
    pub processes: &'a [ServerProcess],
    pub progress: &'a ProgressReporter,
    pub stop: &'a StopSwitch,
    /// The start time of the benchmark run.
    pub began: Instant,
}

impl WindowRunner<'_> {
    /// Runs the clients for one window and returns the measurements. A stop ends the window early.
    pub async fn run(
        &self,
        driver: &mut dyn LoadDriver,
        spec: &WindowSpec,
    ) -> Result<WindowResult, Error> {
        let _running = self.stop.track_window();
        let fault_pids = match &spec.fault {
            Some(fault) if !fault.kind.needs_cluster() => self.servers.node_pids(fault.nodes)?,
            _ => vec![],
        };
        self.stop.run(self.observe_shards()).await;
        let redis = self.redis_snapshot().await;
        self.stop.check()?;

        let cpu = CpuTime::read(self.processes)?;
        let ticks = CoreTicks::read();
        let started = Instant::now();
        let arrivals = spec.rate.map(|(rate, arrivals)| {
            Arc::new(ArrivalSchedule::new(rate, arrivals, spec.seed, started, spec.length))
        });
        let pace = arrivals.clone().map_or(LoadMode::Closed, LoadMode::Open);
        let end = started + spec.length;
        driver.start(&WorkerSchedule {
            mode: pace,
            end,
            ramp: spec.ramp,
            wait: spec.wait,
            stop: self.stop.clone(),
        });

        let mut state = WindowProgress::new(self, started, spec.fault, fault_pids);
        let faults = async { self.stop.run(self.disturb_cluster(spec, started)).await.transpose() };
        let load = async {
            tokio::try_join!(state.run_to_completion(driver, spec, arrivals.as_deref()), faults)
        };
        let mut has_shard_fault = false;
        let watch = async {
            loop {
                tokio::time::sleep(WATCH_INTERVAL).await;
                has_shard_fault |= self.observe_shards().await;
            }
        };
        tokio::select! {
            ended = load => ended?,
            never = watch => never,
        };

        let took = started.elapsed();
        let cpu = CpuTime::read(self.processes)?.since(&cpu);
        let machine_busy = ticks.and_then(|before| CoreTicks::read()?.busy_share_since(before));
        let redis = match redis {
            Some(before) => self.redis_snapshot().await.map(|after| (before, after)),
            None => None,
        };
        let end = end.min(started + took);
        let backlog = arrivals.map_or(0, |arrivals| state.record_unstarted(&arrivals, end));

        // Clients are still running only after a stop. Locks that they cannot release expire.
        if let Ok(joined) = tokio::time::timeout(RELEASE_TIMEOUT, driver.join()).await {
            joined?;
        }

        has_shard_fault |= self.observe_shards().await;

        let mut stats = CycleStats::default();
        for phase in &state.phases {
            stats.add(&phase.stats);
        }
        Ok(WindowResult {
            stats,
            took,
            cpu,
            redis: redis.as_ref().map(|(before, after)| after.counters.since(before.counters)),
            busiest_redis_cpu: redis.and_then(|(before, after)| after.busiest_cpu_since(&before)),
            machine_busy,
            cycles_per_client: driver.take_cycle_counts(),
            backlog,
            phases: state.phases,
            samples: state.samples,
            marks: state.marks,
            outages: driver.outages().drain(self.target, self.began),
            has_shard_fault,
        })
    }

    /// Returns whether a shard of an external cluster has lost its primary since the previous call.
    async fn observe_shards(&self) -> bool {
        let Some(cluster) = self.servers.redis_cluster() else { return false };
        cluster.observe(self.target, self.began).await
    }

    async fn redis_snapshot(&self) -> Option<RedisSnapshot> {
        self.stop.run(self.servers.redis_snapshot()).await?
    }

    /// Injects the window's Redis Cluster faults, if any, and waits for the recovery from the last.
    async fn disturb_cluster(&self, spec: &WindowSpec, started: Instant) -> Result<(), Error> {
        let (Some(plan), Some(cluster)) = (&spec.fault, self.servers.redis_cluster()) else {
            return Ok(());
        };
        let context = FaultContext {
            target: self.target,
            proxies: &self.servers.proxies(),
            run_started: self.began,
            window_started: started,
            log: &|text| self.progress.line(text),
        };
        cluster.inject(plan, &context).await
    }
}

/// The fault state and the measurements collected so far in a running window.
struct WindowProgress<'a> {
    runner: &'a WindowRunner<'a>,
    started: Instant,
    fault: Option<FaultPlan>,
    fault_pids: Vec<Pid>,
    active: Option<ActiveFault>,
    phases: Vec<WindowPhase>,
    samples: Vec<TimelineSample>,
    marks: Vec<TimelineEvent>,
    /// The time of the previous sample.
    since: Instant,
    unsampled: CycleStats,
    /// The number of errors so far in this window.
    errors: u64,
}

impl<'a> WindowProgress<'a> {
    fn new(
        runner: &'a WindowRunner<'a>,
        started: Instant,
        fault: Option<FaultPlan>,
        fault_pids: Vec<Pid>,
    ) -> Self {
        let first = WindowPhase {
            began_s: (started - runner.began).as_secs_f64(),
            ..WindowPhase::default()
        };
        Self {
            runner,
            started,
            fault,
            fault_pids,
            active: None,
            phases: vec![first],
            samples: vec![],
            marks: vec![],
            since: started,
            unsampled: CycleStats::default(),
            errors: 0,
        }
    }

    async fn run_to_completion(
        &mut self,
        driver: &mut dyn LoadDriver,
        spec: &WindowSpec,
        arrivals: Option<&ArrivalSchedule>,
    ) -> Result<(), Error> {
        let mut ticks = interval_at(self.started + spec.interval, spec.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            let change = self.next_fault_transition();
            tokio::select! {
                biased;
                ended = self.runner.stop.run(driver.join()) => {
                    ended.transpose()?;
                    break;
                }
                () = sleep_until(change.unwrap_or(self.started)), if change.is_some() => {
                    if let Some((phase, arrivals)) = self.phases.last_mut().zip(arrivals) {
                        phase.backlog = arrivals.count_overdue(Instant::now());
                    }
                    self.toggle_fault(driver)?;
                }
                _ = ticks.tick() => self.sample(driver, spec).await,
            }
        }

        self.active = None;
        self.close_phase(driver);
        // Skip a final interval that is too short to give a meaningful rate.
        if self.since.elapsed() > spec.interval / 2 || self.samples.is_empty() {
            self.sample(driver, spec).await;
        }
        Ok(())
    }

    /// Returns the time at which the fault next starts or ends, or `None` if no transition remains.
    fn next_fault_transition(&self) -> Option<Instant> {
        let fault = self.fault?;
        match self.phases.len() {
            1 => Some(self.started + fault.when.at),
            2 if fault.is_temporary() => Some(self.started + fault.when.at + fault.when.lasts),
            _ => None,
        }
    }

    fn toggle_fault(&mut self, driver: &dyn LoadDriver) -> Result<(), Error> {
        self.close_phase(driver);
        let Some(fault) = self.fault else { return Ok(()) };

        let kind = if self.active.is_none() {
            TimelineEventKind::FaultBegins
        } else {
            TimelineEventKind::FaultEnds
        };
        self.active = match self.active.take() {
            None => Some(fault.begin(self.fault_pids.clone())?),
            Some(_over) => None,
        };

        let at_s = self.at_s();
        let what = match kind {
            TimelineEventKind::FaultBegins => fault.describe(self.runner.servers.node_count()),
            TimelineEventKind::FaultEnds => "fault ended".to_owned(),
        };
        self.runner.progress.line(&format!("{at_s:.1} s: {what}"));
        self.marks.push(TimelineEvent { at_s, kind, what });
        self.phases.push(WindowPhase { began_s: at_s, ..WindowPhase::default() });
        Ok(())
    }

    fn at_s(&self) -> f64 {
        self.runner.began.elapsed().as_secs_f64()
    }

    /// Moves the recorder's measurements into the current phase and the pending sample.
    fn drain_recorder(&mut self, driver: &dyn LoadDriver) {
        let stats = driver.recorder().drain();
        self.errors += stats.errors.count();
        self.unsampled.add(&stats);
        if let Some(phase) = self.phases.last_mut() {
            phase.stats.add(&stats);
        }
    }

    fn close_phase(&mut self, driver: &dyn LoadDriver) {
        self.drain_recorder(driver);
        let at_s = self.at_s();
        let rss = proxy_resident_kib(self.runner.processes);
        if let Some(phase) = self.phases.last_mut() {
            phase.took = Duration::from_secs_f64((at_s - phase.began_s).max(0.0));
            phase.proxy_rss_kib = rss;
        }
    }

    async fn sample(&mut self, driver: &mut dyn LoadDriver, spec: &WindowSpec) {
        self.drain_recorder(driver);
        let now = Instant::now();
        let stats = std::mem::take(&mut self.unsampled);
        let sample = TimelineSample {
            at_s: self.at_s(),
            pairs_per_s: stats.completed_cycles() as f64 / (now - self.since).as_secs_f64(),
            p50_ms: stats.cycle.percentile_ms(50.0),
            p99_ms: stats.cycle.percentile_ms(99.0),
            errors: stats.errors.count(),
            proxy_rss_kib: proxy_resident_kib(self.runner.processes),
        };
        self.since = now;

        self.runner
            .progress
            .tick(self.runner.servers, now - self.started, spec.length, &sample, self.errors)
            .await;
        self.samples.push(sample);
    }

    /// Records the scheduled cycles that never started and returns their number.
    ///
    /// Their wait until the end of the window counts as latency. Omitting them would hide the worst
    /// cases.
    fn record_unstarted(&mut self, arrivals: &ArrivalSchedule, end: Instant) -> u64 {
        let due = arrivals.drain_unstarted(end);
        if let Some(phase) = self.phases.last_mut() {
            phase.backlog = due.len() as u64;
            for due in &due {
                let waited = end.saturating_duration_since(*due);
                phase.stats.acquire.record(waited);
                phase.stats.unstarted.record(waited);
            }
        }
        due.len() as u64
    }
}
