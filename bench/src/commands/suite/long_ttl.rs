//! Helpers for benchmarks that hold locks until they end.

use std::time::Duration;

use tokio::task::JoinSet;

use crate::Error;
use crate::rpc_client::H2Client;
use crate::servers::{BenchServers, ServersArgs};
use crate::targets::client::{LockClient, LockOptions, OperationError};
use crate::targets::unary;

/// A TTL longer than the whole suite, for locks that must not expire.
pub const LONG_TTL: Duration = Duration::from_secs(3600);

/// The number of concurrent clients used to acquire a large number of locks.
pub const ACQUIRE_CONCURRENCY: u64 = 256;

/// Returns a copy of `args` that raises the proxy's maximum TTL, so that locks can be held for the
/// whole suite.
pub fn with_long_ttl(args: &ServersArgs) -> ServersArgs {
    let mut args = args.clone();
    args.serve.extend(["--limits-max-ttl".to_owned(), format!("{}s", LONG_TTL.as_secs())]);
    args
}

/// Acquires `count` locks with unary calls and does not release them.
pub async fn hold(servers: &BenchServers, count: u64) -> Result<(), Error> {
    let client_count = ACQUIRE_CONCURRENCY.min(count);
    let options = LockOptions { ttl: LONG_TTL, wait: Duration::ZERO };
    let clients =
        unary::clients::<H2Client>(&servers.proxies(), client_count as usize, options).await?;
    acquire_all(clients, 0..count, AfterAcquire::Hold).await.map(drop)
}

/// The choice of whether to release or hold a lock after acquiring it.
#[derive(Clone, Copy)]
pub enum AfterAcquire {
    Release,
    Hold,
}

/// Distributes the numbered locks among the clients, acquires all of them, and returns the clients.
pub async fn acquire_all<C: LockClient>(
    clients: Vec<C>,
    numbers: std::ops::Range<u64>,
    then: AfterAcquire,
) -> Result<Vec<C>, Error> {
    let client_count = clients.len();
    let mut tasks = JoinSet::new();
    for (first, mut client) in (numbers.start..).zip(clients) {
        tasks.spawn(async move {
            for number in (first..numbers.end).step_by(client_count) {
                let (lease, _) = client.acquire(&format!("held/{number}")).await?;
                match then {
                    AfterAcquire::Release => client.release(lease).await?,
                    AfterAcquire::Hold => {}
                }
            }
            Ok::<_, OperationError>(client)
        });
    }

    let mut clients = Vec::with_capacity(client_count);
    while let Some(done) = tasks.join_next().await {
        clients.push(done?.map_err(|failure| failure.message)?);
    }
    Ok(clients)
}
