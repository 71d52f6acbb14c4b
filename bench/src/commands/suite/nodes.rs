//! Measures how the number of Redis nodes affects the proxy's CPU time.

use super::goals::GoalId;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::{cpu_us_per_pair, proxy_us_per_pair};
use crate::driver::runner::TargetRun;
use crate::driver::window::WindowResult;
use crate::servers::process_stats::ServerProcess;
use crate::servers::{BenchServers, ClusterSize};
use crate::stats::spread;
use crate::targets::BenchTarget;

const TARGETS: [BenchTarget; 2] = [BenchTarget::Unary, BenchTarget::Stream];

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

/// Measures the proxy's additional CPU time per cycle for each additional Redis node.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let mut clusters = Vec::new();
    for nodes in NODE_COUNTS {
        let servers = BenchServers::start(&suite.args.servers, ClusterSize { nodes, proxies: 1 })?;
        servers.wait_until_ready().await?;
        clusters.push(servers);
    }

    let mut runs = Vec::new();
    for target in TARGETS {
        for servers in &clusters {
            runs.push(suite.bench.prepare_target(target, servers, CLIENTS).await?);
        }
    }

    // Run rslock as a reference for the current speed of the machine.
    let reference_nodes = usize::from(ClusterSize::FIVE_NODES.nodes);
    for servers in clusters.iter().filter(|servers| servers.node_count() == reference_nodes) {
        runs.push(suite.bench.prepare_target(BenchTarget::Rslock, servers, CLIENTS).await?);
    }

    let settings = suite.bench.settings.clone();
    suite.bench.settings.window = settings.window * WINDOW_FACTOR / SLICES_PER_ROUND;
    suite.bench.settings.rounds = settings.rounds * SLICES_PER_ROUND;
    let runs = suite.bench.run_interleaved(runs, CLIENTS).await?;
    suite.bench.settings = settings;

    if let Some((rslock, runs)) = runs.split_last() {
        for (of_target, key) in
            runs.chunks(NODE_COUNTS.len()).zip([GoalId::NodesUnary, GoalId::NodesStream])
        {
            suite.goals.set(key, cpu_per_added_node(of_target, rslock));
        }
    }

    suite.bench.add_rows(runs, CLIENTS, "1 to 7 nodes");
    for servers in &clusters {
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

/// Returns the median, minimum and maximum over all rounds of the proxy's CPU time per cycle for
/// each added node, in microseconds.
///
/// Scales the values to a machine on which an rslock cycle takes [`REFERENCE_RSLOCK_CPU_US`].
fn cpu_per_added_node(runs: &[TargetRun<'_>], rslock: &TargetRun<'_>) -> Option<[f64; 3]> {
    let rounds =
        runs.iter().chain([rslock]).map(|run| run.windows.len()).min()? / SLICES_PER_ROUND as usize;
    spread((0..rounds).filter_map(|round| slope_in_round(runs, rslock, round)))
}

fn slope_in_round(runs: &[TargetRun<'_>], rslock: &TargetRun<'_>, round: usize) -> Option<f64> {
    let rslock_us = mean_cost_in_round(rslock, round, |part, processes| {
        cpu_us_per_pair(part, BenchTarget::Rslock, processes)
    })?;
    let speed = REFERENCE_RSLOCK_CPU_US / rslock_us;

    let mut points = Vec::new();
    for run in runs {
        let cost = mean_cost_in_round(run, round, proxy_us_per_pair)?;
        points.push((f64::from(run.setup.nodes), cost));
    }
    Some(speed * slope(&points)?)
}

/// Returns the mean of `cost` over the slices of one round.
fn mean_cost_in_round(
    run: &TargetRun<'_>,
    round: usize,
    cost: impl Fn(&WindowResult, &[ServerProcess]) -> Option<f64>,
) -> Option<f64> {
    let processes = run.servers.processes();
    let parts = run.windows.chunks(SLICES_PER_ROUND as usize).nth(round)?;
    let costs: Vec<f64> = parts.iter().map(|part| cost(part, &processes)).collect::<Option<_>>()?;
    Some(costs.iter().sum::<f64>() / costs.len() as f64)
}

/// Returns the slope of the least-squares line through `points`, or `None` if all `x` values are
/// equal.
fn slope(points: &[(f64, f64)]) -> Option<f64> {
    let count = points.len() as f64;
    let x = points.iter().map(|(x, _)| x).sum::<f64>() / count;
    let y = points.iter().map(|(_, y)| y).sum::<f64>() / count;

    let covariance: f64 = points.iter().map(|(px, py)| (px - x) * (py - y)).sum();
    let variance: f64 = points.iter().map(|(px, _)| (px - x).powi(2)).sum();
    (variance > 0.0).then_some(covariance / variance)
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
}
