//! Measures the proxy's memory per session lease, and the slowdown of other clients when many
//! leases are released at once.

use std::time::Duration;

use super::SuiteRunner;
use super::goals::GoalId;
use super::long_ttl::{ACQUIRE_CONCURRENCY, AfterAcquire, LONG_TTL, acquire_all, with_long_ttl};
use super::memory::SETTLE_TIME;
use super::session_close::measure_close_slowdown;
use crate::Error;
use crate::servers::process_stats::proxy_resident_kib;
use crate::servers::{BenchServers, ClusterSize};
use crate::targets::client::LockOptions;
use crate::targets::stream;

/// The number of sessions over which the leases are distributed.
const SESSIONS: u64 = 4;

/// The minimum lease count at which the goals are evaluated. With fewer leases, partly used memory
/// pages distort the result.
const MIN_LEASES_FOR_GOAL: u64 = 50_000;

/// Measures the proxy's memory per lease and the slowdown when the sessions close.
///
/// First acquires and releases every lock, so that the proxy allocates its working memory. Then
/// acquires and holds the locks, and attributes the memory growth to the leases. Finally doubles
/// the number of leases and closes all sessions.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let servers = BenchServers::start(&with_long_ttl(&suite.args.servers), ClusterSize::MAIN)?;
    servers.wait_until_ready().await?;

    let count = suite.args.session_leases;
    suite.bench.log(&format!("acquiring {count} locks in {SESSIONS} sessions"));
    let client_count = ACQUIRE_CONCURRENCY.min(count);
    let sessions = vec![servers.proxy(); SESSIONS as usize];
    let clients = stream::clients(
        &sessions,
        client_count as usize,
        LockOptions { ttl: LONG_TTL, wait: Duration::ZERO },
    )
    .await?;

    let clients = acquire_all(clients, 0..count, AfterAcquire::Release).await?;
    let before = idle_memory_kib(&servers).await;
    // Keep the clients alive, so that their sessions stay open while memory is measured.
    let clients = acquire_all(clients, 0..count, AfterAcquire::Hold).await?;
    let after = idle_memory_kib(&servers).await;

    let clients = acquire_all(clients, count..2 * count, AfterAcquire::Hold).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let slowdown = measure_close_slowdown(suite, &servers, clients, 2 * count).await?;

    if count < MIN_LEASES_FOR_GOAL {
        return Ok(());
    }
    suite.goals.set_single(GoalId::LeasesEnd, Some(slowdown));
    if let (Some(before), Some(after)) = (before, after) {
        suite.goals.set_single(GoalId::LeaseMemory, Some(bytes_per_lease(before, after, count)));
    }
    Ok(())
}

/// Waits for the proxy to become idle and returns its resident memory in KiB.
async fn idle_memory_kib(servers: &BenchServers) -> Option<u64> {
    tokio::time::sleep(SETTLE_TIME).await;
    proxy_resident_kib(&servers.processes())
}

/// Returns the memory growth per lease in bytes.
fn bytes_per_lease(before_kib: u64, after_kib: u64, count: u64) -> f64 {
    (after_kib as f64 - before_kib as f64) * 1024.0 / count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_growth_per_lease_can_be_negative() {
        assert!((bytes_per_lease(10_000, 30_000, 51_200) - 400.0).abs() < 1e-9);
        assert!(bytes_per_lease(30_000, 29_900, 51_200) < 0.0);
    }
}
