//! Runs fault tests, which measure one target before, during and after a node fault.

use super::BenchRunner;
use crate::Error;
use crate::driver::arrivals::{ArrivalProcess, RateRamp};
use crate::driver::window::WindowSpec;
use crate::results::{FaultKind, FaultResult};
use crate::servers::BenchServers;
use crate::servers::fault::FaultPlan;
use crate::targets::BenchTarget;

impl BenchRunner {
    /// Injects a node fault while `target` is under load, and records the results before, during
    /// and after the fault.
    pub async fn fault(
        &mut self,
        target: BenchTarget,
        servers: &BenchServers,
        clients: usize,
        plan: &FaultPlan,
        rate: Option<(f64, ArrivalProcess)>,
    ) -> Result<(), Error> {
        let mut run = self.prepare_target(target, servers, clients).await?;
        let what = plan.describe(servers.node_count());
        self.warm_up(&mut run, target.name()).await?;
        self.progress.step(format!("{} with {clients} clients, {what}", target.name()));
        let open = rate.map(|(rate, arrivals)| (RateRamp::constant(rate), arrivals));
        let spec = WindowSpec { rate: open, fault: Some(*plan), ..self.window_spec(plan.length()) };
        let window = self.window(&mut run, &spec).await?;
        let mut fault = FaultResult {
            kind: plan.kind,
            nodes: plan.nodes as u32,
            what: what.clone(),
            target: target.name().to_owned(),
            clients: clients as u32,
            setup: run.setup.clone(),
            offered_per_s: rate.map(|(rate, _)| rate),
            double_grants: Some(run.driver.monitor().checks().overlaps),
            ..FaultResult::default()
        };
        if !fault.fill_from_window(&window) {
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
        if plan.is_temporary() {
            servers.wait_until_ready().await?;
        }
        if plan.kind == FaultKind::KillPrimary {
            // The promoted replica can have missed a release, and keeps that key until it expires.
            return Ok(());
        }
        self.check_no_leftover_keys(servers).await
    }
}
