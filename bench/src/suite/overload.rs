//! More than a proxy can carry, and what it carries after that.

use std::time::Duration;

use super::Suite;
use super::aims::Key;
use super::standard::at_rates;
use crate::Error;
use crate::bench::Rates;
use crate::servers::Servers;
use crate::targets::Target;

/// Of the highest rate that was carried.
const TOO_MUCH: f64 = 2.0;

/// From the end of the overload to the next look.
const PAUSE: Duration = Duration::from_secs(5);

/// Loads a target with twice the rate that it carries at most, and with that rate before and after it.
pub async fn overload(suite: &mut Suite<'_>, servers: &Servers, target: Target, keys: (Key, Key)) -> Result<(), Error> {
    let knee = suite.bench.results.open_loop.last().and_then(|open| open.knee.as_ref()).map(|knee| knee.pairs_per_s);
    let Some(knee) = knee else { return Ok(()) };
    let [before, under] = made(suite, servers, target, [knee, TOO_MUCH * knee]).await?;
    tokio::time::sleep(PAUSE).await;
    let [after] = made(suite, servers, target, [knee]).await?;
    suite.aims.set_one(keys.0, before.zip(under).map(|(before, under)| under / before));
    suite.aims.set_one(keys.1, before.zip(after).map(|(before, after)| after / before));
    Ok(())
}

/// Pairs a second that were made at each of these rising rates.
async fn made<const N: usize>(
    suite: &mut Suite<'_>,
    servers: &Servers,
    target: Target,
    rates: [f64; N],
) -> Result<[Option<f64>; N], Error> {
    suite.bench.open_loop(target, servers, &at_rates(Rates::Steps(rates.to_vec()))).await?;
    let steps = suite.bench.results.open_loop.last().map(|open| open.steps.as_slice()).unwrap_or_default();
    Ok(std::array::from_fn(|at| steps.get(at).map(|step| step.achieved_per_s).filter(|made| *made > 0.0)))
}
