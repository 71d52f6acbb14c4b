//! Measures how a large number of held locks affects throughput and proxy memory.

use super::goals::GoalId;
use super::long_ttl::{hold, with_long_ttl};
use super::memory::megabytes;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::throughput_ratio;
use crate::servers::process_stats::proxy_resident_kib;
use crate::servers::{BenchServers, ClusterSize};
use crate::targets::BenchTarget;

const TARGETS: [BenchTarget; 2] = [BenchTarget::Unary, BenchTarget::Stream];

/// The number of held locks in the baseline setup.
const BASELINE_HELD_LOCKS: u64 = 10;

/// The minimum number of held locks at which the goals are evaluated.
const MIN_HELD_LOCKS_FOR_GOAL: u64 = 1_000_000;

/// Compares throughput and proxy memory between a cluster with many held locks (a million by
/// default) and one with ten.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let args = with_long_ttl(&suite.args.servers);
    let mut clusters = Vec::new();
    for held in [BASELINE_HELD_LOCKS, suite.args.held] {
        let servers = BenchServers::start(&args, ClusterSize::MAIN)?;
        servers.wait_until_ready().await?;
        suite.bench.log(&format!("acquiring {held} locks"));
        hold(&servers, held).await?;
        clusters.push((servers, held));
    }

    let mut runs = Vec::new();
    for target in TARGETS {
        for (servers, held) in &clusters {
            let mut run = suite.bench.prepare_target(target, servers, CLIENTS).await?;
            run.setup.held = *held;
            runs.push(run);
        }
    }
    let runs = suite.bench.run_interleaved(runs, CLIENTS).await?;

    if suite.args.held >= MIN_HELD_LOCKS_FOR_GOAL {
        for (pair, key) in runs.chunks(2).zip([GoalId::HeldUnary, GoalId::HeldStream]) {
            suite.goals.set(key, throughput_ratio(&pair[1].windows, &pair[0].windows));
        }

        // Both proxies have served the same workload, so the difference is due to the held locks.
        let few = proxy_resident_kib(&clusters[0].0.processes()).map(megabytes);
        let many = proxy_resident_kib(&clusters[1].0.processes()).map(megabytes);
        if let (Some(few), Some(many)) = (few, many) {
            suite.goals.set_single(GoalId::HeldMemory, Some(many - few));
        }
    }

    suite.bench.add_rows(
        runs,
        CLIENTS,
        &format!("{} held locks vs. {BASELINE_HELD_LOCKS}", suite.args.held),
    );
    for (servers, _) in &clusters {
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}
