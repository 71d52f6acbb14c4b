//! Measures the overhead of waiters at other proxies that share the Redis nodes.

use tokio::task::JoinSet;

use super::goals::GoalId;
use super::long_ttl::{LONG_TTL, hold, with_long_ttl};
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::{cpu_costs, ratio, throughput_ratio};
use crate::rpc_client::H2Client;
use crate::servers::{BenchServers, ClusterSize};
use crate::targets::client::{LockClient, LockOptions};
use crate::targets::{BenchTarget, unary};

const PROXIES: usize = 3;

/// Measures how clients that wait for an unrelated lock on other proxies affect uncontended cycles.
/// Such waiters make the nodes publish releases.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let args = with_long_ttl(&suite.args.servers);
    let mut clusters = Vec::new();
    for (proxies, waiters) in [(1, 0), (PROXIES, 0), (PROXIES, 1)] {
        let servers = BenchServers::start(&args, ClusterSize { proxies, ..ClusterSize::MAIN })?;
        servers.wait_until_ready().await?;
        clusters.push((servers, waiters));
    }

    let (with_waiters, _) = &clusters[2];
    hold(with_waiters, 1).await?;
    let waiting = spawn_remote_waiters(with_waiters).await?;

    let mut runs = Vec::new();
    for (servers, waiters) in &clusters {
        // Send all load to the first proxy.
        let mut run = suite
            .bench
            .prepare_target_at(BenchTarget::Unary, servers, &[servers.proxy()], CLIENTS)
            .await?;
        run.setup.proxies = servers.proxies().len() as u32;
        run.setup.waiters = *waiters;
        runs.push(run);
    }
    let runs = suite.bench.run_interleaved(runs, CLIENTS).await?;
    drop(waiting);

    let without = &runs[1];
    let with = &runs[2];
    suite.goals.set(GoalId::ProxiesRate, throughput_ratio(&with.windows, &without.windows));

    let cpu_with = cpu_costs(&with.windows, BenchTarget::Unary, &with.servers.processes());
    let cpu_without = cpu_costs(&without.windows, BenchTarget::Unary, &without.servers.processes());
    suite.goals.set(GoalId::ProxiesCpu, ratio(&cpu_with, &cpu_without, |cpu| Some(*cpu)));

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
