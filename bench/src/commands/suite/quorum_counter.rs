//! Compares redlockd with rslock when the nodes issue the fencing tokens, which is the default.

use super::goals::GoalId;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::ratio;
use crate::driver::window::WindowResult;
use crate::servers::BenchServers;
use crate::servers::redis_admin::RedisCounters;
use crate::stats::{median, min_max};
use crate::targets::BenchTarget;

/// Measures throughput with one client and with many, and the Redis work for one client's cycle.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let mut args = suite.args.servers.clone();
    args.quorum_counter = true;
    let servers = BenchServers::start(&args, Default::default())?;
    servers.wait_until_ready().await?;
    for (target, clients, goal) in [
        (BenchTarget::Unary, 1, GoalId::QuorumUnaryRslock1),
        (BenchTarget::Stream, CLIENTS, GoalId::QuorumStreamRslock64),
    ] {
        let ours = suite.bench.prepare_target(target, &servers, clients).await?;
        let rslock = suite.bench.prepare_target(BenchTarget::Rslock, &servers, clients).await?;
        let runs = suite.bench.run_interleaved(vec![ours, rslock], clients).await?;
        let (ours, rslock) = (&runs[0].windows, &runs[1].windows);
        suite.goals.set(goal, ratio(ours, rslock, |window| Some(window.cycles_per_s())));
        if clients == 1 {
            suite.goals.set(GoalId::QuorumCommands, per_cycle(ours, |redis| redis.commands));
            suite.goals.set(
                GoalId::QuorumBytes,
                per_cycle(ours, |redis| redis.bytes_in + redis.bytes_out),
            );
        }
        runs.into_iter().for_each(|run| suite.bench.finish_target(run));
        suite.bench.check_no_leftover_keys(&servers).await?;
    }
    Ok(())
}

/// Returns the median, minimum and maximum of a Redis counter per cycle. Returns `None` if no window
/// has both a cycle and the counters.
fn per_cycle(windows: &[WindowResult], count: fn(&RedisCounters) -> u64) -> Option<[f64; 3]> {
    let of_window = |window: &WindowResult| {
        Some(count(window.redis.as_ref()?) as f64 / window.stats.completed_cycles() as f64)
    };
    let values: Vec<f64> =
        windows.iter().filter_map(of_window).filter(|value| value.is_finite()).collect();
    let (least, most) = min_max(values.iter().copied());
    (!values.is_empty()).then(|| [median(values), least, most])
}
