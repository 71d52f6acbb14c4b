//! Runs the measurements that the `load` and `suite` commands share: target comparisons, open-loop
//! rate tests and fault injection. Collects their results.

mod connect;
mod fault;
mod open_loop;

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::Error;
use crate::driver::aggregate::RowBuilder;
use crate::driver::cpu_use::cpu_use;
use crate::driver::lock_names::NameDistribution;
use crate::driver::progress::ProgressReporter;
use crate::driver::stop::StopSwitch;
use crate::driver::window::{WindowResult, WindowRunner, WindowSpec};
use crate::driver::workers::LoadDriver;
use crate::report::labels::setup;
use crate::results::{
    self, BenchResults, ClosedLoopResult, Outage, SafetyChecks, ServerSetup, SoftwareVersion,
    Timeline,
};
use crate::servers::etcd::{self, EtcdArgs, EtcdServer};
use crate::servers::process_stats::{ServerKind, ServerProcess, proxy_resident_kib};
use crate::servers::proxy::version;
use crate::servers::redis_admin::mask_passwords;
use crate::servers::{BenchServers, KeyScan, ServersArgs, machine};
use crate::targets::BenchTarget;
use crate::targets::client::LockOptions;
pub use fault::FixedRate;
pub use open_loop::{OpenLoopSettings, RatePlan};

/// The length below which a stopped window is dropped if complete ones exist. Its rate would be
/// mostly noise.
const MIN_STOPPED_WINDOW: Duration = Duration::from_secs(1);

/// The client behavior and measurement durations of a benchmark run.
#[derive(Clone, Debug)]
pub struct RunSettings {
    pub names: NameDistribution,
    /// The prefix of all lock names in this run.
    pub run_prefix: String,
    pub options: LockOptions,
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

/// A benchmark run in progress, with the results collected so far.
pub struct BenchRunner {
    pub settings: RunSettings,
    pub results: BenchResults,
    pub stop: StopSwitch,
    progress: ProgressReporter,
    began: Instant,
    /// Whether a request of a finished target has failed.
    has_failures: bool,
    /// The number of the current set of lock names.
    ///
    /// All targets use the same set. Each further name adds a field to the quorum counter's hash,
    /// which Redis scans while it is small, so separate names would slow down the later targets.
    name_set: u32,
    pub etcd: Option<EtcdServer>,
}

/// The clients, servers and measured windows of one target in a comparison.
pub struct TargetRun<'a> {
    pub target: BenchTarget,
    pub servers: &'a BenchServers,
    pub setup: ServerSetup,
    driver: Box<dyn LoadDriver>,
    pub windows: Vec<WindowResult>,
    /// The outages in all windows, including the warm-up.
    outages: Vec<Outage>,
}

impl BenchRunner {
    /// Starts a run and records its command line, start time and machine details.
    pub fn new(settings: RunSettings, threads: u8) -> Self {
        let load = results::WorkloadInfo {
            names: settings.names.to_string(),
            ttl_ms: settings.options.ttl.as_millis() as u64,
            hold_ms: settings.hold.as_secs_f64() * 1000.0,
            wait_ms: settings.options.wait.as_millis() as u64,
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
            stop: StopSwitch::default(),
            progress: ProgressReporter::new(),
            began: Instant::now(),
            has_failures: false,
            name_set: 0,
            etcd: None,
        }
    }

    /// Prints a progress message to standard error.
    pub fn log(&self, text: &str) {
        self.progress.line(text);
    }

    /// Records the versions of redlockd and Redis, and of rslock and etcd if the run uses them.
    pub async fn record_versions(
        &mut self,
        args: &ServersArgs,
        etcd: &EtcdArgs,
        targets: &[BenchTarget],
        servers: &BenchServers,
    ) {
        let mut versions = Vec::new();
        if !servers.has_external_proxies()
            && let Ok(program) = args.program()
            && let Some(version) = version(&program)
        {
            versions.push(SoftwareVersion { name: "redlockd".to_owned(), version });
        }
        if let Some((name, version)) = servers.redis_version().await {
            versions.push(SoftwareVersion { name, version });
        }
        if targets.contains(&BenchTarget::Rslock)
            && let Some(version) = machine::dependency_version("rslock")
        {
            versions.push(SoftwareVersion { name: "rslock".to_owned(), version });
        }
        if self.etcd.is_some()
            && let Some(version) = etcd::version(etcd)
        {
            versions.push(SoftwareVersion { name: "etcd".to_owned(), version });
        }

        self.results.run.versions = versions;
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

    /// Returns the prefix of all lock names in this run.
    pub fn prefix(&self) -> &str {
        &self.settings.run_prefix
    }

    fn window_spec(&self, length: Duration) -> WindowSpec {
        WindowSpec {
            length,
            rate: None,
            seed: rand::random(),
            ramp: Duration::ZERO,
            interval: self.settings.interval,
            fault: None,
            wait: self.settings.options.wait,
        }
    }

    async fn window(
        &self,
        run: &mut TargetRun<'_>,
        spec: &WindowSpec,
    ) -> Result<WindowResult, Error> {
        let processes = self.processes(run.servers);
        let runner = WindowRunner {
            target: run.target.name(),
            servers: run.servers,
            processes: &processes,
            progress: &self.progress,
            stop: &self.stop,
            began: self.began,
        };
        let window = runner.run(run.driver.as_mut(), spec).await?;
        run.outages.extend_from_slice(&window.outages);
        Ok(window)
    }

    /// Runs the clients for the warm-up period and discards the measurements.
    async fn warm_up(&self, run: &mut TargetRun<'_>, label: &str) -> Result<(), Error> {
        let length = self.settings.warm_up.max(self.settings.ramp);
        if length.is_zero() {
            return Ok(());
        }
        self.progress.step(format!("{label}, warming up"));
        let spec = WindowSpec { ramp: self.settings.ramp, ..self.window_spec(length) };
        self.window(run, &spec).await.map(drop)
    }

    /// Measures the targets in alternating windows for the configured number of rounds. Returns
    /// them with their windows filled in. If that fails, adds the windows so far to the results.
    pub async fn run_interleaved<'a>(
        &mut self,
        mut runs: Vec<TargetRun<'a>>,
        clients: usize,
    ) -> Result<Vec<TargetRun<'a>>, Error> {
        let Err(error) = self.run_rounds(&mut runs, clients).await else { return Ok(runs) };
        self.add_rows(runs, clients, &format!("comparison with {clients} clients"));
        Err(error)
    }

    async fn run_rounds(&self, runs: &mut [TargetRun<'_>], clients: usize) -> Result<(), Error> {
        for run in &mut *runs {
            let what = format!("{} with {clients} clients", run.target.name());
            self.warm_up(run, &what).await?;
        }

        let rounds = self.settings.rounds;
        for round in 1..=rounds {
            for run in &mut *runs {
                self.progress
                    .step(format!("{clients} clients, round {round} of {rounds}: {}", run.label()));
                let window = self.window(run, &self.window_spec(self.settings.window)).await?;
                let is_noise = self.stop.is_stopped() && window.took < MIN_STOPPED_WINDOW;
                if !is_noise || run.windows.is_empty() {
                    run.windows.push(window);
                }
                self.stop.check()?;
            }

            let rates = runs.iter().map(|run| {
                let rate = run.windows.last().map_or(f64::NAN, WindowResult::cycles_per_s);
                format!("{} {rate:.0}", run.label())
            });
            self.log(&format!(
                "{clients} clients, round {round} of {rounds}, cycles/s: {}",
                rates.collect::<Vec<_>>().join(", ")
            ));
        }
        Ok(())
    }

    fn rows(&self, runs: &[TargetRun<'_>], clients: usize) -> Vec<ClosedLoopResult> {
        let rslock = runs
            .iter()
            .find(|run| run.target == BenchTarget::Rslock)
            .map_or(&[][..], |run| &run.windows);

        let mut rows = Vec::new();
        for run in runs.iter().filter(|run| !run.windows.is_empty()) {
            let processes = self.processes(run.servers);
            let proxy_rss_kib = proxy_resident_kib(&processes);
            let row = RowBuilder {
                target: run.target,
                clients,
                setup: &run.setup,
                windows: &run.windows,
                rslock,
                processes: &processes,
                proxy_rss_kib,
                cpu_use: cpu_use(&run.windows, run.target, run.servers),
            };
            rows.push(row.build());
        }
        rows
    }

    /// Adds the result rows and timelines of finished targets to the results.
    pub fn add_rows(&mut self, runs: Vec<TargetRun<'_>>, clients: usize, title: &str) {
        let rows = self.rows(&runs, clients);
        self.results.rows.extend(rows);
        for run in runs {
            let samples =
                run.windows.iter().flat_map(|window| window.samples.iter().cloned()).collect();
            self.add_timeline(title, run.target, clients, samples, vec![]);
            self.finish_target(run);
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
        if samples.is_empty() {
            return;
        }

        self.results.timelines.push(Timeline {
            title: title.to_owned(),
            target: target.name().to_owned(),
            clients: clients as u32,
            interval_s: self.settings.interval.as_secs_f64(),
            samples,
            marks,
        });
    }

    /// Adds a finished target's safety checks and outages to the results. The caller must already
    /// have recorded any measurements it needs.
    pub fn finish_target(&mut self, run: TargetRun<'_>) {
        if run.driver.monitor().has_failures() {
            self.has_failures = true;
            self.abandon_names();
        }
        self.results.checks.add(&run.checks());
        self.results.outages.extend(run.outages);
    }

    /// Gives later targets other lock names, because a lost release can have left a lock held.
    fn abandon_names(&mut self) {
        self.name_set += 1;
    }

    /// Compares `targets` with the given number of clients and records the results.
    pub async fn compare(
        &mut self,
        targets: &[BenchTarget],
        servers: &BenchServers,
        clients: usize,
    ) -> Result<(), Error> {
        let mut runs = Vec::new();
        for target in targets {
            runs.push(self.prepare_target(*target, servers, clients).await?);
        }

        let runs = self.run_interleaved(runs, clients).await?;
        self.add_rows(runs, clients, &format!("comparison with {clients} clients"));
        self.check_no_leftover_keys(servers).await
    }

    /// Checks that none of this run's lock keys remain on the nodes, and records any that do as
    /// safety violations. All locks must have been released.
    pub async fn check_no_leftover_keys(&mut self, servers: &BenchServers) -> Result<(), Error> {
        if servers.urls().is_empty() {
            return Ok(());
        }
        if servers.is_external() && self.has_failures {
            self.log("Not checking for leftover keys, because a failed request can leave one.");
            return Ok(());
        }

        let KeyScan { nodes, keys: left } = servers.count_leftover_keys(self.prefix()).await?;
        let checks = &mut self.results.checks;
        checks.sweeps += 1;
        checks.servers_swept += nodes;
        checks.keys_left += left;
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
        let mut results = self.results;
        results.run.took_s = self.began.elapsed().as_secs_f64();
        results.run.ended_early = ended_early;
        results
    }
}

impl TargetRun<'_> {
    /// Returns the safety checks so far. The overlaps of `set-nx` are a result, not violations.
    fn checks(&self) -> SafetyChecks {
        let checks = self.driver.monitor().checks();
        match self.target {
            BenchTarget::SetNx => SafetyChecks {
                set_nx_grants: checks.grants,
                set_nx_double_grants: checks.overlaps,
                ..SafetyChecks::default()
            },
            _ => checks,
        }
    }

    /// Returns the target name followed by any non-default setup, such as `unary (3 proxies)`.
    fn label(&self) -> String {
        format!("{}{}", self.target.name(), setup(&self.setup))
    }
}
