//! Measures the proxy's memory with many sessions that hold one lease each, and the slowdown of
//! other clients when those sessions close.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};

use super::SuiteRunner;
use super::goals::GoalId;
use super::long_ttl::{LONG_TTL, with_long_ttl};
use super::memory::{SETTLE_TIME, megabytes};
use super::session_close::measure_close_slowdown;
use crate::Error;
use crate::servers::process_stats::proxy_resident_kib;
use crate::servers::{BenchServers, ClusterSize};
use crate::targets::client::{LockClient, LockOptions};
use crate::targets::stream::SessionClient;
use crate::transport::ServerAddress;

/// The minimum number of sessions at which the goals are evaluated.
const MIN_SESSIONS_FOR_GOAL: u64 = 100_000;

/// The number of sessions that share a connection. One connection per session would exhaust the
/// local ports.
const SESSIONS_PER_CONNECTION: u64 = 10;

/// The maximum number of connections being opened concurrently.
const CONNECT_CONCURRENCY: usize = 64;

/// Opens the sessions, acquires one lock in each and measures the proxy's memory. Then measures
/// another client's slowdown while the sessions close.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let servers = BenchServers::start(&with_long_ttl(&suite.args.servers), ClusterSize::MAIN)?;
    servers.wait_until_ready().await?;
    tokio::time::sleep(SETTLE_TIME).await;

    let count = suite.args.sessions;
    let proxy = servers.proxy();
    let connections = count.div_ceil(SESSIONS_PER_CONNECTION);
    suite.bench.log(&format!(
        "opening {count} sessions on {connections} connections and acquiring one lock in each"
    ));
    let sessions: Vec<Vec<SessionClient>> = stream::iter(0..connections)
        .map(|connection| {
            let first = connection * SESSIONS_PER_CONNECTION;
            let end = count.min(first + SESSIONS_PER_CONNECTION);
            open_sessions(&proxy, first..end)
        })
        .buffer_unordered(CONNECT_CONCURRENCY)
        .try_collect()
        .await?;

    tokio::time::sleep(SETTLE_TIME).await;
    let memory = proxy_resident_kib(&servers.processes()).map(megabytes);
    suite
        .bench
        .log(&format!("proxy memory with all sessions open: {:.0} MB", memory.unwrap_or_default()));

    let slowdown = measure_close_slowdown(suite, &servers, sessions, count).await?;
    if count >= MIN_SESSIONS_FOR_GOAL {
        suite.goals.set_single(GoalId::SessionsEnd, Some(slowdown));
        suite.goals.set_single(GoalId::SessionMemory, memory);
    }
    Ok(())
}

async fn open_sessions(
    proxy: &ServerAddress,
    numbers: std::ops::Range<u64>,
) -> Result<Vec<SessionClient>, Error> {
    let channel = proxy.channel().await?;
    let options = LockOptions { ttl: LONG_TTL, wait: Duration::ZERO };

    let mut sessions = Vec::new();
    for number in numbers {
        let mut session = SessionClient::open(channel.clone(), options).await?;
        session.acquire(&format!("session/{number}")).await.map_err(|failure| failure.message)?;
        sessions.push(session);
    }
    Ok(sessions)
}
