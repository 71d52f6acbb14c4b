//! Measures the memory of an idle proxy, and provides helpers for the other memory benchmarks.

use std::time::Duration;

use super::SuiteRunner;
use super::goals::GoalId;
use crate::servers::BenchServers;
use crate::servers::process_stats::proxy_resident_kib;

/// The time to wait for a proxy to become idle before measuring its memory.
pub const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Measures the memory of a proxy that has not served any lock requests.
pub async fn measure_idle(suite: &mut SuiteRunner<'_>, servers: &BenchServers) {
    tokio::time::sleep(SETTLE_TIME).await;
    suite
        .goals
        .set_single(GoalId::IdleMemory, proxy_resident_kib(&servers.processes()).map(megabytes));
}

/// Converts KiB to megabytes of 1,000,000 bytes, the unit that the goals use.
pub fn megabytes(kib: u64) -> f64 {
    kib as f64 * 1024.0 / 1e6
}
