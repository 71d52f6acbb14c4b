//! Measures a proxy's throughput during and after an overload.

use std::time::Duration;

use super::SuiteRunner;
use super::goals::GoalId;
use super::standard::open_loop_settings;
use crate::Error;
use crate::driver::runner::RatePlan;
use crate::servers::BenchServers;
use crate::targets::BenchTarget;

/// The ratio of the overload rate to the highest sustained rate.
const OVERLOAD_FACTOR: f64 = 2.0;

/// The time between the end of the overload and the next measurement.
const RECOVERY_PAUSE: Duration = Duration::from_secs(5);

/// Measures throughput at the saturation rate, at twice that rate, and at the saturation rate
/// again. Records the second and third result relative to the first under `keys`.
///
/// Does nothing unless the preceding open-loop test found a saturation rate.
pub async fn overload(
    suite: &mut SuiteRunner<'_>,
    servers: &BenchServers,
    target: BenchTarget,
    keys: (GoalId, GoalId),
) -> Result<(), Error> {
    let saturation_rate = suite
        .bench
        .results
        .open_loop
        .last()
        .and_then(|open| open.knee.as_ref())
        .map(|saturation_rate| saturation_rate.pairs_per_s);
    let Some(saturation_rate) = saturation_rate else { return Ok(()) };
    let [before, during] = achieved_rates(
        suite,
        servers,
        target,
        [saturation_rate, OVERLOAD_FACTOR * saturation_rate],
    )
    .await?;
    tokio::time::sleep(RECOVERY_PAUSE).await;
    let [after] = achieved_rates(suite, servers, target, [saturation_rate]).await?;
    suite.goals.set_single(keys.0, before.zip(during).map(|(before, during)| during / before));
    suite.goals.set_single(keys.1, before.zip(after).map(|(before, after)| after / before));
    Ok(())
}

/// Returns the achieved cycles per second at each offered rate, or `None` where no cycle completed.
/// `rates` must be in ascending order.
async fn achieved_rates<const N: usize>(
    suite: &mut SuiteRunner<'_>,
    servers: &BenchServers,
    target: BenchTarget,
    rates: [f64; N],
) -> Result<[Option<f64>; N], Error> {
    suite
        .bench
        .open_loop(target, servers, &open_loop_settings(RatePlan::Steps(rates.to_vec())))
        .await?;
    let steps =
        suite.bench.results.open_loop.last().map(|open| open.steps.as_slice()).unwrap_or_default();
    Ok(std::array::from_fn(|at| {
        steps.get(at).map(|step| step.achieved_per_s).filter(|achieved_rates| *achieved_rates > 0.0)
    }))
}
