//! Measures how many network round trips an acquire takes when the Redis servers are far away.

use std::time::Duration;

use super::SuiteRunner;
use super::goals::GoalId;
use crate::Error;
use crate::servers::BenchServers;
use crate::stats::{median, min_max};
use crate::targets::BenchTarget;

/// The round-trip time between the proxy and every Redis server.
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// The number of clients. A single client would never wait for another's batch.
const CLIENTS: usize = 8;

/// Measures the mean acquire latency with each kind of fencing counter, in units of the round trip.
///
/// The time that the proxy, the relay and the servers need is included.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    for (quorum_counter, goal) in
        [(false, GoalId::RoundTripsDesignated), (true, GoalId::RoundTripsQuorum)]
    {
        let mut args = suite.args.servers.clone();
        args.quorum_counter = quorum_counter;
        let servers = BenchServers::start_distant(&args, &[ROUND_TRIP; 5])?;
        servers.wait_until_ready().await?;

        let run = suite.bench.prepare_target(BenchTarget::Unary, &servers, CLIENTS).await?;
        let run = suite.bench.run_interleaved(vec![run], CLIENTS).await?.remove(0);

        let latencies_ms = run.windows.iter().filter_map(|window| window.stats.acquire.mean_ms());
        let round_trips: Vec<f64> =
            latencies_ms.map(|ms| ms / (ROUND_TRIP.as_secs_f64() * 1_000.0)).collect();
        if !round_trips.is_empty() {
            let (least, most) = min_max(round_trips.iter().copied());
            suite.goals.set(goal, Some([median(round_trips), least, most]));
        }

        suite.bench.finish_target(run);
        suite.bench.check_no_leftover_keys(&servers).await?;
    }
    Ok(())
}
