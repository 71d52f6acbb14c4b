//! Safety checks of the Redis servers, run at startup and by `redlockd check`
//! (`docs/design/protocol/membership.md`, "Preflight checks").
//!
//! The caller first collects the [`GroupFacts`] of every node group. A *rule* is a function that
//! turns those facts into a [`Finding`], with its final text and [`Rating`]. Each variant of
//! [`Check`] has one rule, and no rule reads or changes another one's findings.

mod check;
mod connection;
mod eviction;
mod facts;
mod failover;
mod finding;
mod node_list;
mod records;
mod refusals;
mod server;
mod topology;

pub use check::{
    Check, EVICTION, PLAINTEXT_TOKENS, REPLICATION_ID, UNFENCED_PRIMARY, UNSAFE_FINDINGS,
};
pub use facts::{
    ConfigFacts, FailedStep, Failure, FailureCause, GroupFacts, MembershipStatus, NodeFacts,
    Placement, ServerFacts, ServerProperties, SlotProblem, StoredFacts, TestResults,
};
pub use failover::depends_on_replicas;
pub use finding::{Finding, Rating, Severity};
pub use node_list::{servers_in_several_groups, works_without_unusable_servers};
pub use records::{STARTING_OVER, has_no_records};
pub use refusals::{is_sharded, is_write_outage};

/// Applies the rules to `group`, which is one of `groups`. Returns the findings in report order.
pub fn findings(group: &GroupFacts, groups: &[&GroupFacts]) -> Vec<Finding> {
    let mut found = Vec::new();
    let has_placement = group.nodes().any(|node| node.placement.is_some());

    for (index, server) in group.servers.iter().enumerate() {
        found.extend(connection::failure(server, group));
        found.extend(server::replica(server, group));
        found.extend(server::cluster_mode(server, group));
        found.extend(refusals::old_version(server, group));
        found.extend(server::clock_offset(server));
        found.extend(server::round_trip(server, group));
        found.extend(refusals::refused_commands(server));
        if server.votes {
            found.extend(eviction::unknown_policy(server, group));
            found.extend(eviction::eviction(server, group));
            found.extend(failover::replicas(server, group));
            found.extend(records::quarantined(server));
            found.extend(records::foreign(server, group));
            found.extend(node_list::same_server(server, &group.servers[..index], group));
        }
    }

    found.extend(node_list::even(group));
    if !has_placement {
        found.extend(node_list::one_machine(group));
    }
    found.extend(records::no_marker(group));
    found.extend(group.servers.iter().filter_map(|it| failover::replication_id(it, group, groups)));

    if has_placement {
        found.extend(node_list::one_machine(group));
    }
    for (index, node) in group.nodes().enumerate() {
        let earlier = &group.servers[..index];
        found.extend(topology::full_coverage(node, earlier));
        found.extend(topology::node_timeout(node, earlier, group));
        found.extend(topology::scan_cost(node));
        found.extend(topology::unlisted_sentinels(node));
    }
    found.extend(group.servers.iter().flat_map(topology::failed_sentinels));

    found.extend(group.nodes().filter_map(records::server_in_use));
    for node in group.nodes() {
        found.extend(eviction::evicted_keys(node, group));
        found.extend(failover::unfenced_primary(node, group));
        found.extend(failover::lost_replica(node, group));
        found.extend(records::anonymous(node));
        found.extend(server::overwritten_shared_lock(node, group));
        found.extend(refusals::persist(node));
        found.extend(server::foreign_keys(node, group));
    }

    found.extend(group.servers.iter().filter_map(connection::unverified_tls));
    found.extend(group.servers.iter().filter_map(|it| server::snapshots(it, group)));
    found.extend(records::counter_in_use(group));
    found.extend(records::empty_prefix(group));
    found.extend(records::stored_settings(group));
    found
}

#[cfg(test)]
mod tests;
