//! Measures the cost of many idle waiters, and how soon they get their locks after the release.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::SuiteRunner;
use super::goals::GoalId;
use super::long_ttl::{LONG_TTL, with_long_ttl};
use super::memory::megabytes;
use crate::Error;
use crate::rpc_client::{H2Client, RpcClient};
use crate::servers::process_stats::{CpuTime, proxy_resident_kib};
use crate::servers::{BenchServers, ClusterSize};
use crate::stats::median;
use crate::targets::client::{LockClient, LockOptions, OperationError};
use crate::targets::stream::{self, SessionClient};
use crate::targets::unary::UnaryClient;

/// The number of waiters for which the goals are defined.
pub const GOAL_WAITERS: u32 = 10_000;

/// The number of waiters in one session, which must be below its limit of pending requests.
const WAITERS_PER_SESSION: u32 = 1_000;

/// The number of acquires or releases that the holder has in flight.
const HOLDER_CONCURRENCY: usize = 64;

/// The number of windows in which the waiters back off to their longest polling interval.
const SETTLE_WINDOWS: u32 = 2;

/// The number of locks that are released one at a time.
const SINGLE_RELEASES: usize = 20;

/// The time after a release within which its waiter must get the lock.
const GRANT_TIMEOUT: Duration = Duration::from_secs(60);

/// A held lock and its waiter.
struct AwaitedLock {
    lock_id: String,
    /// The task that returns the time of the waiter's grant.
    waiter: JoinHandle<Result<Instant, OperationError>>,
}

/// Holds many locks on one node, and lets one client of a session wait for each of them.
///
/// The holder uses another proxy, so that only Redis can report a release to the waiters. It never
/// renews, so that it adds no commands.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let mut args = with_long_ttl(&suite.args.servers);
    args.quorum_counter = true;
    let servers = BenchServers::start(&args, ClusterSize { nodes: 1, proxies: 1 })?;
    servers.wait_until_ready().await?;
    suite.bench.results.run.unoptimized_proxy |= servers.has_unoptimized_proxy().await;

    let holder_proxy = servers.start_extra_proxy().await?;
    let holder = H2Client::connect(holder_proxy.address()).await?;

    let count = suite.args.waiters;
    let options = LockOptions { ttl: LONG_TTL, wait: LONG_TTL };
    let sessions = vec![servers.proxy(); count.div_ceil(WAITERS_PER_SESSION) as usize];
    // These clients keep the sessions open, so that no lease is released during the measurement.
    let clients = stream::clients(&sessions, count as usize, options).await?;

    suite.bench.log(&format!("starting {count} waiters for {count} held locks"));
    let mut locks: Vec<AwaitedLock> = futures::stream::iter(clients.iter().cloned().enumerate())
        .map(|(number, client)| AwaitedLock::start(&holder, client, format!("held/{number}")))
        .buffer_unordered(HOLDER_CONCURRENCY)
        .try_collect()
        .await?;
    pause(suite, suite.args.window * SETTLE_WINDOWS).await?;

    let commands_per_s = command_rate(suite, &servers).await?;
    let memory_mb = proxy_resident_kib(&servers.processes()).map(megabytes);
    suite.bench.log(&format!("{count} idle waiters: {commands_per_s:.0} Redis commands/s"));
    if let Some(memory_mb) = memory_mb {
        suite.bench.log(&format!("{count} idle waiters: {memory_mb:.1} MB of proxy memory"));
    }

    let others = locks.split_off(SINGLE_RELEASES.min(locks.len() / 2));
    let mut delays_ms = Vec::new();
    for lock in locks {
        delays_ms.push(release_and_await_grants(&holder, vec![lock]).await?.as_secs_f64() * 1e3);
    }
    let single_ms = median(delays_ms);
    let all_s = release_and_await_grants(&holder, others).await?.as_secs_f64();
    suite.bench.log(&format!(
        "{count} waiters got their locks: {single_ms:.1} ms after a single release, and within \
         {all_s:.2} s when all were released"
    ));

    if count == GOAL_WAITERS {
        suite.goals.set_single(GoalId::WaiterCommands, Some(commands_per_s));
        suite.goals.set_single(GoalId::WaiterMemory, memory_mb);
        suite.goals.set_single(GoalId::WaiterSingleGrant, Some(single_ms));
        suite.goals.set_single(GoalId::WaiterAllGrants, Some(all_s));
    }
    Ok(())
}

impl AwaitedLock {
    /// Acquires the lock through `holder`, and then starts to wait for it in `session`.
    async fn start(
        holder: &H2Client,
        mut session: SessionClient,
        name: String,
    ) -> Result<Self, Error> {
        let (lock_id, _) = holding_client(holder).acquire(&name).await?;
        let waiter =
            tokio::spawn(async move { session.acquire(&name).await.map(|_| Instant::now()) });
        Ok(Self { lock_id, waiter })
    }
}

fn holding_client(holder: &H2Client) -> UnaryClient {
    UnaryClient::new(holder.clone(), LockOptions { ttl: LONG_TTL, wait: Duration::ZERO })
}

/// Sleeps for `length`. Fails if the run is stopped.
async fn pause(suite: &SuiteRunner<'_>, length: Duration) -> Result<(), Error> {
    suite.bench.stop.sleep_until(Instant::now() + length).await;
    suite.bench.stop.check()?;
    Ok(())
}

/// Returns the Redis commands per second, including those inside scripts.
///
/// This is the mean over all windows, because polls can come in bursts. Also logs the CPU use,
/// because a proxy without free CPU time polls less often.
async fn command_rate(suite: &SuiteRunner<'_>, servers: &BenchServers) -> Result<f64, Error> {
    let counters = async || {
        let snapshot = servers.redis_snapshot().await;
        snapshot.map(|snapshot| snapshot.counters).ok_or("cannot read the node's INFO counters")
    };

    let processes = servers.processes();
    let cpu_before = CpuTime::read(&processes)?;
    let before = counters().await?;
    let started = Instant::now();
    pause(suite, suite.args.window * suite.args.rounds.into()).await?;
    let after = counters().await?;
    let seconds = started.elapsed().as_secs_f64();

    let cpu = CpuTime::read(&processes)?.since(&cpu_before);
    for (process, time) in processes.iter().zip(cpu.servers) {
        let Some(time) = time else { continue };
        let percent = 100.0 * time.as_secs_f64() / seconds;
        suite.bench.log(&format!("{} used {percent:.0}% of a core", process.name));
    }
    Ok((after.commands - before.commands) as f64 / seconds)
}

/// Releases the locks, and returns the time from the first release to the last grant. Fails unless
/// every waiter gets its lock, and only after the release.
async fn release_and_await_grants(
    holder: &H2Client,
    locks: Vec<AwaitedLock>,
) -> Result<Duration, Error> {
    let started = Instant::now();
    let releases = futures::stream::iter(locks).map(|lock| async move {
        let released = Instant::now();
        holding_client(holder).release(lock.lock_id).await.map(|()| (released, lock.waiter))
    });
    let waiters: Vec<_> = releases.buffer_unordered(HOLDER_CONCURRENCY).try_collect().await?;

    for (released, waiter) in waiters {
        let Ok(outcome) = tokio::time::timeout_at(released + GRANT_TIMEOUT, waiter).await else {
            return Err(format!("a waiter had no lock {GRANT_TIMEOUT:?} after the release").into());
        };
        let granted = outcome??;
        if granted < released {
            return Err("TWO HOLDERS: a waiter was granted a lock before its release".into());
        }
    }
    Ok(started.elapsed())
}
