//! Runs fault tests, which measure one target before, during and after a node fault.

use super::{BenchRunner, TargetRun};
use crate::Error;
use crate::driver::arrivals::{ArrivalProcess, RateRamp};
use crate::driver::window::{WindowResult, WindowSpec};
use crate::results::{FaultKind, FaultResult};
use crate::servers::BenchServers;
use crate::servers::fault::FaultPlan;
use crate::stats::saturation::SaturationCriteria;
use crate::targets::BenchTarget;

/// The open-loop load of a fault test.
#[derive(Clone, Copy, Debug)]
pub struct FixedRate {
    pub cycles_per_s: f64,
    pub arrivals: ArrivalProcess,
    pub criteria: SaturationCriteria,
}

impl BenchRunner {
    /// Injects a node fault while `target` is under load, and records the results before, during
    /// and after the fault.
    pub async fn fault(
        &mut self,
        target: BenchTarget,
        servers: &BenchServers,
        clients: usize,
        plan: &FaultPlan,
        rate: Option<FixedRate>,
    ) -> Result<(), Error> {
        let mut run = self.prepare_target(target, servers, clients).await?;
        let what = plan.describe(servers.node_count());
        self.warm_up(&mut run, target.name()).await?;

        self.progress.step(format!("{} with {clients} clients, {what}", target.name()));
        let open = rate.map(|rate| (RateRamp::constant(rate.cycles_per_s), rate.arrivals));
        let spec = WindowSpec { rate: open, fault: Some(*plan), ..self.window_spec(plan.length()) };
        let window = self.window(&mut run, &spec).await?;

        let mut fault = FaultResult {
            kind: plan.kind,
            nodes: plan.nodes as u32,
            what: what.clone(),
            target: target.name().to_owned(),
            clients: clients as u32,
            setup: run.setup.clone(),
            offered_per_s: rate.map(|rate| rate.cycles_per_s),
            double_grants: Some(run.driver.monitor().checks().overlaps),
            ..FaultResult::default()
        };
        if !fault.fill_from_window(&window) {
            self.add_window_without_fault(run, window, clients, rate);
            return Err(format!(
                "cannot measure the fault ({what}): the load ended before the fault began"
            )
            .into());
        }

        self.log(&format!(
            "{}: {what}: throughput {:.2}x and acquire p99 {:.2}x the healthy baseline",
            fault.target, fault.throughput_ratio, fault.p99_ratio
        ));
        self.results.faults.push(fault);
        self.add_timeline(&what, target, clients, window.samples, window.marks);
        self.finish_target(run);
        self.abandon_names();
        self.stop.check()?;

        if plan.is_temporary() {
            servers.wait_until_ready().await?;
        }
        if plan.kind == FaultKind::KillPrimary {
            // The promoted replica can have missed a release, and keeps that key until it expires.
            return Ok(());
        }
        self.check_no_leftover_keys(servers).await
    }

    /// Records a window that ended before its fault as an ordinary measurement.
    fn add_window_without_fault(
        &mut self,
        mut run: TargetRun<'_>,
        window: WindowResult,
        clients: usize,
        rate: Option<FixedRate>,
    ) {
        if let Some(rate) = rate {
            let mut result = run.open_loop_result(rate.arrivals, clients);
            result.steps.push(self.rate_step(&mut run, window, rate.cycles_per_s, rate.criteria));
            self.add_open_loop(run, result);
        } else {
            run.windows.push(window);
            self.add_rows(vec![run], clients, "before the fault");
        }
    }
}
