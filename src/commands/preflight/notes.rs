//! The report lines about the stored settings, and about the effect of a restart or a failover.
//!
//! They are not findings, because `redlockd check` must succeed for a correct setup.

use std::time::Duration;

use redlock_types::text::{format_duration, format_exact_duration};
use redlockd_engine::membership::preflight::{
    self, Check, ConfigFacts, GroupFacts, UNFENCED_PRIMARY,
};
use redlockd_engine::membership::{MembershipView, effective_failover_margin, replica_timeout};
use redlockd_engine::nodes::node_identity::DataLossPolicy;
use redlockd_redis::node::address::topology::Topology;

use crate::config::ProxyConfig;

/// Returns the length of the stored node list, or of the configured one if none is stored.
pub(super) fn listed_nodes(config: &ProxyConfig, members: &MembershipView) -> usize {
    members.stored_settings().map_or(config.nodes.addresses.len(), |settings| settings.nodes.len())
}

/// Returns the note that states which events stop locking, for how long, and how to shorten that.
///
/// `node_timeout` is the servers' longest `cluster-node-timeout`, or zero.
pub(super) fn outage(
    config: &ProxyConfig,
    members: &MembershipView,
    node_timeout: Duration,
) -> String {
    let settings = members.stored_settings();
    let nodes = config.nodes.addresses.clone();
    let max_ttl =
        settings.as_ref().map_or(config.limits.ttl.longest.as_duration(), |it| it.max_ttl);

    let mut note = match listed_nodes(config, members) {
        1 => format!("single-node {}: ", nodes[0].label()),
        2 => "maintenance: with two nodes, ".to_owned(),
        _ => "maintenance: a restart or failover of one node at a time stops no job. If it leaves \
              no majority of the nodes up, "
            .to_owned(),
    };

    // If no stored policy is known, the configured one will apply.
    let policy = match members.overridden_policy() {
        Some(_) => members.data_loss_policy(),
        None => config.nodes.on_data_loss,
    };
    if policy == DataLossPolicy::Resume {
        return note
            + "locking resumes once Redis accepts writes again. A job continues if its key survives \
               and its TTL outlasts the pause. A lock that Redis loses can be granted twice";
    }

    let margin = effective_failover_margin(config.nodes.failover_margin, node_timeout);
    let [after_restart, after_failover] = [max_ttl, max_ttl + margin].map(format_exact_duration);
    note += &match nodes[0].topology() {
        Some(Topology::Slot { .. }) => format!(
            "locking stops for {after_failover} after a restart or an unplanned failover, but \
             continues after CLUSTER FAILOVER if no server has evicted a key since its start, and \
             repl-backlog-size holds five seconds of writes"
        ),
        Some(_) => format!("locking stops for {after_failover} after a restart or failover"),
        None => format!(
            "locking stops for {after_restart} after a restart, and for {after_failover} after a \
             failover"
        ),
    };

    let limit = match settings {
        Some(_) => "the maximum TTL with `redlockd limits set`",
        None => "limits.max_ttl",
    };
    format!("{note}. Such a stop ends every running job. To shorten future stops, lower {limit}")
}

/// Returns the notes about the group's replicas, its stored settings and its key prefixes.
pub(super) fn settings(group: &GroupFacts, members: &MembershipView) -> Vec<String> {
    let mut notes = Vec::new();
    if preflight::depends_on_replicas(group) {
        notes.push(replicas(&group.config));
    }

    if let Some(settings) = members.stored_settings() {
        let nodes = settings.nodes.join(",");
        let max_ttl = format_duration(settings.max_ttl);
        notes.push(format!("node list in effect: {nodes}; max_ttl in effect: {max_ttl}"));

        let id = members.cluster_id().map_or("none yet".to_owned(), |id| id.to_string());
        let policy = group.stored.policy.as_str();
        notes.push(format!("cluster ID: {id}; on_data_loss in effect: {policy}"));
    }

    let in_use = Vec::from_iter(group.stored.key_prefixes.iter().map(|it| format!("{it:?}")));
    if !in_use.is_empty() {
        notes.push(format!("key prefixes in use: {}", in_use.join(", ")));
    }

    let label = group.config.group_label();
    notes.iter().map(|note| format!("{label} {note}").trim_start().to_owned()).collect()
}

/// Returns the note for a group whose votes can depend on replicas.
fn replicas(config: &ConfigFacts) -> String {
    if config.allows(Check::UnfencedPrimary) {
        return format!(
            "replicas: allow_unsafe has {UNFENCED_PRIMARY}, so this proxy does not stop an old \
             primary. Remove that name once every proxy runs version 0.3.0 or later"
        );
    }

    let timeout = format_exact_duration(replica_timeout(config.failover_margin));
    format!(
        "replicas: locking stops {timeout} after every reachable node has lost its replicas. Give \
         all proxies the same nodes.failover_margin, of 1.5 times the longest outage of a replica. \
         After you remove a node's last replica, run `redlockd nodes confirm-stopped`"
    )
}
