//! Measures a proxy while one of its five nodes hangs.

use std::time::Duration;

use super::goals::GoalId;
use super::memory::megabytes;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::results::{FaultKind, TimelineSample};
use crate::servers::BenchServers;
use crate::servers::fault::{FaultPlan, FaultTiming};
use crate::targets::BenchTarget;

/// The duration of the healthy phases before and after the ten-minute node hang.
const HEALTHY_PHASE_LENGTH: Duration = Duration::from_secs(60);

/// Measures throughput and latency while one of five nodes hangs.
pub async fn measure(suite: &mut SuiteRunner<'_>, servers: &BenchServers) -> Result<(), Error> {
    let plan = hang_one_node(suite.args.hung, suite.args.hung / 4);
    for (target, rate, p99) in [
        (BenchTarget::Unary, GoalId::HungRate, GoalId::HungP99),
        (BenchTarget::Stream, GoalId::HungStreamRate, GoalId::HungStreamP99),
    ] {
        suite.bench.fault(target, servers, CLIENTS, &plan, None).await?;

        let fault = suite.bench.results.faults.last();
        let throughput = fault.map(|fault| fault.throughput_ratio);
        let latency = fault.map(|fault| fault.p99_ratio);
        suite.goals.set_single(rate, throughput);
        suite.goals.set_single(p99, latency);
    }
    Ok(())
}

/// Returns a plan that pauses one node for `lasts`, with a healthy phase of the given length before
/// and after.
fn hang_one_node(lasts: Duration, healthy_phase: Duration) -> FaultPlan {
    FaultPlan {
        kind: FaultKind::Stop,
        nodes: 1,
        when: FaultTiming { at: healthy_phase, lasts },
        delay: Duration::ZERO,
        every: Duration::ZERO,
    }
}

/// Measures throughput, latency and proxy memory growth while one node hangs for a long time (ten
/// minutes by default).
pub async fn measure_long(
    suite: &mut SuiteRunner<'_>,
    servers: &BenchServers,
) -> Result<(), Error> {
    let lasts = suite.args.long_hung;
    let healthy_phase = HEALTHY_PHASE_LENGTH.min(lasts / 4);
    let plan = hang_one_node(lasts, healthy_phase);
    suite.bench.fault(BenchTarget::Unary, servers, CLIENTS, &plan, None).await?;

    let Some(fault) = suite.bench.results.faults.last() else { return Ok(()) };
    suite.goals.set_single(GoalId::HungRate, Some(fault.throughput_ratio));
    suite.goals.set_single(GoalId::HungP99, Some(fault.p99_ratio));

    let samples =
        suite.bench.results.timelines.last().map_or(&[][..], |timeline| &timeline.samples);
    let from_s = fault.began_s + healthy_phase.as_secs_f64();
    if healthy_phase == HEALTHY_PHASE_LENGTH {
        suite.goals.set_single(
            GoalId::HungMemory,
            memory_growth_mb(samples, from_s, fault.ended_s.unwrap_or(f64::INFINITY)),
        );
    }
    Ok(())
}

/// Returns the change in the proxy's resident memory between two times, in megabytes. Negative if
/// the memory shrank.
fn memory_growth_mb(samples: &[TimelineSample], from_s: f64, to_s: f64) -> Option<f64> {
    let mut within = samples
        .iter()
        .filter(|sample| (from_s..=to_s).contains(&sample.at_s))
        .map(|sample| sample.proxy_rss_kib);
    let first = within.next()??;
    let last = within.next_back()??;
    Some(megabytes(last) - megabytes(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_growth_uses_only_samples_in_range() {
        let sample =
            |at_s, kib| TimelineSample { at_s, proxy_rss_kib: kib, ..TimelineSample::default() };
        let samples = [
            sample(1.0, Some(1000)),
            sample(2.0, Some(10_000)),
            sample(3.0, None),
            sample(4.0, Some(11_000)),
            sample(9.0, Some(1)),
        ];
        assert!((memory_growth_mb(&samples, 1.5, 5.0).unwrap() - 1.024).abs() < 1e-9);
        assert_eq!(memory_growth_mb(&samples, 5.0, 6.0), None);
    }
}
