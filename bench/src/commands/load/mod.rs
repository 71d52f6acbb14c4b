//! The `redlockd-bench load` command, which runs a configurable workload against any of the
//! targets.

mod args;
mod cluster_args;
mod trial;

use crate::Error;
use crate::commands::completion::{self, EarlyExit, Signals};
use crate::driver::runner::{BenchRunner, FixedRate, OpenLoopSettings, RatePlan};
use crate::servers::BenchServers;
use crate::servers::etcd::EtcdServer;
use crate::servers::fault::FaultPlan;
use crate::stats::saturation::SaturationCriteria;
use crate::targets::BenchTarget;
pub use args::LoadArgs;

/// Runs the load test, prints the results and returns the problems found.
///
/// Must be called from the main thread, because it can start server processes.
pub async fn run(
    args: &LoadArgs,
    servers: &BenchServers,
    signals: Signals,
) -> Result<Vec<String>, EarlyExit> {
    let mut bench = BenchRunner::new(args.settings(), args.threads);
    let at_most = args.is_external().then_some(args.external.at_most);
    let stop = bench.stop.clone();
    let ended =
        completion::run_until_stopped(measure(args, servers, &mut bench), signals, &stop, at_most)
            .await;

    if let Some(cluster) = servers.redis_cluster() {
        if let Err(error) = cluster.sample().await {
            bench.log(&format!("The figures of the shards are incomplete: {error}."));
        }
        bench.results.shards = cluster.shard_results().await;
    }
    completion::finish(bench, ended, args.json.as_deref(), args.requirements())
}

async fn measure(
    args: &LoadArgs,
    servers: &BenchServers,
    bench: &mut BenchRunner,
) -> Result<(), Error> {
    servers.wait_until_ready().await?;
    let targets = args.targets();
    if servers.is_external() && targets.iter().any(|target| target.uses_proxy()) {
        for proxy in servers.proxies() {
            trial::wait_until_serving(&proxy, servers, bench).await?;
        }
    }

    if targets.contains(&BenchTarget::Etcd) {
        bench.etcd = Some(EtcdServer::start(&args.etcd).await?);
    }
    bench.record_versions(&args.servers, &args.etcd, &targets, servers).await;
    if let Some(cluster) = servers.redis_cluster() {
        cluster.sample().await?;
    }

    let may_fail_over = args.fault().is_some_and(|plan| plan.kind.needs_cluster());
    if (may_fail_over || servers.is_external()) && !args.names.is_contended() {
        bench.log(
            "Each client has its own lock. To look for double grants, set --names and --hold.",
        );
    }

    match (args.fault(), &args.rate) {
        (Some(plan), _) => faults(args, servers, bench, &plan).await?,
        (None, Some(rates)) => {
            let clients = args.clients().into_iter().max().unwrap_or_default();
            let open = OpenLoopSettings {
                rates: rates.clone(),
                arrivals: args.arrivals,
                clients,
                criteria: SaturationCriteria { p99: args.p99 },
            };
            for target in &targets {
                bench.open_loop(*target, servers, &open).await?;
            }
        }
        (None, None) => {
            for clients in args.clients() {
                bench.compare(&targets, servers, clients).await?;
            }
        }
    }
    Ok(())
}

/// Runs the fault test for every combination of client count and target.
async fn faults(
    args: &LoadArgs,
    servers: &BenchServers,
    bench: &mut BenchRunner,
    plan: &FaultPlan,
) -> Result<(), Error> {
    let rate = match &args.rate {
        Some(RatePlan::Steps(rates)) => rates.first().map(|rate| FixedRate {
            cycles_per_s: *rate,
            arrivals: args.arrivals,
            criteria: SaturationCriteria { p99: args.p99 },
        }),
        _ => None,
    };

    for clients in args.clients() {
        for target in args.targets() {
            if plan.is_temporary() || bench.results.faults.is_empty() {
                bench.fault(target, servers, clients, plan, rate).await?;
                continue;
            }

            // Killed nodes are not restarted, so each further test needs new servers.
            let servers = args.start_servers()?;
            servers.wait_until_ready().await?;
            bench.fault(target, &servers, clients, plan, rate).await?;
        }
    }
    Ok(())
}
