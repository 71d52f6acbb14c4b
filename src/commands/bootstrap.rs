//! The `redlockd bootstrap` command, which initialises a new cluster.
//!
//! The cluster's empty Redis nodes can then grant locks immediately.

use std::process::ExitCode;
use std::time::Duration;

use redlockd_cli::output;
use redlockd_cluster::coordinator::ServerHealth;
use redlockd_cluster::groups::{NodeGroup, NodeGroupRouter};
use redlockd_cluster::metrics::Registry;
use redlockd_engine::membership::MembershipView;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::{UNAVAILABLE, output_exit_code, report_config_errors, runtime};
use crate::commands::args::BootstrapArgs;
use crate::commands::preflight;
use crate::config::ProxyConfig;
use crate::proxy;

/// Runs `redlockd bootstrap`: initialises a new cluster and waits until every Redis node can take
/// part in quorums.
///
/// Starts a proxy without listeners, and gives up when `--wait` has elapsed.
pub fn run(args: &BootstrapArgs) -> ExitCode {
    let layers = args.layers();
    let config = match ProxyConfig::resolve(&layers) {
        Ok(config) => config.for_bootstrap_command(),
        Err(errors) => return report_config_errors(&errors),
    };

    match runtime(1).block_on(until_all_vote(&config, args.wait)) {
        Ok(nodes) => {
            let noun = if nodes == 1 { "node" } else { "nodes" };
            let summary =
                format!("{nodes} of {nodes} {noun} can vote: the cluster is ready to grant locks");
            output_exit_code(output::lines(&summary))
        }
        Err(error) => {
            for line in error.to_string().lines() {
                output::note(line);
            }
            ExitCode::from(UNAVAILABLE)
        }
    }
}

async fn until_all_vote(config: &ProxyConfig, wait: Duration) -> Result<usize, proxy::StartError> {
    for note in preflight::must_be_safe_to_bootstrap(config).await? {
        output::note(note);
    }

    let mut background = JoinSet::new();
    let groups = proxy::start_on(&[Handle::current()], config, &Registry::new()?, &mut background)?;

    let began = groups.now();
    loop {
        let problems = missing(&groups);
        if problems.is_empty() {
            return Ok(groups.iter().map(NodeGroup::voting).sum());
        }

        if groups.now() - began >= wait {
            let advice = "bootstrapping requires that every server responds and that none holds redlockd data; run `redlockd \
                 check` to inspect them";
            let lines = [problems, group_results(&groups), vec![advice.to_owned()]];
            return Err(lines.concat().join("\n").into());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns one line per node group, if there are several. A group is bootstrapped even if another
/// one cannot be.
fn group_results(groups: &NodeGroupRouter) -> Vec<String> {
    let problems = groups.problems();
    let lines = Vec::from_iter(groups.iter().map(|group| {
        let is_ready = problems.iter().all(|(name, _)| **name != group.name);
        let result = if is_ready { "grants locks" } else { "grants no locks" };
        format!("group {} {result}", group.name)
    }));
    if lines.len() > 1 { lines } else { Vec::new() }
}

/// Returns the reasons why bootstrapping is not complete yet, or an empty list if it is.
///
/// The list covers each Redis node that cannot vote yet, and each node group that is not ready.
fn missing(groups: &NodeGroupRouter) -> Vec<String> {
    let mut problems = Vec::new();
    for node in groups.iter().flat_map(NodeGroup::nodes) {
        let (health, why) = node.condition();
        if health != ServerHealth::Up {
            problems.push(format!("{}: {why}", node.address));
        }
    }
    for (_, reasons) in groups.problems() {
        problems.extend(reasons);
    }

    if problems.is_empty() && groups.iter().any(lacks_cluster_id) {
        problems.push("not every node has stored the cluster ID".to_owned());
    }
    problems
}

fn lacks_cluster_id(group: &NodeGroup) -> bool {
    group.read_membership(MembershipView::is_cluster_id_stored) == Some(false)
}
