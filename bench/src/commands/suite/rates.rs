//! Measures latency at a fixed request rate, the saturation rate, and throughput during and after
//! an overload.

use std::time::Duration;

use super::SuiteRunner;
use super::goals::GoalId;
use crate::Error;
use crate::driver::arrivals::ArrivalProcess;
use crate::driver::runner::{OpenLoopSettings, RatePlan};
use crate::servers::BenchServers;
use crate::stats::saturation::SaturationCriteria;
use crate::targets::BenchTarget;

/// The request rate in cycles per second at which the latency goal is measured.
const REQUIRED_RATE: f64 = 5000.0;

/// The rate in cycles per second at which the saturation search starts. Any practical machine
/// sustains it.
const SEARCH_START_RATE: f64 = 2000.0;

/// The maximum number of cycles in flight in open-loop tests.
const MAX_IN_FLIGHT: usize = 1024;

/// The ratio of the overload rate to the highest sustained rate.
const OVERLOAD_FACTOR: f64 = 2.0;

/// The time between the end of the overload and the next measurement.
const RECOVERY_PAUSE: Duration = Duration::from_secs(5);

/// Returns the suite's open-loop settings: Poisson arrivals and a p99 latency limit of 100 ms.
fn open_loop_settings(rates: RatePlan) -> OpenLoopSettings {
    OpenLoopSettings {
        rates,
        arrivals: ArrivalProcess::Poisson,
        clients: MAX_IN_FLIGHT,
        criteria: SaturationCriteria { p99: Duration::from_millis(100) },
    }
}

/// Measures latency at the required rate, searches for the saturation rate, and tests an overload
/// at twice that rate.
pub async fn measure(suite: &mut SuiteRunner<'_>, servers: &BenchServers) -> Result<(), Error> {
    // Use a longer window to collect enough samples for the 99.9th percentile.
    let window = suite.bench.settings.window;
    suite.bench.settings.window = 4 * window;
    let required = open_loop_settings(RatePlan::Steps(vec![REQUIRED_RATE]));
    suite.bench.open_loop(BenchTarget::Unary, servers, &required).await?;
    suite.bench.settings.window = window;

    let step = suite.bench.results.open_loop.last().and_then(|open| open.steps.first());
    suite.goals.set_single(GoalId::Rate5000, step.map(|step| step.acquire.p99_ms));

    let targets = [
        (BenchTarget::Unary, (GoalId::OverUnary, GoalId::AfterUnary)),
        (BenchTarget::Stream, (GoalId::OverStream, GoalId::AfterStream)),
    ];
    for (target, keys) in targets {
        let search = open_loop_settings(RatePlan::Search(SEARCH_START_RATE));
        suite.bench.open_loop(target, servers, &search).await?;
        overload(suite, servers, target, keys).await?;
    }
    Ok(())
}

/// Measures throughput at the saturation rate, at twice that rate, and at the saturation rate
/// again. Records the second and third result relative to the first under `keys`.
///
/// Does nothing unless the preceding open-loop test found a saturation rate.
async fn overload(
    suite: &mut SuiteRunner<'_>,
    servers: &BenchServers,
    target: BenchTarget,
    keys: (GoalId, GoalId),
) -> Result<(), Error> {
    let search = suite.bench.results.open_loop.last();
    let Some(saturation) = search.and_then(|open| open.knee.as_ref()) else { return Ok(()) };
    let saturation_rate = saturation.pairs_per_s;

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
    let settings = open_loop_settings(RatePlan::Steps(rates.to_vec()));
    suite.bench.open_loop(target, servers, &settings).await?;

    let steps =
        suite.bench.results.open_loop.last().map(|open| open.steps.as_slice()).unwrap_or_default();
    Ok(std::array::from_fn(|at| {
        steps.get(at).map(|step| step.achieved_per_s).filter(|achieved_rates| *achieved_rates > 0.0)
    }))
}
