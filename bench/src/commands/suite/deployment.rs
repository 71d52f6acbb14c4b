//! Compares redlockd with rslock when a network separates the caller's machine from three nodes.

use std::time::Duration;

use super::goals::GoalId;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::throughput_ratio;
use crate::servers::BenchServers;
use crate::targets::BenchTarget;

/// The round trip to each node in microseconds, and the goals for one client and for many. The
/// counter server has the first one.
const DEPLOYMENTS: [([u64; 3], [GoalId; 2]); 2] = [
    ([1_000, 1_000, 1_000], [GoalId::EqualDistances1, GoalId::EqualDistances64]),
    ([1_000, 300, 2_000], [GoalId::UnequalDistances1, GoalId::UnequalDistances64]),
];

/// Measures a session, which the Rust client uses.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let args = suite.args.servers.clone();
    for (round_trips, goals) in DEPLOYMENTS {
        let servers = BenchServers::start_distant(&args, &round_trips.map(Duration::from_micros))?;
        servers.wait_until_ready().await?;

        for (clients, goal) in [1, CLIENTS].into_iter().zip(goals) {
            let mut runs = Vec::new();
            for target in [BenchTarget::Stream, BenchTarget::Rslock] {
                runs.push(suite.bench.prepare_target(target, &servers, clients).await?);
            }

            let runs = suite.bench.run_interleaved(runs, clients).await?;
            suite.goals.set(goal, throughput_ratio(&runs[0].windows, &runs[1].windows));

            for run in runs {
                suite.bench.finish_target(run);
            }
            suite.bench.check_no_leftover_keys(&servers).await?;
        }
    }
    Ok(())
}
