//! The long-running benchmarks: many held locks, different node counts, several proxies and a node
//! that hangs for ten minutes.

use std::time::Duration;

use tokio::task::JoinSet;

use super::goals::GoalId;
use super::standard::{hang_one_node, megabytes};
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::{cpu_us_per_pair, proxy_us_per_pair, ratio};
use crate::driver::runner::TargetRun;
use crate::driver::window::WindowResult;
use crate::results::TimelineSample;
use crate::rpc_client::H2Client;
use crate::servers::process_stats::{ServerProcess, proxy_resident_kib};
use crate::servers::{BenchServers, ClusterSize, DEFAULT_NODE_COUNT, ServersArgs};
use crate::stats::{median, min_max};
use crate::targets::client::{LockClient, LockOptions};
use crate::targets::{BenchTarget, unary};

const TARGETS: [BenchTarget; 2] = [BenchTarget::Unary, BenchTarget::Stream];

/// A TTL longer than the whole suite, for locks that must not expire.
pub const LONG_TTL: Duration = Duration::from_secs(3600);

/// The number of held locks in the baseline setup.
const BASELINE_HELD_LOCKS: u64 = 10;

/// The minimum number of held locks at which the goals are evaluated.
const MIN_HELD_LOCKS_FOR_GOAL: u64 = 1_000_000;

/// The number of concurrent clients used to acquire a large number of locks.
pub const ACQUIRE_CONCURRENCY: u64 = 256;

const NODE_COUNTS: [u8; 4] = [1, 3, 5, 7];

/// The factor by which each round of the node count benchmark is longer than a normal window.
/// Absolute CPU times need more data than ratios, because the speed of a shared machine varies by
/// 50% between windows.
const WINDOW_FACTOR: u32 = 3;

/// The number of slices into which each round is split. Slices for the different node counts
/// alternate.
const SLICES_PER_ROUND: u32 = 6;

/// The CPU time of an rslock cycle on the reference machine for which the goals were set, in
/// microseconds.
const REFERENCE_RSLOCK_CPU_US: f64 = 73.0;

const PROXIES: usize = 3;

/// The duration of the healthy phases before and after the ten-minute node hang.
const HEALTHY_PHASE_LENGTH: Duration = Duration::from_secs(60);

/// Returns a copy of `args` that raises the proxy's maximum TTL, so that locks can be held for the
/// whole suite.
pub fn with_long_ttl(args: &ServersArgs) -> ServersArgs {
    let mut args = args.clone();
    args.serve.extend(["--limits-max-ttl".to_owned(), format!("{}s", LONG_TTL.as_secs())]);
    args
}

/// Compares throughput and proxy memory between a cluster with many held locks (a million by
/// default) and one with ten.
pub async fn held(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let args = with_long_ttl(&suite.args.servers);
    let mut clusters = Vec::new();
    for held in [BASELINE_HELD_LOCKS, suite.args.held] {
        let servers = BenchServers::start(&args, ClusterSize::default())?;
        servers.wait_until_ready().await?;
        suite.bench.log(&format!("acquiring {held} locks"));
        hold(&servers, held).await?;
        clusters.push((servers, held));
    }
    let mut sides = Vec::new();
    for target in TARGETS {
        for (servers, held) in &clusters {
            let mut side = suite.bench.prepare_target(target, servers, CLIENTS).await?;
            side.setup.held = *held;
            sides.push(side);
        }
    }
    let sides = suite.bench.run_interleaved(sides, CLIENTS).await?;
    if suite.args.held >= MIN_HELD_LOCKS_FOR_GOAL {
        for (pair, key) in sides.chunks(2).zip([GoalId::HeldUnary, GoalId::HeldStream]) {
            suite.goals.set(
                key,
                ratio(&pair[1].windows, &pair[0].windows, |window: &WindowResult| {
                    Some(window.cycles_per_s())
                }),
            );
        }
        // Both proxies have served the same workload, so the difference is due to the held locks.
        let memory = |(servers, _): &(BenchServers, u64)| {
            proxy_resident_kib(&servers.processes()).map(megabytes)
        };
        if let [Some(few), Some(many)] = [memory(&clusters[0]), memory(&clusters[1])] {
            suite.goals.set_single(GoalId::HeldMemory, Some(many - few));
        }
    }
    suite.bench.add_rows(
        sides,
        CLIENTS,
        &format!("{} held locks vs. {BASELINE_HELD_LOCKS}", suite.args.held),
    );
    for (servers, _) in &clusters {
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

/// Acquires `count` locks with unary calls and does not release them.
async fn hold(servers: &BenchServers, count: u64) -> Result<(), Error> {
    let client_count = ACQUIRE_CONCURRENCY.min(count);
    let terms = LockOptions { ttl: LONG_TTL, wait: Duration::ZERO };
    let clients =
        unary::clients::<H2Client>(&servers.proxies(), client_count as usize, terms).await?;
    let mut tasks = JoinSet::new();
    for (first, mut client) in (0..).zip(clients) {
        tasks.spawn(async move {
            for number in (first..count).step_by(client_count as usize) {
                client.acquire(&format!("held/{number}")).await?;
            }
            Ok::<_, crate::targets::client::OperationError>(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done?.map_err(|failure| failure.message)?;
    }
    Ok(())
}

/// Measures the proxy's additional CPU time per cycle for each additional Redis node.
pub async fn nodes(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let mut clusters = Vec::new();
    for nodes in NODE_COUNTS {
        let servers = BenchServers::start(&suite.args.servers, ClusterSize { nodes, proxies: 1 })?;
        servers.wait_until_ready().await?;
        clusters.push(servers);
    }
    let mut sides = Vec::new();
    for target in TARGETS {
        for servers in &clusters {
            sides.push(suite.bench.prepare_target(target, servers, CLIENTS).await?);
        }
    }
    // Run rslock as a reference for the current speed of the machine.
    for servers in
        clusters.iter().filter(|servers| servers.urls().len() == usize::from(DEFAULT_NODE_COUNT))
    {
        sides.push(suite.bench.prepare_target(BenchTarget::Rslock, servers, CLIENTS).await?);
    }
    let settings = suite.bench.settings.clone();
    (suite.bench.settings.window, suite.bench.settings.rounds) =
        (settings.window * WINDOW_FACTOR / SLICES_PER_ROUND, settings.rounds * SLICES_PER_ROUND);
    let sides = suite.bench.run_interleaved(sides, CLIENTS).await?;
    suite.bench.settings = settings;
    if let Some((rslock, sides)) = sides.split_last() {
        for (of_target, key) in
            sides.chunks(NODE_COUNTS.len()).zip([GoalId::NodesUnary, GoalId::NodesStream])
        {
            suite.goals.set(key, cpu_per_added_node(of_target, rslock));
        }
    }
    suite.bench.add_rows(sides, CLIENTS, "1 to 7 nodes");
    for servers in &clusters {
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

/// Returns the median, minimum and maximum over all rounds of the proxy's CPU time per cycle for
/// each added node, in microseconds.
///
/// Scales the values to a machine on which an rslock cycle takes [`REFERENCE_RSLOCK_CPU_US`].
fn cpu_per_added_node(sides: &[TargetRun<'_>], rslock: &TargetRun<'_>) -> Option<[f64; 3]> {
    let rounds = sides.iter().chain([rslock]).map(|side| side.windows.len()).min()?
        / SLICES_PER_ROUND as usize;
    let slope_of = |round| {
        let point = |side: &TargetRun<'_>| {
            Some((f64::from(side.setup.nodes), mean_cost_in_round(side, round, proxy_us_per_pair)?))
        };
        let speed = REFERENCE_RSLOCK_CPU_US
            / mean_cost_in_round(rslock, round, |part, processes| {
                cpu_us_per_pair(part, BenchTarget::Rslock, processes)
            })?;
        Some(speed * slope(&sides.iter().map(point).collect::<Option<Vec<_>>>()?)?)
    };
    let slopes: Vec<f64> = (0..rounds).filter_map(slope_of).collect();
    let (least, most) = min_max(slopes.iter().copied());
    let middle = median(slopes);
    middle.is_finite().then_some([middle, least, most])
}

/// Returns the mean of `cost` over the slices of one round.
fn mean_cost_in_round(
    side: &TargetRun<'_>,
    round: usize,
    cost: impl Fn(&WindowResult, &[ServerProcess]) -> Option<f64>,
) -> Option<f64> {
    let processes = side.servers.processes();
    let parts = side.windows.chunks(SLICES_PER_ROUND as usize).nth(round)?;
    let costs: Vec<f64> = parts.iter().map(|part| cost(part, &processes)).collect::<Option<_>>()?;
    Some(costs.iter().sum::<f64>() / costs.len() as f64)
}

/// Returns the slope of the least-squares line through `points`, or `None` if all `x` values are
/// equal.
fn slope(points: &[(f64, f64)]) -> Option<f64> {
    let count = points.len() as f64;
    let (x, y) = (
        points.iter().map(|(x, _)| x).sum::<f64>() / count,
        points.iter().map(|(_, y)| y).sum::<f64>() / count,
    );
    let covariance: f64 = points.iter().map(|(px, py)| (px - x) * (py - y)).sum();
    let variance: f64 = points.iter().map(|(px, _)| (px - x).powi(2)).sum();
    (variance > 0.0).then_some(covariance / variance)
}

/// Measures how clients that wait for an unrelated lock on other proxies affect uncontended cycles.
/// Such waiters make the nodes publish releases.
pub async fn proxies(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let args = with_long_ttl(&suite.args.servers);
    let mut clusters = Vec::new();
    for (proxies, waiters) in [(1, 0), (PROXIES, 0), (PROXIES, 1)] {
        let servers =
            BenchServers::start(&args, ClusterSize { nodes: DEFAULT_NODE_COUNT, proxies })?;
        servers.wait_until_ready().await?;
        clusters.push((servers, waiters));
    }
    let (_, waiting) =
        (hold(&clusters[2].0, 1).await?, spawn_remote_waiters(&clusters[2].0).await?);
    let mut sides = Vec::new();
    for (servers, waiters) in &clusters {
        // Send all load to the first proxy.
        let mut side = suite
            .bench
            .prepare_target_at(BenchTarget::Unary, servers, &[servers.proxy()], CLIENTS)
            .await?;
        (side.setup.proxies, side.setup.waiters) = (servers.proxies().len() as u32, *waiters);
        sides.push(side);
    }
    let sides = suite.bench.run_interleaved(sides, CLIENTS).await?;
    drop(waiting);
    let (without, with) = (&sides[1], &sides[2]);
    suite.goals.set(
        GoalId::ProxiesRate,
        ratio(&with.windows, &without.windows, |window: &WindowResult| Some(window.cycles_per_s())),
    );
    let cpu = |side: &TargetRun<'_>| {
        let processes = side.servers.processes();
        let windows = side
            .windows
            .iter()
            .map(|window| cpu_us_per_pair(window, BenchTarget::Unary, &processes));
        windows.collect::<Option<Vec<f64>>>().unwrap_or_default()
    };
    suite.goals.set(GoalId::ProxiesCpu, ratio(&cpu(with), &cpu(without), |cpu| Some(*cpu)));
    suite.bench.add_rows(sides, CLIENTS, "three proxies");
    for (servers, _) in &clusters {
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

/// Spawns one client on each proxy except the first that waits for the held lock. Dropping the
/// returned set cancels the waiters.
async fn spawn_remote_waiters(servers: &BenchServers) -> Result<JoinSet<()>, Error> {
    let mut waiting = JoinSet::new();
    for proxy in servers.proxies().split_off(1) {
        let terms = LockOptions { ttl: LONG_TTL, wait: LONG_TTL };
        for mut client in unary::clients::<H2Client>(&[proxy], 1, terms).await? {
            waiting.spawn(async move {
                let _never = client.acquire("held/0").await;
            });
        }
    }
    Ok(waiting)
}

/// Measures throughput, latency and proxy memory growth while one node hangs for a long time (ten
/// minutes by default).
pub async fn hung(suite: &mut SuiteRunner<'_>, servers: &BenchServers) -> Result<(), Error> {
    let lasts = suite.args.long_hung;
    let healthy_phase = HEALTHY_PHASE_LENGTH.min(lasts / 4);
    let plan = hang_one_node(lasts, healthy_phase);
    suite.bench.fault(BenchTarget::Unary, servers, CLIENTS, &plan, None).await?;
    let Some(fault) = suite.bench.results.faults.last() else { return Ok(()) };
    suite.goals.set_single(GoalId::HungRate, Some(fault.throughput_ratio));
    suite.goals.set_single(GoalId::HungP99, Some(fault.p99_ratio));
    let samples =
        suite.bench.results.timelines.last().map_or(&[][..], |timeline| &timeline.samples);
    let from_s = fault.began_s + healthy_phase.as_secs_f64();
    if healthy_phase == HEALTHY_PHASE_LENGTH {
        suite.goals.set_single(
            GoalId::HungMemory,
            memory_growth_mb(samples, from_s, fault.ended_s.unwrap_or(f64::INFINITY)),
        );
    }
    Ok(())
}

/// Returns the change in the proxy's resident memory between two times, in megabytes. Negative if
/// the memory shrank.
fn memory_growth_mb(samples: &[TimelineSample], from_s: f64, to_s: f64) -> Option<f64> {
    let mut within = samples
        .iter()
        .filter(|sample| (from_s..=to_s).contains(&sample.at_s))
        .map(|sample| sample.proxy_rss_kib);
    let first = within.next()??;
    let last = within.next_back()??;
    Some(megabytes(last) - megabytes(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slope_is_the_least_squares_fit() {
        let close = |measured: Option<f64>, expected: f64| {
            assert!((measured.unwrap() - expected).abs() < 1e-9, "{measured:?}")
        };
        close(slope(&[(1.0, 10.0), (3.0, 14.0), (5.0, 18.0)]), 2.0);
        close(slope(&[(1.0, 10.0), (3.0, 10.0), (5.0, 10.0)]), 0.0);
        close(slope(&[(1.0, 11.0), (3.0, 11.0), (5.0, 17.0)]), 1.5);
        assert_eq!(slope(&[(5.0, 1.0)]), None);
    }

    #[test]
    fn memory_growth_uses_only_samples_in_range() {
        let sample =
            |at_s, kib| TimelineSample { at_s, proxy_rss_kib: kib, ..TimelineSample::default() };
        let samples = [
            sample(1.0, Some(1000)),
            sample(2.0, Some(10_000)),
            sample(3.0, None),
            sample(4.0, Some(11_000)),
            sample(9.0, Some(1)),
        ];
        assert!((memory_growth_mb(&samples, 1.5, 5.0).unwrap() - 1.024).abs() < 1e-9);
        assert_eq!(memory_growth_mb(&samples, 5.0, 6.0), None);
    }
}
