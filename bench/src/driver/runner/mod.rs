//! Runs the measurements that the `load` and `suite` commands share: target comparisons, open-loop
//! rate tests and fault injection. Collects their results.

use std::time::{Duration, Instant, SystemTime};

use crate::Error;
use crate::driver::aggregate::{RowBuilder, cpu_us_per_pair, step};
use crate::driver::arrivals::{ArrivalProcess, RateRamp};
use crate::driver::lock_names::NameDistribution;
use crate::driver::progress::ProgressReporter;
use crate::driver::window::{WindowResult, WindowRunner, WindowSpec};
use crate::driver::workers::{ClientWorkload, LoadDriver, WorkerPool};
use crate::report::text::setup;
use crate::results::{
    self, BenchResults, ClosedLoopResult, FaultResult, OpenLoopResult, RateStepResult,
    SaturationPoint, ServerSetup, SoftwareVersion, Timeline,
};
use crate::rpc_client::{H2Client, JsonClient, TonicClient};
use crate::servers::etcd::{self, EtcdArgs, EtcdServer};
use crate::servers::fault::FaultPlan;
use crate::servers::machine;
use crate::servers::process_stats::{ServerKind, ServerProcess, proxy_resident_kib};
use crate::servers::proxy::version;
use crate::servers::redis_admin::mask_passwords;
use crate::servers::{BenchServers, ServersArgs};
use crate::stats::saturation::{SaturationCriteria, SaturationSearch};
use crate::targets;
use crate::targets::client::LockOptions;
use crate::targets::{BenchTarget, bare, direct, rslock, stream, unary};

/// The client behavior and measurement durations of a benchmark run.
#[derive(Clone, Debug)]
pub struct RunSettings {
    pub names: NameDistribution,
    pub terms: LockOptions,
    pub hold: Duration,
    pub window: Duration,
    pub rounds: u32,
    pub warm_up: Duration,
    /// The period over which clients start during the warm-up. In an open-loop test, the rate rises
    /// from zero during the warm-up instead.
    pub ramp: Duration,
    /// The interval between timeline samples.
    pub interval: Duration,
}

/// The request rates of an open-loop test, in cycles per second.
#[derive(Clone, Debug, PartialEq)]
pub enum RatePlan {
    /// A fixed list of rates, each measured for one window.
    Steps(Vec<f64>),
    /// A search for the saturation rate, starting at the given rate.
    Search(f64),
}

/// The settings of an open-loop test, which starts requests at scheduled times.
#[derive(Clone, Debug)]
pub struct OpenLoopSettings {
    pub rates: RatePlan,
    pub rhythm: ArrivalProcess,
    /// The maximum number of cycles in flight.
    pub clients: usize,
    pub rule: SaturationCriteria,
}

/// A benchmark run in progress, with the results collected so far.
pub struct BenchRunner {
    pub settings: RunSettings,
    pub results: BenchResults,
    /// The results of the unfinished measurement, reported if the run ends early.
    partial_results: BenchResults,
    progress: ProgressReporter,
    began: Instant,
    /// A random ID that keeps this run's lock names distinct from those of other runs.
    run_id: String,
    pools_created: u32,
    pub etcd: Option<EtcdServer>,
}

/// The clients, servers and measured windows of one target in a comparison.
pub struct TargetRun<'a> {
    pub target: BenchTarget,
    pub servers: &'a BenchServers,
    pub setup: ServerSetup,
    work: Box<dyn LoadDriver>,
    pub windows: Vec<WindowResult>,
}

impl BenchRunner {
    /// Starts a run and records its command line, start time and machine details.
    pub fn new(settings: RunSettings, threads: u8) -> Self {
        let load = results::WorkloadInfo {
            names: settings.names.to_string(),
            ttl_ms: settings.terms.ttl.as_millis() as u64,
            hold_ms: settings.hold.as_secs_f64() * 1000.0,
            wait_ms: settings.terms.wait.as_millis() as u64,
            window_s: settings.window.as_secs_f64(),
            rounds: settings.rounds,
            warm_up_s: settings.warm_up.as_secs_f64(),
        };
        let run = results::RunInfo {
            command: std::env::args()
                .map(|word| mask_passwords(&word))
                .collect::<Vec<_>>()
                .join(" "),
            started: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            optimized: !cfg!(debug_assertions),
            threads: threads.into(),
            machine: machine::describe_host(),
            load,
            ..results::RunInfo::default()
        };
        Self {
            settings,
            results: BenchResults { version: results::VERSION, run, ..BenchResults::default() },
            partial_results: BenchResults::default(),
            progress: ProgressReporter::new(),
            began: Instant::now(),
            run_id: format!("{:08x}", rand::random::<u32>()),
            pools_created: 0,
            etcd: None,
        }
    }

    /// Prints a progress message to standard error.
    pub fn log(&self, text: &str) {
        self.progress.line(text);
    }

    /// Records the versions of redlockd, Redis, rslock and etcd in the results.
    pub async fn record_versions(
        &mut self,
        args: &ServersArgs,
        etcd: &EtcdArgs,
        servers: &BenchServers,
    ) -> Result<(), Error> {
        let mut versions = Vec::new();
        let mut note = |name: &str, version: Option<String>| {
            versions
                .extend(version.map(|version| SoftwareVersion { name: name.to_owned(), version }));
        };
        note("redlockd", args.program().ok().and_then(|program| version(&program)));
        if let Some(link) = servers.connect_to_nodes().await?.first_mut() {
            let (name, version) = link.version().await?;
            note(&name, Some(version));
        }
        note("rslock", machine::dependency_version("rslock"));
        if self.etcd.is_some() {
            note("etcd", etcd::version(etcd));
        }
        self.results.run.versions = versions;
        Ok(())
    }

    /// Returns the local server processes whose CPU time can be measured.
    pub fn processes(&self, servers: &BenchServers) -> Vec<ServerProcess> {
        let etcd = self.etcd.iter().map(|etcd| ServerProcess {
            name: "etcd".to_owned(),
            kind: ServerKind::Etcd,
            pid: etcd.pid(),
        });
        servers.processes().into_iter().chain(etcd).collect()
    }

    /// Connects `clients` clients for `target`, distributed over all proxies.
    pub async fn prepare_target<'a>(
        &mut self,
        target: BenchTarget,
        servers: &'a BenchServers,
        clients: usize,
    ) -> Result<TargetRun<'a>, Error> {
        self.prepare_target_at(target, servers, &servers.proxies(), clients).await
    }

    /// Connects `clients` clients for `target`, distributed over the given proxies.
    pub async fn prepare_target_at<'a>(
        &mut self,
        target: BenchTarget,
        servers: &'a BenchServers,
        proxies: &[String],
        clients: usize,
    ) -> Result<TargetRun<'a>, Error> {
        self.pools_created += 1;
        let prefix = format!("{}{}-{}", self.prefix(), target.name(), self.pools_created);
        let workload =
            ClientWorkload { names: self.settings.names, prefix, hold: self.settings.hold };
        let terms = self.settings.terms;
        let work: Box<dyn LoadDriver> = match target {
            BenchTarget::Unary => Box::new(WorkerPool::new(
                unary::clients::<H2Client>(proxies, clients, terms).await?,
                &workload,
            )),
            BenchTarget::Json => Box::new(WorkerPool::new(
                unary::clients::<JsonClient>(proxies, clients, terms).await?,
                &workload,
            )),
            BenchTarget::Tonic => Box::new(WorkerPool::new(
                unary::clients::<TonicClient>(proxies, clients, terms).await?,
                &workload,
            )),
            BenchTarget::Stream => Box::new(WorkerPool::new(
                stream::clients(proxies, clients, terms).await?,
                &workload,
            )),
            BenchTarget::Direct => Box::new(WorkerPool::new(
                direct::clients(&servers.serve_arguments(), clients, terms).await?,
                &workload,
            )),
            BenchTarget::Bare => {
                Box::new(WorkerPool::new(bare::clients(servers, clients, terms).await?, &workload))
            }
            BenchTarget::Rslock => Box::new(WorkerPool::new(
                rslock::clients(&servers.urls(), clients, terms)?,
                &workload,
            )),
            BenchTarget::Etcd => {
                let etcd = self
                    .etcd
                    .as_ref()
                    .ok_or("cannot run the etcd target: no etcd server was started")?;
                Box::new(WorkerPool::new(targets::etcd::clients(etcd, clients).await?, &workload))
            }
        };
        let setup = ServerSetup {
            nodes: if target == BenchTarget::Etcd { 0 } else { servers.urls().len() as u32 },
            proxies: if target.uses_proxy() { proxies.len() as u32 } else { 0 },
            ..ServerSetup::default()
        };
        Ok(TargetRun { target, servers, setup, work, windows: vec![] })
    }

    /// Returns the prefix of all lock names in this run.
    pub fn prefix(&self) -> String {
        format!("bench/{}/", self.run_id)
    }

    fn window_spec(&self, length: Duration) -> WindowSpec {
        WindowSpec {
            length,
            rate: None,
            seed: rand::random(),
            ramp: Duration::ZERO,
            interval: self.settings.interval,
            fault: None,
            wait_and_hold: self.settings.terms.wait + self.settings.hold,
        }
    }

    async fn window(
        &self,
        side: &mut TargetRun<'_>,
        order: &WindowSpec,
    ) -> Result<WindowResult, Error> {
        let processes = self.processes(side.servers);
        let stage = WindowRunner {
            servers: side.servers,
            processes: &processes,
            progress: &self.progress,
            began: self.began,
        };
        stage.run(side.work.as_mut(), order).await
    }

    /// Runs the clients for the warm-up period and discards the measurements.
    async fn warm_up(&self, side: &mut TargetRun<'_>, label: &str) -> Result<(), Error> {
        let length = self.settings.warm_up.max(self.settings.ramp);
        if length.is_zero() {
            return Ok(());
        }
        self.progress.step(format!("{label}, warming up"));
        let order = WindowSpec { ramp: self.settings.ramp, ..self.window_spec(length) };
        self.window(side, &order).await.map(drop)
    }

    /// Measures the targets in alternating windows for the configured number of rounds. Returns
    /// them with their windows filled in.
    pub async fn run_interleaved<'a>(
        &mut self,
        mut sides: Vec<TargetRun<'a>>,
        clients: usize,
    ) -> Result<Vec<TargetRun<'a>>, Error> {
        for side in &mut sides {
            let what = format!("{} with {clients} clients", side.target.name());
            self.warm_up(side, &what).await?;
        }
        let rounds = self.settings.rounds;
        for round in 1..=rounds {
            for side in &mut sides {
                self.progress.step(format!(
                    "{clients} clients, round {round} of {rounds}: {}",
                    side.label()
                ));
                let window = self.window(side, &self.window_spec(self.settings.window)).await?;
                side.windows.push(window);
            }
            let rate =
                |side: &TargetRun| side.windows.last().map_or(f64::NAN, WindowResult::cycles_per_s);
            let rates = sides.iter().map(|side| format!("{} {:.0}", side.label(), rate(side)));
            self.log(&format!(
                "{clients} clients, round {round} of {rounds}, cycles/s: {}",
                rates.collect::<Vec<_>>().join(", ")
            ));
            self.partial_results =
                BenchResults { rows: self.rows(&sides, clients), ..BenchResults::default() };
            sides
                .iter()
                .for_each(|side| self.partial_results.checks.add(&side.work.monitor().checks()));
        }
        Ok(sides)
    }

    fn rows(&self, sides: &[TargetRun<'_>], clients: usize) -> Vec<ClosedLoopResult> {
        let rslock = sides
            .iter()
            .find(|side| side.target == BenchTarget::Rslock)
            .map_or(&[][..], |side| &side.windows);
        let row = |side: &TargetRun<'_>| {
            let processes = self.processes(side.servers);
            let proxy_rss_kib = proxy_resident_kib(&processes);
            let (target, setup) = (side.target, &side.setup);
            RowBuilder {
                target,
                clients,
                setup,
                windows: &side.windows,
                rslock,
                processes: &processes,
                proxy_rss_kib,
            }
            .build()
        };
        sides.iter().map(row).collect()
    }

    /// Adds the result rows and timelines of finished targets to the results.
    pub fn add_rows(&mut self, sides: Vec<TargetRun<'_>>, clients: usize, title: &str) {
        let rows = self.rows(&sides, clients);
        self.results.rows.extend(rows);
        for side in sides {
            let samples =
                side.windows.iter().flat_map(|window| window.samples.iter().cloned()).collect();
            self.add_timeline(title, side.target, clients, samples, vec![]);
            self.finish_target(side);
        }
    }

    fn add_timeline(
        &mut self,
        title: &str,
        target: BenchTarget,
        clients: usize,
        samples: Vec<results::TimelineSample>,
        marks: Vec<results::TimelineEvent>,
    ) {
        self.results.timelines.push(Timeline {
            title: title.to_owned(),
            target: target.name().to_owned(),
            clients: clients as u32,
            interval_s: self.settings.interval.as_secs_f64(),
            samples,
            marks,
        });
    }

    /// Adds a finished target's safety checks to the results and clears the partial results. The
    /// caller must already have recorded any measurements it needs.
    pub fn finish_target(&mut self, side: TargetRun<'_>) {
        self.partial_results = BenchResults::default();
        self.results.checks.add(&side.work.monitor().checks());
    }

    /// Compares `targets` with the given number of clients and records the results.
    pub async fn compare(
        &mut self,
        targets: &[BenchTarget],
        servers: &BenchServers,
        clients: usize,
    ) -> Result<(), Error> {
        let mut sides = Vec::new();
        for target in targets {
            sides.push(self.prepare_target(*target, servers, clients).await?);
        }
        let sides = self.run_interleaved(sides, clients).await?;
        self.add_rows(sides, clients, &format!("comparison with {clients} clients"));
        self.check_no_leftover_keys(servers).await
    }

    /// Measures one target at each rate of an open-loop test and records the results.
    pub async fn open_loop(
        &mut self,
        target: BenchTarget,
        servers: &BenchServers,
        open: &OpenLoopSettings,
    ) -> Result<(), Error> {
        let mut side = self.prepare_target(target, servers, open.clients).await?;
        let (arrivals, setup, clients) =
            (open.rhythm.name().to_owned(), side.setup.clone(), open.clients as u32);
        let mut result = OpenLoopResult {
            target: target.name().to_owned(),
            setup,
            arrivals,
            clients,
            ..OpenLoopResult::default()
        };
        let mut samples = Vec::new();
        let mut search = match &open.rates {
            RatePlan::Search(first) => Some(SaturationSearch::new(*first)),
            RatePlan::Steps(_) => None,
        };
        self.warm_up_to(&mut side, open).await?;
        loop {
            let rate = match (&search, &open.rates) {
                (Some(search), _) => search.next(),
                (None, RatePlan::Steps(rates)) => rates.get(result.steps.len()).copied(),
                (None, RatePlan::Search(_)) => None,
            };
            let Some(rate) = rate else { break };
            let (step, more) = self.measure_rate(&mut side, open, rate).await?;
            samples.extend(more);
            if let Some(search) = &mut search {
                search.record_result(rate, step.saturated.is_none());
            }
            result.steps.push(step);
            result.steps.sort_by(|one, other| one.offered_per_s.total_cmp(&other.offered_per_s));
            let (open_loop, checks) = (vec![result.clone()], side.work.monitor().checks());
            self.partial_results = BenchResults { open_loop, checks, ..BenchResults::default() };
        }
        result.knee = search.and_then(|search| saturation_point(&search, &result.steps, open.rule));
        self.results.open_loop.push(result);
        self.add_timeline("open-loop load", target, open.clients, samples, vec![]);
        self.finish_target(side);
        self.check_no_leftover_keys(servers).await
    }

    /// Warms up an open-loop test by raising the rate from zero to the first measured rate.
    async fn warm_up_to(
        &self,
        side: &mut TargetRun<'_>,
        open: &OpenLoopSettings,
    ) -> Result<(), Error> {
        let length = self.settings.warm_up.max(self.settings.ramp);
        if length.is_zero() {
            return Ok(());
        }
        let to = match &open.rates {
            RatePlan::Steps(rates) => rates.first().copied().unwrap_or_default(),
            RatePlan::Search(first) => *first,
        };
        self.progress.step(format!("{}, warming up to {to:.0} cycles/s", side.target.name()));
        let order = WindowSpec {
            rate: Some((RateRamp { from: 0.0, to }, open.rhythm)),
            ..self.window_spec(length)
        };
        self.window(side, &order).await.map(drop)
    }

    async fn measure_rate(
        &self,
        side: &mut TargetRun<'_>,
        open: &OpenLoopSettings,
        rate: f64,
    ) -> Result<(RateStepResult, Vec<results::TimelineSample>), Error> {
        self.progress.step(format!("{} at {rate:.0} cycles/s", side.target.name()));
        let order = WindowSpec {
            rate: Some((RateRamp::constant(rate), open.rhythm)),
            ..self.window_spec(self.settings.window)
        };
        let window = self.window(side, &order).await?;
        let cpu = cpu_us_per_pair(&window, side.target, &self.processes(side.servers));
        let mut step = step(rate, self.settings.window.as_secs_f64(), &window, cpu);
        let errors = window.stats.errors.count();
        step.saturated = open
            .rule
            .saturation_reason(&step, window.stats.completed_cycles() + errors + window.backlog);
        let verdict = step.saturated.clone().unwrap_or_else(|| "sustained".to_owned());
        let (target, p99) = (side.target.name(), step.acquire.p99_ms);
        self.log(&format!(
            "{target} at {rate:.0} cycles/s: achieved {:.0} cycles/s, acquire p99 {p99:.2} ms; {verdict}",
            step.achieved_per_s
        ));
        Ok((step, window.samples))
    }

    /// Injects a node fault while `target` is under load, and records the results before, during
    /// and after the fault.
    pub async fn fault(
        &mut self,
        target: BenchTarget,
        servers: &BenchServers,
        clients: usize,
        plan: &FaultPlan,
        rate: Option<(f64, ArrivalProcess)>,
    ) -> Result<(), Error> {
        let mut side = self.prepare_target(target, servers, clients).await?;
        let what = plan.describe(servers.urls().len());
        self.warm_up(&mut side, target.name()).await?;
        self.progress.step(format!("{} with {clients} clients, {what}", target.name()));
        let open = rate.map(|(rate, rhythm)| (RateRamp::constant(rate), rhythm));
        let order =
            WindowSpec { rate: open, fault: Some(*plan), ..self.window_spec(plan.length()) };
        let window = self.window(&mut side, &order).await?;
        let mut fault = FaultResult {
            kind: plan.kind,
            nodes: plan.nodes as u32,
            what: what.clone(),
            target: target.name().to_owned(),
            clients: clients as u32,
            setup: side.setup.clone(),
            offered_per_s: rate.map(|(rate, _)| rate),
            ..FaultResult::default()
        };
        if !fault.fill_from_window(&window) {
            return Err(format!(
                "cannot measure the fault ({what}): the load ended before the fault began"
            )
            .into());
        }
        self.log(&format!(
            "{}: {what}: throughput {:.2}x and acquire p99 {:.2}x the healthy baseline",
            fault.target, fault.throughput_ratio, fault.p99_ratio
        ));
        self.results.faults.push(fault);
        self.add_timeline(&what, target, clients, window.samples, window.marks);
        self.finish_target(side);
        if plan.is_temporary() {
            servers.wait_until_ready().await?;
        }
        self.check_no_leftover_keys(servers).await
    }

    /// Checks that none of this run's lock keys remain on the nodes, and records any that do as
    /// safety violations. All locks must have been released.
    pub async fn check_no_leftover_keys(&mut self, servers: &BenchServers) -> Result<(), Error> {
        if servers.urls().is_empty() {
            return Ok(());
        }
        let left = servers.count_leftover_keys(&self.prefix()).await?;
        let checks = &mut self.results.checks;
        (checks.sweeps, checks.keys_left) = (checks.sweeps + 1, checks.keys_left + left);
        checks.servers_swept += servers.nodes_alive() as u64;
        if left > 0 {
            checks.lies.push(format!(
                "{left} lock keys remained on the Redis nodes after all locks were released"
            ));
        }
        Ok(())
    }

    /// Ends the run and returns all results, including partial ones. `ended_early` is the reason if
    /// the run is incomplete.
    pub fn finish(self, ended_early: Option<String>) -> BenchResults {
        let (mut results, rest) = (self.results, self.partial_results);
        results.rows.extend(rest.rows);
        results.open_loop.extend(rest.open_loop);
        results.checks.add(&rest.checks);
        (results.run.took_s, results.run.ended_early) =
            (self.began.elapsed().as_secs_f64(), ended_early);
        results
    }
}

impl TargetRun<'_> {
    /// Returns the target name followed by any non-default setup, such as `unary (3 proxies)`.
    fn label(&self) -> String {
        format!("{}{}", self.target.name(), setup(&self.setup))
    }
}

fn saturation_point(
    search: &SaturationSearch,
    steps: &[RateStepResult],
    rule: SaturationCriteria,
) -> Option<SaturationPoint> {
    let (carried, not_carried_per_s) = search.bounds();
    let pairs_per_s = carried?;
    // Use the last measurement of this rate, because an earlier one may have failed and been
    // retried.
    let step = steps.iter().rev().find(|step| step.offered_per_s == pairs_per_s)?;
    Some(SaturationPoint {
        pairs_per_s,
        not_carried_per_s,
        p99_ms: step.acquire.p99_ms,
        rule: rule.describe(),
    })
}
