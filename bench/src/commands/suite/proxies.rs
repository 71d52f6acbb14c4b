//! Measures the overhead of waiters at other proxies that share the Redis nodes.

use tokio::task::JoinSet;

use super::goals::GoalId;
use super::long_ttl::{LONG_TTL, hold, with_long_ttl};
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::{cpu_us_per_pair, ratio};
use crate::driver::runner::TargetRun;
use crate::driver::window::WindowResult;
use crate::rpc_client::H2Client;
use crate::servers::{BenchServers, ClusterSize, DEFAULT_NODE_COUNT};
use crate::targets::client::{LockClient, LockOptions};
use crate::targets::{BenchTarget, unary};

const PROXIES: usize = 3;

/// Measures how clients that wait for an unrelated lock on other proxies affect uncontended cycles.
/// Such waiters make the nodes publish releases.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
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
    let mut runs = Vec::new();
    for (servers, waiters) in &clusters {
        // Send all load to the first proxy.
        let mut run = suite
            .bench
            .prepare_target_at(BenchTarget::Unary, servers, &[servers.proxy()], CLIENTS)
            .await?;
        (run.setup.proxies, run.setup.waiters) = (servers.proxies().len() as u32, *waiters);
        runs.push(run);
    }
    let runs = suite.bench.run_interleaved(runs, CLIENTS).await?;
    drop(waiting);
    let (without, with) = (&runs[1], &runs[2]);
    suite.goals.set(
        GoalId::ProxiesRate,
        ratio(&with.windows, &without.windows, |window: &WindowResult| Some(window.cycles_per_s())),
    );
    let cpu = |run: &TargetRun<'_>| {
        let processes = run.servers.processes();
        let windows = run
            .windows
            .iter()
            .map(|window| cpu_us_per_pair(window, BenchTarget::Unary, &processes));
        windows.collect::<Option<Vec<f64>>>().unwrap_or_default()
    };
    suite.goals.set(GoalId::ProxiesCpu, ratio(&cpu(with), &cpu(without), |cpu| Some(*cpu)));
    suite.bench.add_rows(runs, CLIENTS, "three proxies");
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
        let options = LockOptions { ttl: LONG_TTL, wait: LONG_TTL };
        for mut client in unary::clients::<H2Client>(&[proxy], 1, options).await? {
            waiting.spawn(async move {
                let _never = client.acquire("held/0").await;
            });
        }
    }
    Ok(waiting)
}
