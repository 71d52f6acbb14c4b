//! Measures how a second thread affects the proxy's CPU time per acquire/release cycle.

use super::SuiteRunner;
use super::goals::GoalId;
use crate::Error;
use crate::driver::aggregate::{proxy_us_per_pair, ratio};
use crate::driver::runner::TargetRun;
use crate::servers::{BenchServers, ClusterSize};
use crate::targets::BenchTarget;

/// The number of clients, chosen to saturate one thread. A lighter load would not need a second
/// thread.
const CLIENTS: usize = 256;

/// Compares a two-threaded proxy with a single-threaded one. Uses at least two connections, so that
/// each thread serves one.
pub async fn compare_thread_counts(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let mut clusters = Vec::new();
    for threads in [1, 2] {
        let mut args = suite.args.servers.clone();
        args.serve.push(format!("--threads={threads}"));
        let servers = BenchServers::start(&args, ClusterSize::default())?;
        servers.wait_until_ready().await?;
        clusters.push((servers, threads));
    }

    for (target, key) in
        [(BenchTarget::Unary, GoalId::ThreadsUnary), (BenchTarget::Stream, GoalId::ThreadsStream)]
    {
        let mut runs = Vec::new();
        for (servers, threads) in &clusters {
            let mut run = suite
                .bench
                .prepare_target_at(target, servers, &[servers.proxy(), servers.proxy()], CLIENTS)
                .await?;
            run.setup.proxies = 1;
            run.setup.threads = *threads;
            runs.push(run);
        }

        let runs = suite.bench.run_interleaved(runs, CLIENTS).await?;
        suite.goals.set(key, ratio(&costs(&runs[1]), &costs(&runs[0]), |cost| *cost));
        suite.bench.add_rows(runs, CLIENTS, "two proxy threads vs. one");
    }

    for (servers, _) in &clusters {
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

fn costs(run: &TargetRun<'_>) -> Vec<Option<f64>> {
    let processes = run.servers.processes();
    run.windows.iter().map(|window| proxy_us_per_pair(window, &processes)).collect()
}
