//! Aggregates measurement windows into the rows and ratios of `results.json`.

use std::time::Duration;

use crate::driver::recorder::CycleStats;
use crate::driver::window::{WindowPhase, WindowResult};
use crate::results::{
    ClientFairness, ClosedLoopResult, CpuBreakdown, CpuUse, FaultPhaseResult, FaultResult,
    ProcessCpu, RateStepResult, RedisUsage, ServerSetup,
};
use crate::servers::process_stats::{ServerKind, ServerProcess};
use crate::stats::spread;
use crate::targets::BenchTarget;

impl BenchTarget {
    /// Returns the types of server whose CPU time counts toward this target.
    pub fn server_kinds(self) -> &'static [ServerKind] {
        match self {
            Self::Unary | Self::Json | Self::Tonic | Self::Stream => {
                &[ServerKind::Proxy, ServerKind::Redis]
            }
            Self::Direct | Self::Bare | Self::Rslock | Self::SetNx => &[ServerKind::Redis],
            Self::Etcd => &[ServerKind::Etcd],
        }
    }
}

/// Divides the metric of each window by that of the window from the same round in `others`. Returns
/// the median, minimum and maximum ratio, or `None` if there is no finite median.
pub fn ratio<W>(
    windows: &[W],
    others: &[W],
    metric: impl Fn(&W) -> Option<f64>,
) -> Option<[f64; 3]> {
    let pairs = windows.iter().zip(others);
    spread(pairs.filter_map(|(window, other)| Some(metric(window)? / metric(other)?)))
}

/// Returns the [`ratio`] of the cycles per second.
pub fn throughput_ratio(windows: &[WindowResult], others: &[WindowResult]) -> Option<[f64; 3]> {
    ratio(windows, others, |window| Some(window.cycles_per_s()))
}

/// Returns the CPU time per cycle of the load generator and the target's servers, in microseconds.
/// Returns `None` if a server's CPU time is unavailable or no cycle completed.
pub fn cpu_us_per_pair(
    window: &WindowResult,
    target: BenchTarget,
    processes: &[ServerProcess],
) -> Option<f64> {
    let servers: Option<Duration> =
        target.server_kinds().iter().map(|kind| window.cpu.total_for_kind(*kind, processes)).sum();
    per_pair_us(servers? + window.cpu.client, window.stats.completed_cycles())
}

/// Returns the CPU microseconds per cycle of each window, or nothing if one of them is unknown.
pub fn cpu_costs(
    windows: &[WindowResult],
    target: BenchTarget,
    processes: &[ServerProcess],
) -> Vec<f64> {
    let costs = windows.iter().map(|window| cpu_us_per_pair(window, target, processes));
    costs.collect::<Option<_>>().unwrap_or_default()
}

/// Returns the CPU time per cycle of the proxies only, in microseconds.
pub fn proxy_us_per_pair(window: &WindowResult, processes: &[ServerProcess]) -> Option<f64> {
    per_pair_us(
        window.cpu.total_for_kind(ServerKind::Proxy, processes)?,
        window.stats.completed_cycles(),
    )
}

fn per_pair_us(time: Duration, pairs: u64) -> Option<f64> {
    if pairs == 0 {
        return None;
    }
    Some(time.as_secs_f64() * 1e6 / pairs as f64)
}

/// The measurement windows and context needed to build one closed-loop result row.
pub struct RowBuilder<'a> {
    pub target: BenchTarget,
    pub clients: usize,
    pub setup: &'a ServerSetup,
    pub windows: &'a [WindowResult],
    /// The rslock windows from the same rounds. Empty if rslock was not measured.
    pub rslock: &'a [WindowResult],
    pub processes: &'a [ServerProcess],
    pub proxy_rss_kib: Option<u64>,
    pub cpu_use: Option<CpuUse>,
}

impl RowBuilder<'_> {
    /// Builds the result row. Rates and ratios are medians over the windows, and all other values
    /// aggregate all windows.
    pub fn build(&self) -> ClosedLoopResult {
        let tally = sum(self.windows.iter().map(|window| &window.stats));
        let rates = self.windows.iter().map(WindowResult::cycles_per_s);
        let [median, min, max] = spread(rates).unwrap_or_default();
        let ratio = throughput_ratio(self.windows, self.rslock);

        let cpu = self.cpu();
        let servers: Option<f64> = self
            .target
            .server_kinds()
            .iter()
            .map(|kind| match kind {
                ServerKind::Proxy => cpu.proxy_us_per_pair,
                ServerKind::Redis => cpu.redis_us_per_pair,
                ServerKind::Etcd => cpu.etcd_us_per_pair,
            })
            .sum();

        ClosedLoopResult {
            target: self.target.name().to_owned(),
            clients: self.clients as u32,
            setup: self.setup.clone(),
            windows: self.windows.len() as u32,
            pairs: tally.completed_cycles(),
            pairs_per_s: median,
            pairs_per_s_least: min,
            pairs_per_s_most: max,
            ratio_to_rslock: ratio.map(|[median_ratio, _, _]| median_ratio),
            ratio_to_rslock_least: ratio.map(|[_, min, _]| min),
            ratio_to_rslock_most: ratio.map(|[_, _, max]| max),
            latency: tally.cycle.summary(),
            acquire: tally.acquire.summary(),
            cpu_us_per_pair: servers.and_then(|servers| Some(servers + cpu.client_us_per_pair?)),
            cpu,
            cpu_use: self.cpu_use,
            redis: self.redis(tally.completed_cycles()),
            proxy_rss_kib: if self.target.uses_proxy() { self.proxy_rss_kib } else { None },
            fairness: fairness(self.windows),
            requests: tally.requests,
            contended: tally.contended,
            errors: tally.errors.by_kind(),
        }
    }

    fn cpu(&self) -> CpuBreakdown {
        let pairs = self.windows.iter().map(|window| window.stats.completed_cycles()).sum();
        let client_time = self.windows.iter().map(|window| window.cpu.client).sum();

        CpuBreakdown {
            client_us_per_pair: per_pair_us(client_time, pairs),
            proxy_us_per_pair: self.cpu_of_kind(ServerKind::Proxy, pairs),
            redis_us_per_pair: self.cpu_of_kind(ServerKind::Redis, pairs),
            etcd_us_per_pair: self.cpu_of_kind(ServerKind::Etcd, pairs),
            processes: (0..self.processes.len())
                .filter_map(|index| self.cpu_of_process(index, pairs))
                .collect(),
        }
    }

    fn cpu_of_kind(&self, kind: ServerKind, pairs: u64) -> Option<f64> {
        if !self.target.server_kinds().contains(&kind) {
            return None;
        }

        let times: Option<Duration> =
            self.windows.iter().map(|window| window.cpu.total_for_kind(kind, self.processes)).sum();
        per_pair_us(times?, pairs)
    }

    fn cpu_of_process(&self, index: usize, pairs: u64) -> Option<ProcessCpu> {
        let process = &self.processes[index];
        if !self.target.server_kinds().contains(&process.kind) {
            return None;
        }

        let times: Option<Duration> = self
            .windows
            .iter()
            .map(|window| window.cpu.servers.get(index).copied().flatten())
            .sum();
        Some(ProcessCpu { name: process.name.clone(), us_per_pair: per_pair_us(times?, pairs)? })
    }

    /// Returns the Redis work per cycle. Returns `None` for etcd, if no cycle completed, or if a
    /// window has no Redis counters.
    fn redis(&self, pairs: u64) -> Option<RedisUsage> {
        if self.target == BenchTarget::Etcd || pairs == 0 {
            return None;
        }

        let counted: Vec<_> =
            self.windows.iter().map(|window| window.redis).collect::<Option<_>>()?;
        let sum = counted.into_iter().reduce(|sum, more| sum.plus(more))?;
        let per_pair = |count: u64| count as f64 / pairs as f64;
        Some(RedisUsage {
            commands_per_pair: per_pair(sum.commands),
            script_calls_per_pair: per_pair(sum.scripts),
            bytes_in_per_pair: per_pair(sum.bytes_in),
            bytes_out_per_pair: per_pair(sum.bytes_out),
        })
    }
}

fn sum<'a>(tallies: impl Iterator<Item = &'a CycleStats>) -> CycleStats {
    let mut sum = CycleStats::default();
    for tally in tallies {
        sum.add(tally);
    }
    sum
}

/// Calculates how evenly the clients shared the cycles of all windows. Every window must have the
/// same clients. Returns `None` for a single client.
fn fairness(windows: &[WindowResult]) -> Option<ClientFairness> {
    let clients = windows.first()?.cycles_per_client.len();
    if clients <= 1 {
        return None;
    }
    let shares: Vec<u64> = (0..clients)
        .map(|client| {
            windows.iter().filter_map(|window| window.cycles_per_client.get(client)).sum()
        })
        .collect();

    let least_pairs = *shares.iter().min()?;
    let most_pairs = *shares.iter().max()?;
    Some(ClientFairness { least_pairs, most_pairs, jain: jain(&shares) })
}

/// Returns Jain's fairness index: `sum(x)^2 / (n * sum(x^2))`.
fn jain(shares: &[u64]) -> f64 {
    let sum: f64 = shares.iter().map(|share| *share as f64).sum();
    let squares: f64 = shares.iter().map(|share| (*share as f64).powi(2)).sum();
    if squares == 0.0 { 1.0 } else { sum * sum / (shares.len() as f64 * squares) }
}

/// Builds the result of one open-loop window at the given offered rate.
pub fn step(
    offered_per_s: f64,
    window_s: f64,
    window: &WindowResult,
    cpu_us_per_pair: Option<f64>,
    cpu_use: Option<CpuUse>,
) -> RateStepResult {
    RateStepResult {
        offered_per_s,
        achieved_per_s: window.cycles_per_s(),
        window_s,
        latency: window.stats.all_cycle_latencies().summary(),
        acquire: window.stats.acquire.summary(),
        backlog: window.backlog,
        scheduled: ended_cycles(&window.stats) + window.backlog,
        cpu_us_per_pair,
        cpu_use,
        saturated: None,
        disrupted: window.has_shard_fault || !window.outages.is_empty(),
        requests: window.stats.requests,
        contended: window.stats.contended,
        errors: window.stats.errors.by_kind(),
    }
}

/// Returns the number of cycles that completed, were contended or failed.
fn ended_cycles(stats: &CycleStats) -> u64 {
    stats.completed_cycles() + stats.contended + stats.errors.count()
}

/// Builds the result of the phase at `index` of a fault test, or `None` if it has not begun.
fn phase(parts: &[WindowPhase], index: usize) -> Option<FaultPhaseResult> {
    let part = parts.get(index)?;
    let seconds = part.took.as_secs_f64();
    let ended: u64 = parts[..=index].iter().map(|part| ended_cycles(&part.stats)).sum();
    Some(FaultPhaseResult {
        seconds,
        pairs: part.stats.completed_cycles(),
        pairs_per_s: part.stats.completed_cycles() as f64 / seconds.max(f64::MIN_POSITIVE),
        latency: part.stats.all_cycle_latencies().summary(),
        acquire: part.stats.acquire.summary(),
        proxy_rss_kib: part.proxy_rss_kib,
        backlog: part.backlog,
        scheduled: ended + part.backlog,
        requests: part.stats.requests,
        contended: part.stats.contended,
        errors: part.stats.errors.by_kind(),
    })
}

impl FaultResult {
    /// Fills in the phase results and ratios from `window`. Returns `false` if the window ended
    /// before the fault began.
    pub fn fill_from_window(&mut self, window: &WindowResult) -> bool {
        let [Some(before), Some(during), after] =
            [0, 1, 2].map(|index| phase(&window.phases, index))
        else {
            return false;
        };

        self.before = before;
        self.during = during;
        self.after = after;
        self.began_s = window.phases[1].began_s;
        self.ended_s = window.phases.get(2).map(|after| after.began_s);

        self.throughput_ratio = self.ratio_to_healthy(|phase| phase.pairs_per_s);
        self.p99_ratio = self.ratio_to_healthy(|phase| phase.acquire.p99_ms);
        true
    }

    fn ratio_to_healthy(&self, metric: fn(&FaultPhaseResult) -> f64) -> f64 {
        let healthy = match &self.after {
            Some(after) => f64::midpoint(metric(&self.before), metric(after)),
            None => metric(&self.before),
        };
        metric(&self.during) / healthy
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::process_stats::CpuTime;
    use crate::servers::redis_admin::RedisCounters;

    const MS: Duration = Duration::from_millis(1);

    fn processes() -> Vec<ServerProcess> {
        let process = |name: &str, kind| ServerProcess { name: name.to_owned(), kind, pid: 1 };
        vec![
            process("proxy 1", ServerKind::Proxy),
            process("node 1", ServerKind::Redis),
            process("fence", ServerKind::Redis),
            process("etcd", ServerKind::Etcd),
        ]
    }

    fn tally(pairs: u64, acquire: Duration) -> CycleStats {
        let mut tally = CycleStats::default();
        (0..pairs).for_each(|_| tally.cycle.record(2 * acquire));
        (0..pairs).for_each(|_| tally.acquire.record(acquire));
        tally
    }

    fn window(pairs: u64) -> WindowResult {
        WindowResult {
            stats: tally(pairs, MS),
            took: Duration::from_secs(1),
            cpu: CpuTime {
                client: 10 * MS,
                servers: [20, 30, 40, 50].map(|ms| Some(ms * MS)).into(),
            },
            redis: Some(RedisCounters {
                commands: 1000,
                scripts: 100,
                bytes_in: 5000,
                bytes_out: 500,
            }),
            busiest_redis_cpu: None,
            machine_busy: None,
            cycles_per_client: vec![pairs / 4, 3 * pairs / 4],
            backlog: 0,
            phases: vec![],
            samples: vec![],
            marks: vec![],
            outages: vec![],
            has_shard_fault: false,
        }
    }

    fn row(
        target: BenchTarget,
        windows: &[WindowResult],
        rslock: &[WindowResult],
    ) -> ClosedLoopResult {
        let (setup, processes) = (ServerSetup::default(), processes());
        RowBuilder {
            target,
            clients: 2,
            setup: &setup,
            windows,
            rslock,
            processes: &processes,
            proxy_rss_kib: Some(7),
            cpu_use: None,
        }
        .build()
    }

    #[test]
    fn ratios_use_adjacent_windows() {
        // The medians are 200 and 400. Machine noise slows both targets in the second window.
        let (ours, theirs) =
            ([window(200), window(20), window(800)], [window(400), window(40), window(1000)]);
        let row = row(BenchTarget::Stream, &ours, &theirs);
        assert_eq!(
            (row.ratio_to_rslock, row.ratio_to_rslock_least, row.ratio_to_rslock_most),
            (Some(0.5), Some(0.5), Some(0.8))
        );
        assert_eq!(
            (row.pairs_per_s, row.pairs_per_s_least, row.pairs_per_s_most),
            (200.0, 20.0, 800.0)
        );
        assert_eq!(ratio(&ours, &[], |window: &WindowResult| Some(window.cycles_per_s())), None);
    }

    #[test]
    fn cpu_time_is_split_by_process_kind() {
        let windows = [window(1000), window(1000)];
        let unary = row(BenchTarget::Unary, &windows, &[]);
        let cpu = &unary.cpu;
        assert_eq!(
            (cpu.client_us_per_pair, cpu.proxy_us_per_pair, cpu.redis_us_per_pair),
            (Some(10.0), Some(20.0), Some(70.0))
        );
        assert_eq!(
            (unary.cpu_us_per_pair, cpu.etcd_us_per_pair, unary.proxy_rss_kib),
            (Some(100.0), None, Some(7))
        );
        let names: Vec<&str> = cpu.processes.iter().map(|process| process.name.as_str()).collect();
        assert_eq!(
            (names, cpu.processes[2].us_per_pair),
            (vec!["proxy 1", "node 1", "fence"], 40.0)
        );
        let etcd = row(BenchTarget::Etcd, &windows, &[]);
        assert_eq!(
            (etcd.cpu_us_per_pair, etcd.cpu.redis_us_per_pair, etcd.redis, etcd.proxy_rss_kib),
            (Some(60.0), None, None, None)
        );
        let ours = cpu_us_per_pair(&windows[0], BenchTarget::Direct, &processes());
        assert_eq!(ours, Some(80.0));
    }

    #[test]
    fn missing_measurements_are_none() {
        let mut windows = [window(1000)];
        windows[0].cpu.servers[0] = None;
        windows[0].redis = None;
        let row = row(BenchTarget::Unary, &windows, &[]);
        assert_eq!((row.cpu_us_per_pair, row.cpu.proxy_us_per_pair, row.redis), (None, None, None));
        assert_eq!(row.cpu.redis_us_per_pair, Some(70.0));
    }

    #[test]
    fn redis_usage_and_fairness_aggregate_all_windows() {
        let row = row(BenchTarget::Unary, &[window(100), window(100)], &[]);
        let redis = row.redis.unwrap();
        assert_eq!(
            (redis.commands_per_pair, redis.script_calls_per_pair, redis.bytes_in_per_pair),
            (10.0, 1.0, 50.0)
        );
        let fairness = row.fairness.unwrap();
        assert_eq!((fairness.least_pairs, fairness.most_pairs, fairness.jain), (50, 150, 0.8));
        assert_eq!(jain(&[7, 7, 7]), 1.0);
        assert_eq!(jain(&[0, 9, 0]), 1.0 / 3.0);
    }

    #[test]
    fn fault_is_compared_with_the_phases_before_and_after() {
        let part = |pairs, acquire, seconds: u64, began_s| WindowPhase {
            began_s,
            took: Duration::from_secs(seconds),
            stats: tally(pairs, acquire),
            ..WindowPhase::default()
        };
        let phases = vec![
            part(1000, MS, 10, 5.0),
            part(1600, 3 * MS, 20, 15.0),
            part(3000, 2 * MS, 10, 35.0),
        ];
        let mut fault = FaultResult::default();
        assert!(fault.fill_from_window(&WindowResult { phases, ..window(1) }));
        assert_eq!((fault.throughput_ratio, fault.began_s, fault.ended_s), (0.4, 15.0, Some(35.0)));
        assert!((fault.p99_ratio - 2.0).abs() < 0.01, "{}", fault.p99_ratio);
        let permanent = vec![part(1000, MS, 10, 5.0), part(500, MS, 10, 15.0)];
        assert!(fault.fill_from_window(&WindowResult { phases: permanent, ..window(1) }));
        assert_eq!(
            (fault.throughput_ratio, fault.ended_s, fault.after.is_none()),
            (0.5, None, true)
        );
        assert!(!fault.fill_from_window(&window(1)));
    }
}
