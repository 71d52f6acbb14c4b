//! Runs open-loop tests, which measure one target at a series of request rates.

use super::{BenchRunner, TargetRun};
use crate::Error;
use crate::driver::aggregate::{cpu_us_per_pair, step};
use crate::driver::arrivals::{ArrivalProcess, RateRamp};
use crate::driver::cpu_use::cpu_use;
use crate::driver::window::{WindowResult, WindowSpec};
use crate::report::labels;
use crate::results::{OpenLoopResult, RateStepResult, SaturationPoint};
use crate::servers::BenchServers;
use crate::stats::saturation::{SaturationCriteria, SaturationSearch};
use crate::targets::BenchTarget;

/// The request rates of an open-loop test, in cycles per second.
#[derive(Clone, Debug, PartialEq)]
pub enum RatePlan {
    /// A fixed list of rates, each measured for one window.
    Steps(Vec<f64>),
    /// A search for the saturation rate, starting at the given rate.
    Search(f64),
}

/// The settings of an open-loop test, which starts requests at scheduled times.
#[derive(Clone, Debug)]
pub struct OpenLoopSettings {
    pub rates: RatePlan,
    pub arrivals: ArrivalProcess,
    /// The maximum number of cycles in flight.
    pub clients: usize,
    pub criteria: SaturationCriteria,
}

impl BenchRunner {
    /// Measures one target at each rate of an open-loop test and records the results.
    pub async fn open_loop(
        &mut self,
        target: BenchTarget,
        servers: &BenchServers,
        open: &OpenLoopSettings,
    ) -> Result<(), Error> {
        let mut run = self.prepare_target(target, servers, open.clients).await?;
        let mut result = run.open_loop_result(open.arrivals, open.clients);
        let ended = self.measure_rates(&mut run, open, &mut result).await;
        self.add_open_loop(run, result);

        ended?;
        self.check_no_leftover_keys(servers).await
    }

    /// Adds the measured rates, the timeline and the safety checks of `run` to the results.
    pub(super) fn add_open_loop(&mut self, mut run: TargetRun<'_>, result: OpenLoopResult) {
        let samples = run.windows.drain(..).flat_map(|window| window.samples).collect();
        self.add_timeline("open-loop load", run.target, result.clients as usize, samples, vec![]);
        if !result.steps.is_empty() {
            self.results.open_loop.push(result);
        }
        self.finish_target(run);
    }

    async fn measure_rates(
        &self,
        run: &mut TargetRun<'_>,
        open: &OpenLoopSettings,
        result: &mut OpenLoopResult,
    ) -> Result<(), Error> {
        let mut search = match &open.rates {
            RatePlan::Search(first) => Some(SaturationSearch::new(*first)),
            RatePlan::Steps(_) => None,
        };
        self.warm_up_to(run, open).await?;

        loop {
            let rate = match (&search, &open.rates) {
                (Some(search), _) => search.next(),
                (None, RatePlan::Steps(rates)) => rates.get(result.steps.len()).copied(),
                (None, RatePlan::Search(_)) => None,
            };
            let Some(rate) = rate else { break };

            let step = self.measure_rate(run, open, rate).await?;
            if let Some(search) = &mut search {
                search.record_result(rate, step.saturated.is_none());
            }
            result.steps.push(step);
            result.steps.sort_by(|one, other| one.offered_per_s.total_cmp(&other.offered_per_s));
            self.stop.check()?;
        }

        result.knee =
            search.and_then(|search| saturation_point(&search, &result.steps, open.criteria));
        Ok(())
    }

    /// Warms up an open-loop test by raising the rate from zero to the first measured rate.
    async fn warm_up_to(
        &self,
        run: &mut TargetRun<'_>,
        open: &OpenLoopSettings,
    ) -> Result<(), Error> {
        let length = self.settings.warm_up.max(self.settings.ramp);
        if length.is_zero() {
            return Ok(());
        }

        let to = match &open.rates {
            RatePlan::Steps(rates) => rates.first().copied().unwrap_or_default(),
            RatePlan::Search(first) => *first,
        };
        self.progress.step(format!("{}, warming up to {to:.0} cycles/s", run.target.name()));
        let spec = WindowSpec {
            rate: Some((RateRamp { from: 0.0, to }, open.arrivals)),
            ..self.window_spec(length)
        };
        self.window(run, &spec).await.map(drop)
    }

    async fn measure_rate(
        &self,
        run: &mut TargetRun<'_>,
        open: &OpenLoopSettings,
        rate: f64,
    ) -> Result<RateStepResult, Error> {
        self.progress.step(format!("{} at {rate:.0} cycles/s", run.target.name()));
        let spec = WindowSpec {
            rate: Some((RateRamp::constant(rate), open.arrivals)),
            ..self.window_spec(self.settings.window)
        };
        let window = self.window(run, &spec).await?;
        let step = self.rate_step(run, window, rate, open.criteria);

        self.log(&format!(
            "{} at {rate:.0} cycles/s: {}; acquire p99 {:.2} ms; {}",
            run.target.name(),
            labels::achieved(&step),
            step.acquire.p99_ms,
            labels::verdict(&step),
        ));
        Ok(step)
    }

    /// Evaluates a window at the offered `rate`, and adds the window to `run`.
    pub(super) fn rate_step(
        &self,
        run: &mut TargetRun<'_>,
        window: WindowResult,
        rate: f64,
        criteria: SaturationCriteria,
    ) -> RateStepResult {
        let cpu = cpu_us_per_pair(&window, run.target, &self.processes(run.servers));
        let length = if self.stop.is_stopped() { window.took } else { self.settings.window };
        let cpu_use = cpu_use(std::slice::from_ref(&window), run.target, run.servers);
        let mut step = step(rate, length.as_secs_f64(), &window, cpu, cpu_use);
        step.saturated = criteria.saturation_reason(&step);

        run.windows.push(window);
        step
    }
}

impl TargetRun<'_> {
    /// Returns an open-loop result without measurements.
    pub(super) fn open_loop_result(
        &self,
        arrivals: ArrivalProcess,
        clients: usize,
    ) -> OpenLoopResult {
        OpenLoopResult {
            target: self.target.name().to_owned(),
            setup: self.setup.clone(),
            arrivals: arrivals.name().to_owned(),
            clients: clients as u32,
            ..OpenLoopResult::default()
        }
    }
}

fn saturation_point(
    search: &SaturationSearch,
    steps: &[RateStepResult],
    criteria: SaturationCriteria,
) -> Option<SaturationPoint> {
    let (sustained, not_carried_per_s) = search.bounds();
    let pairs_per_s = sustained?;
    // Use the last measurement of this rate, because an earlier one may have failed and been
    // retried.
    let step = steps.iter().rev().find(|step| step.offered_per_s == pairs_per_s)?;
    Some(SaturationPoint {
        pairs_per_s,
        not_carried_per_s,
        p99_ms: step.acquire.p99_ms,
        rule: criteria.describe(),
    })
}
