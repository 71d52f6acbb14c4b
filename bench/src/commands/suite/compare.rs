//! Compares the throughput and CPU time of redlockd, rslock and etcd.

use super::goals::GoalId;
use super::{SuiteRunner, memory};
use crate::Error;
use crate::driver::aggregate::{cpu_costs, ratio, throughput_ratio};
use crate::driver::runner::TargetRun;
use crate::driver::window::WindowResult;
use crate::servers::etcd::EtcdServer;
use crate::servers::process_stats::ServerProcess;
use crate::servers::{BenchServers, ClusterSize};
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

/// Compares the targets at each configured client count and records the related goals.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let args = suite.args;
    let servers = &BenchServers::start(&args.servers, ClusterSize::MAIN)?;
    servers.wait_until_ready().await?;
    memory::measure_idle(suite, servers).await;

    suite.bench.etcd = Some(EtcdServer::start(&args.etcd).await?);
    suite.bench.record_versions(&args.servers, &args.etcd, &TARGETS, servers).await;

    for clients in suite.args.clients.clone() {
        let clients = usize::from(clients);
        let mut runs = Vec::new();
        // The `bare` target needs a counter server.
        let has_counter = !suite.args.servers.quorum_counter;
        for target in TARGETS.into_iter().filter(|it| has_counter || *it != BenchTarget::Bare) {
            runs.push(suite.bench.prepare_target(target, servers, clients).await?);
        }

        let runs = suite.bench.run_interleaved(runs, clients).await?;
        record_goals(suite, &runs, clients, &suite.bench.processes(servers));
        suite.bench.add_rows(runs, clients, &format!("comparison with {clients} clients"));
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

fn record_goals(
    suite: &mut SuiteRunner<'_>,
    runs: &[TargetRun<'_>],
    clients: usize,
    processes: &[ServerProcess],
) {
    let rate = |one, other| throughput_ratio(windows(runs, one), windows(runs, other));

    let goals = &mut suite.goals;
    match clients {
        64 => {
            goals.set(GoalId::StreamBare64, rate(BenchTarget::Stream, BenchTarget::Bare));
            goals.set(GoalId::UnaryRslock64, rate(BenchTarget::Unary, BenchTarget::Rslock));
            goals.set(GoalId::StreamTonic64, rate(BenchTarget::Stream, BenchTarget::Tonic));
            goals.set(GoalId::DirectBare64, rate(BenchTarget::Direct, BenchTarget::Bare));
            goals.set(GoalId::UnaryEtcd64, rate(BenchTarget::Unary, BenchTarget::Etcd));
            goals.set(GoalId::StreamEtcd64, rate(BenchTarget::Stream, BenchTarget::Etcd));
            let stream =
                cpu_costs(windows(runs, BenchTarget::Stream), BenchTarget::Stream, processes);
            let tonic = cpu_costs(windows(runs, BenchTarget::Tonic), BenchTarget::Tonic, processes);
            goals.set(GoalId::StreamTonicCpu64, ratio(&stream, &tonic, |cpu| Some(*cpu)));
        }
        256 => {
            goals.set(GoalId::StreamBare256, rate(BenchTarget::Stream, BenchTarget::Bare));
            goals.set(GoalId::UnaryRslock256, rate(BenchTarget::Unary, BenchTarget::Rslock));
        }
        _ => {}
    }
}

fn windows<'a>(runs: &'a [TargetRun<'_>], target: BenchTarget) -> &'a [WindowResult] {
    runs.iter().find(|run| run.target == target).map_or(&[], |run| &run.windows)
}
