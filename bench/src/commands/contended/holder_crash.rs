//! Measures how soon a waiter gets a lock after the lease of a crashed holder expires.

use std::time::Duration;

use tokio::time::Instant;

use super::ContentionRunner;
use super::report::{GoalMetric, GoalThreshold, ResultTable, number};
use crate::driver::checker::SafetyChecker;
use crate::driver::contenders::{LOCK_OPTIONS, WAIT_TIMEOUT};
use crate::rpc_client::{H2Client, RpcClient};
use crate::servers::redis_admin::RedisAdminClient;
use crate::stats::{LatencySamples, micros};
use crate::targets::client::{LockClient, LockOptions, OperationError};
use crate::targets::unary::UnaryClient;
use crate::{Error, output};

/// The TTL of the crashed holder's lease.
const TTL: Duration = Duration::from_millis(300);

/// The maximum number of polls for the holder's key on all nodes. The grant needs only a quorum, so
/// some writes may still be in flight.
const MAX_TTL_POLLS: usize = 5;

/// The proxy that the waiter uses, relative to the holder's proxy.
const WAITER_LOCATIONS: [&str; 2] = ["the same proxy", "another proxy"];

const COLUMNS: [&str; 5] = ["waiter on", "trials", "median ms", "max ms", "longest wait ms"];

/// The grant delays and total wait times of all trials for one waiter location, in microseconds.
#[derive(Debug, Default)]
struct TrialTimings {
    delays_us: Vec<u32>,
    waits_us: Vec<u32>,
}

/// The lock name, node connections and safety checker that all holder crash trials share.
struct HolderCrashTest {
    name: String,
    links: Vec<RedisAdminClient>,
    checker: SafetyChecker,
}

/// Runs `trials` holder crashes for each waiter location and reports the delays.
pub async fn measure(bench: &mut ContentionRunner<'_>, trials: u16) -> Result<(), Error> {
    let servers = bench.servers;
    let other = servers.start_extra_proxy().await?;
    let waiter_clients =
        [H2Client::connect(&servers.proxy()).await?, H2Client::connect(other.address()).await?];
    let name = "contended/holder".to_owned();
    let mut scene = HolderCrashTest {
        name,
        links: servers.connect_to_nodes().await?,
        checker: SafetyChecker::default(),
    };

    let mut timings = WAITER_LOCATIONS.map(|_| TrialTimings::default());
    output::note(&format!(
        "simulating {trials} holder crashes with a waiter on {}, and {trials} with a waiter on {}",
        WAITER_LOCATIONS[0], WAITER_LOCATIONS[1]
    ));
    for _ in 0..trials {
        for (waiter_client, place) in waiter_clients.iter().zip(&mut timings) {
            // The holder gets its own connection, which closes when the holder is dropped.
            let holder = H2Client::connect(&servers.proxy()).await?;
            if let Err(what) = scene.trial(holder, waiter_client.clone(), place).await {
                bench.report.record_failure(what);
            }
        }
    }
    bench.check_no_leftover_keys().await?;

    let title = format!(
        "Delay until the next grant after a crashed holder's {TTL:?} lease expires on a quorum of \
         nodes"
    );
    let rows =
        WAITER_LOCATIONS.iter().zip(&timings).map(|(place, trials)| trials.cells(place)).collect();
    let figures: Vec<GoalMetric> =
        WAITER_LOCATIONS.iter().zip(&timings).map(|(place, trials)| trials.figure(place)).collect();
    bench.report.add(ResultTable { title, head: COLUMNS.to_vec(), rows }, figures);
    Ok(())
}

impl HolderCrashTest {
    /// Acquires the lock, drops the holder without releasing it, and times the waiter's grant.
    async fn trial(
        &mut self,
        holder: H2Client,
        waiter_client: H2Client,
        trials: &mut TrialTimings,
    ) -> Result<(), String> {
        let to_message = |failure: OperationError| failure.message;
        let mut holder = UnaryClient::new(holder, LockOptions { ttl: TTL, wait: WAIT_TIMEOUT });
        let (_never_released, lease) = holder.acquire(&self.name).await.map_err(to_message)?;
        self.checker
            .record_grant(0, Instant::now(), lease)
            .map_err(|violation| violation.to_string())?;
        let free = self.free_at().await.map_err(|error| error.to_string())?;
        drop(holder);

        let mut waiter = UnaryClient::new(waiter_client, LOCK_OPTIONS);
        let started = Instant::now();
        let (held, lease) = waiter.acquire(&self.name).await.map_err(to_message)?;
        let granted = Instant::now();

        let check_result = self.checker.record_grant(1, granted, lease);
        trials.waits_us.push(micros(granted - started));
        trials.delays_us.push(micros(granted.saturating_duration_since(free)));

        self.checker.record_release(1);
        waiter.release(held).await.map_err(to_message)?;
        check_result.map_err(|violation| violation.to_string())
    }

    /// Returns the time at which the holder's key expires on a quorum of nodes.
    ///
    /// The estimate can be up to 1 ms early but is never late, so the measured delay is never too
    /// low.
    async fn free_at(&mut self) -> Result<Instant, Error> {
        let key = format!("lock:{}", self.name);
        let mut ends = Vec::new();
        for poll in 1..=MAX_TTL_POLLS {
            ends.clear();
            let mut all_hold = true;
            for link in &mut self.links {
                let polled_at = Instant::now();
                let left = link.time_left_ms(&key).await?;
                all_hold &= left.is_some();
                ends.push(polled_at + Duration::from_millis(left.unwrap_or(0)));
            }

            if all_hold || poll == MAX_TTL_POLLS {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        quorum_end(ends).ok_or_else(|| {
            "cannot determine when the lease expires: no Redis nodes are configured".into()
        })
    }
}

/// Returns the time by which a quorum of the given expiry times has passed.
fn quorum_end(mut ends: Vec<Instant>) -> Option<Instant> {
    ends.sort_unstable();
    // The quorum of n nodes is n / 2 + 1.
    ends.get(ends.len() / 2).copied()
}

impl TrialTimings {
    fn cells(&self, place: &str) -> Vec<String> {
        let delays = LatencySamples::new(self.delays_us.clone());
        let waits = LatencySamples::new(self.waits_us.clone());
        let [median, max] = [50, 100].map(|percent| number(delays.percentile_ms(percent)));

        vec![
            place.to_owned(),
            self.delays_us.len().to_string(),
            median,
            max,
            number(waits.percentile_ms(100)),
        ]
    }

    fn figure(&self, place: &str) -> GoalMetric {
        let measured = LatencySamples::new(self.delays_us.clone()).percentile_ms(50);
        let what = format!(
            "median delay from a crashed holder's lease expiry to the grant, waiter on {place}, ms"
        );
        GoalMetric { description: what, goal: GoalThreshold::Below(100.0), measured }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_free_when_three_of_five_keys_expire() {
        let now = Instant::now();
        let at = |ms: [u64; 5]| ms.map(|ms| now + Duration::from_millis(ms)).to_vec();
        assert_eq!(quorum_end(at([5, 1, 4, 2, 3])), Some(now + Duration::from_millis(3)));
        assert_eq!(quorum_end(vec![]), None);
    }

    #[test]
    fn metric_is_the_median_delay() {
        let trials =
            TrialTimings { delays_us: vec![90_000, 30_000, 500_000], waits_us: vec![300_000; 3] };
        assert_eq!(trials.cells("X"), ["X", "3", "90.0", "500.0", "300.0"]);
        assert_eq!(trials.figure("X").measured, 90.0);
    }
}
