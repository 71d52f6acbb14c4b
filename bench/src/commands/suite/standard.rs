//! The standard benchmarks: the target comparison, a hung node and open-loop request rates.

use std::time::Duration;

use super::goals::GoalId;
use super::overload::overload;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::{cpu_us_per_pair, ratio};
use crate::driver::arrivals::ArrivalProcess;
use crate::driver::runner::{OpenLoopSettings, RatePlan, TargetRun};
use crate::driver::window::WindowResult;
use crate::results::FaultKind;
use crate::servers::BenchServers;
use crate::servers::fault::{FaultPlan, FaultTiming};
use crate::servers::process_stats::{ServerProcess, proxy_resident_kib};
use crate::stats::saturation::SaturationCriteria;
use crate::targets::BenchTarget;

const TARGETS: [BenchTarget; 7] = [
    BenchTarget::Unary,
    BenchTarget::Tonic,
    BenchTarget::Stream,
    BenchTarget::Direct,
    BenchTarget::Bare,
    BenchTarget::Rslock,
    BenchTarget::Etcd,
];

/// The time to wait for a proxy to become idle before measuring its memory.
pub const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The request rate in cycles per second at which the latency goal is measured.
const REQUIRED_RATE: f64 = 5000.0;

/// The rate in cycles per second at which the saturation search starts. Any practical machine
/// sustains it.
const SEARCH_START_RATE: f64 = 2000.0;

/// The maximum number of cycles in flight in open-loop tests.
const MAX_IN_FLIGHT: usize = 1024;

/// Measures the memory of a proxy that has not served any lock requests.
pub async fn measure_idle_memory(suite: &mut SuiteRunner<'_>, servers: &BenchServers) {
    tokio::time::sleep(SETTLE_TIME).await;
    suite
        .goals
        .set_single(GoalId::IdleMemory, proxy_resident_kib(&servers.processes()).map(megabytes));
}

/// Converts KiB to megabytes of 1,000,000 bytes, the unit that the goals use.
pub fn megabytes(kib: u64) -> f64 {
    kib as f64 * 1024.0 / 1e6
}

/// Compares the targets at each configured client count and records the related goals.
pub async fn compare(suite: &mut SuiteRunner<'_>, servers: &BenchServers) -> Result<(), Error> {
    for clients in suite.args.clients.clone() {
        let clients = usize::from(clients);
        let mut sides = Vec::new();
        for target in TARGETS {
            sides.push(suite.bench.prepare_target(target, servers, clients).await?);
        }
        let sides = suite.bench.run_interleaved(sides, clients).await?;
        record_goals(suite, &sides, clients, &suite.bench.processes(servers));
        suite.bench.add_rows(sides, clients, &format!("comparison with {clients} clients"));
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

fn record_goals(
    suite: &mut SuiteRunner<'_>,
    sides: &[TargetRun<'_>],
    clients: usize,
    processes: &[ServerProcess],
) {
    let windows = |target| {
        sides.iter().find(|side| side.target == target).map_or(&[][..], |side| &side.windows)
    };
    let rate = |one, other| {
        ratio(windows(one), windows(other), |window: &WindowResult| Some(window.cycles_per_s()))
    };
    let goals = &mut suite.goals;
    match clients {
        64 => {
            goals.set(GoalId::StreamBare64, rate(BenchTarget::Stream, BenchTarget::Bare));
            goals.set(GoalId::UnaryRslock64, rate(BenchTarget::Unary, BenchTarget::Rslock));
            goals.set(GoalId::StreamTonic64, rate(BenchTarget::Stream, BenchTarget::Tonic));
            goals.set(GoalId::DirectBare64, rate(BenchTarget::Direct, BenchTarget::Bare));
            goals.set(GoalId::UnaryEtcd64, rate(BenchTarget::Unary, BenchTarget::Etcd));
            goals.set(GoalId::StreamEtcd64, rate(BenchTarget::Stream, BenchTarget::Etcd));
            let cpu = |target| {
                let of_window =
                    move |window: &WindowResult| cpu_us_per_pair(window, target, processes);
                windows(target)
                    .iter()
                    .map(of_window)
                    .collect::<Option<Vec<f64>>>()
                    .unwrap_or_default()
            };
            goals.set(
                GoalId::StreamTonicCpu64,
                ratio(&cpu(BenchTarget::Stream), &cpu(BenchTarget::Tonic), |cpu| Some(*cpu)),
            );
        }
        256 => {
            goals.set(GoalId::StreamBare256, rate(BenchTarget::Stream, BenchTarget::Bare));
            goals.set(GoalId::UnaryRslock256, rate(BenchTarget::Unary, BenchTarget::Rslock));
        }
        _ => {}
    }
}

/// Measures throughput and latency while one of five nodes hangs.
pub async fn hung(suite: &mut SuiteRunner<'_>, servers: &BenchServers) -> Result<(), Error> {
    let plan = hang_one_node(suite.args.hung, suite.args.hung / 4);
    for (target, rate, p99) in [
        (BenchTarget::Unary, GoalId::HungRate, GoalId::HungP99),
        (BenchTarget::Stream, GoalId::HungStreamRate, GoalId::HungStreamP99),
    ] {
        suite.bench.fault(target, servers, CLIENTS, &plan, None).await?;
        let fault = suite.bench.results.faults.last();
        let (throughput, latency) =
            (fault.map(|fault| fault.throughput_ratio), fault.map(|fault| fault.p99_ratio));
        suite.goals.set_single(rate, throughput);
        suite.goals.set_single(p99, latency);
    }
    Ok(())
}

/// Returns a plan that pauses one node for `lasts`, with a healthy phase of the given length before
/// and after.
pub fn hang_one_node(lasts: Duration, healthy_phase: Duration) -> FaultPlan {
    FaultPlan {
        kind: FaultKind::Stop,
        nodes: 1,
        when: FaultTiming { at: healthy_phase, lasts },
        delay: Duration::ZERO,
    }
}

/// Returns the suite's open-loop settings: Poisson arrivals and a p99 latency limit of 100 ms.
pub fn open_loop_settings(rates: RatePlan) -> OpenLoopSettings {
    OpenLoopSettings {
        rates,
        rhythm: ArrivalProcess::Poisson,
        clients: MAX_IN_FLIGHT,
        rule: SaturationCriteria { p99: Duration::from_millis(100) },
    }
}

/// Measures latency at the required rate, searches for the saturation rate, and tests an overload
/// at twice that rate.
pub async fn rates(suite: &mut SuiteRunner<'_>, servers: &BenchServers) -> Result<(), Error> {
    // Use a longer window to collect enough samples for the 99.9th percentile.
    let window = suite.bench.settings.window;
    suite.bench.settings.window = 4 * window;
    suite
        .bench
        .open_loop(
            BenchTarget::Unary,
            servers,
            &open_loop_settings(RatePlan::Steps(vec![REQUIRED_RATE])),
        )
        .await?;
    suite.bench.settings.window = window;
    let step = suite.bench.results.open_loop.last().and_then(|open| open.steps.first());
    suite.goals.set_single(GoalId::Rate5000, step.map(|step| step.acquire.p99_ms));
    let targets = [
        (BenchTarget::Unary, (GoalId::OverUnary, GoalId::AfterUnary)),
        (BenchTarget::Stream, (GoalId::OverStream, GoalId::AfterStream)),
    ];
    for (target, keys) in targets {
        suite
            .bench
            .open_loop(target, servers, &open_loop_settings(RatePlan::Search(SEARCH_START_RATE)))
            .await?;
        overload(suite, servers, target, keys).await?;
    }
    Ok(())
}
