//! Compares redlockd with rslock when the nodes issue the fencing tokens, which is the default.

use super::goals::GoalId;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::throughput_ratio;
use crate::driver::lock_names::NameDistribution;
use crate::driver::window::WindowResult;
use crate::servers::redis_admin::RedisCounters;
use crate::servers::{BenchServers, ClusterSize};
use crate::stats::spread;
use crate::targets::BenchTarget;

/// Measures throughput with one client and with many, and the Redis work for one client's cycle.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let mut args = suite.args.servers.clone();
    args.quorum_counter = true;
    let servers = BenchServers::start(&args, ClusterSize::FIVE_NODES)?;
    servers.wait_until_ready().await?;

    let usual_names = suite.bench.settings.names;
    for (target, clients, names, goal) in [
        (BenchTarget::Unary, 1, usual_names, GoalId::QuorumUnaryRslock1),
        (BenchTarget::Stream, CLIENTS, usual_names, GoalId::QuorumStreamRslock64),
        // This row is last, because it fills the counter's hash.
        (BenchTarget::Stream, CLIENTS, NameDistribution::New, GoalId::QuorumNewNames64),
    ] {
        suite.bench.settings.names = names;
        let ours = suite.bench.prepare_target(target, &servers, clients).await?;
        let rslock = suite.bench.prepare_target(BenchTarget::Rslock, &servers, clients).await?;
        let runs = suite.bench.run_interleaved(vec![ours, rslock], clients).await?;

        let ours = &runs[0].windows;
        let rslock = &runs[1].windows;
        suite.goals.set(goal, throughput_ratio(ours, rslock));
        if clients == 1 {
            suite.goals.set(GoalId::QuorumCommands, per_cycle(ours, |redis| redis.commands));
            suite.goals.set(
                GoalId::QuorumBytes,
                per_cycle(ours, |redis| redis.bytes_in + redis.bytes_out),
            );
        }

        for run in runs {
            suite.bench.finish_target(run);
        }
        suite.bench.check_no_leftover_keys(&servers).await?;
    }

    suite.bench.settings.names = usual_names;
    Ok(())
}

/// Returns the median, minimum and maximum of a Redis counter per cycle. Returns `None` if no window
/// has both a cycle and the counters.
fn per_cycle(windows: &[WindowResult], count: fn(&RedisCounters) -> u64) -> Option<[f64; 3]> {
    let per_cycle = |window: &WindowResult| {
        Some(count(window.redis.as_ref()?) as f64 / window.stats.completed_cycles() as f64)
    };
    spread(windows.iter().filter_map(per_cycle).filter(|value| value.is_finite()))
}
