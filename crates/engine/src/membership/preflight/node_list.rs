//! Rules about whether the configured nodes are distinct and fail independently.

use super::check::Check;
use super::facts::{GroupFacts, ServerFacts};
use super::finding::{Finding, Rating};
use crate::nodes::membership_record::ANONYMOUS;
use crate::quorum::Quorum;

/// Reports a node whose server is one of the `earlier` nodes, and would therefore vote twice.
pub(super) fn same_server<'a>(
    node: &ServerFacts,
    earlier: impl IntoIterator<Item = &'a ServerFacts>,
    group: &GroupFacts,
) -> Option<Finding> {
    let first = earlier.into_iter().find(|other| are_one_voter(node, other))?;
    let run_id = &node.properties()?.run_id;

    Some(Finding::new(
        Check::SameServer,
        group.config.rate_unsafe(Check::SameServer),
        &node.address,
        format!("this is the same server as {} (run_id {run_id})", first.address),
        "List each server only once; otherwise it votes twice",
    ))
}

/// Returns a finding for each node whose server is also a node of an earlier group.
pub fn servers_in_several_groups(groups: &[&GroupFacts]) -> Vec<Finding> {
    let mut found = Vec::new();
    for (index, group) in groups.iter().enumerate() {
        for node in group.nodes() {
            let earlier = groups[..index].iter().flat_map(|other| other.nodes());
            found.extend(same_server(node, earlier, group));
        }
    }
    found
}

/// Returns whether both servers are lock nodes, and are known to be one process.
fn are_one_voter(first: &ServerFacts, second: &ServerFacts) -> bool {
    let (Ok(one), Ok(other)) = (&first.server, &second.server) else { return false };
    first.votes && second.votes && one.run_id == other.run_id && *one.run_id != *ANONYMOUS
}

pub(super) fn even(group: &GroupFacts) -> Option<Finding> {
    let count = group.nodes().count();
    count.is_multiple_of(2).then(|| {
        let fewer = count - 1;
        Finding::new(
            Check::Even,
            Rating::Warning,
            "",
            format!("{count} nodes are configured"),
            format!(
                "An even number of nodes tolerates no more failures than {fewer} would: add or \
                 remove one node"
            ),
        )
    })
}

/// Reports a host that runs a quorum of the nodes. Loopback addresses are ignored, because they
/// indicate a test setup.
pub(super) fn one_machine(group: &GroupFacts) -> Option<Finding> {
    let quorum = Quorum::of(group.nodes().count()).filter(|quorum| quorum.size() > 1)?;
    let hosts = Vec::from_iter(group.nodes().filter_map(host));

    let machine = hosts.iter().find(|&&host| {
        let is_local = host.starts_with("127.") || host == "localhost" || host.contains("::1");
        !is_local && quorum.reached(hosts.iter().filter(|other| **other == host).count())
    })?;
    Some(Finding::new(
        Check::OneMachine,
        Rating::Warning,
        "",
        format!("a majority of the nodes runs on {machine}"),
        "No lock can be granted if that machine fails: run the nodes on machines that fail \
         independently",
    ))
}

/// Returns the host of the node's current primary, or `None` if its address has no port.
fn host(node: &ServerFacts) -> Option<&str> {
    let address = node.placement.as_ref().map_or(&node.address, |placement| &placement.primary);
    address.rsplit_once(':').map(|(host, _)| host)
}

/// Returns whether a group has enough usable servers to grant locks.
///
/// A proxy never uses replicas, Redis Cluster members or duplicates. An unreachable server counts,
/// because it might still become usable.
pub fn works_without_unusable_servers(servers: &[ServerFacts]) -> bool {
    let (nodes, counters): (Vec<usize>, Vec<usize>) =
        (0..servers.len()).partition(|index| servers[*index].votes);
    let usable = nodes.iter().filter(|index| is_usable(servers, **index)).count();
    let has_quorum = Quorum::of(nodes.len()).is_some_and(|quorum| quorum.reached(usable));

    has_quorum && counters.iter().all(|index| is_usable(servers, *index))
}

fn is_usable(servers: &[ServerFacts], index: usize) -> bool {
    let Ok(server) = &servers[index].server else { return true };
    let is_duplicate = servers[..index].iter().any(|other| are_one_voter(&servers[index], other));
    server.is_standalone_primary() && !is_duplicate
}
