//! Chooses the first troubleshooting step. Keep it consistent with `docs/troubleshooting.md`.

use redlock_proto::{
    GroupStatus, ListNodesResponse, NodeCause, NodeRole, NodeState, NodeStatus, Outage,
    OutageCause, OverviewResponse,
};
use redlock_types::shared_reasons::list_once;

use super::duration::{format_duration, from_proto};
use super::node_problems::{LOSS_WARNING_PERIOD, Problem};
use super::outages::Outages;

/// The node group that a command uses without `--group`.
const DEFAULT_GROUP: &str = "default";

/// Returns the step for the outage in the headline, or else for the most urgent server. Returns
/// `None` if there is nothing to add to the problems' descriptions.
pub(crate) fn next_step(
    overview: &OverviewResponse,
    nodes: Option<&ListNodesResponse>,
) -> Option<String> {
    let problems = nodes.map(Problem::all).unwrap_or_default();
    let repair_first = |is_relevant: &dyn Fn(&NodeStatus) -> bool| {
        let problem = problems.iter().find(|problem| is_relevant(problem.first()))?;
        repair(problem, &nodes?.groups)
    };

    let Some(Outages { first: outage, .. }) = Outages::of(overview) else {
        // If a quorum votes during an outage of an unknown cause, no lock node is to blame.
        let has_quorum = !overview.not_ready.is_empty() && overview.voting >= overview.quorum;
        return repair_first(&|server| !has_quorum || server.role() == NodeRole::Fence);
    };
    let repair_in_group = |is_relevant: fn(&NodeStatus) -> bool| {
        repair_first(&|server| server.group == outage.group && is_relevant(server))
    };
    // Both `bootstrap` and `end-quarantine` need the other servers.
    let after_repair = |step: String| {
        let repair = repair_in_group(|server| server.state() != NodeState::Quarantined);
        Some(repair.map(|repair| repair + " ").unwrap_or_default() + &step)
    };

    match outage.cause() {
        OutageCause::ShuttingDown => Some("Use another proxy.".to_owned()),
        OutageCause::NoQuorum | OutageCause::Unspecified => {
            repair_in_group(|server| server.role() != NodeRole::Fence)
        }
        OutageCause::OutOfMemory => {
            repair_in_group(|server| server.cause() == NodeCause::OutOfMemory)
        }
        OutageCause::CounterUnreachable | OutageCause::CounterRejectsWrites => {
            repair_in_group(|server| server.role() == NodeRole::Fence)
        }
        OutageCause::NotBootstrapped => after_repair(bootstrap(outage)),
        OutageCause::DataLoss => after_repair(format!("Wait, or {}.", end_quarantine(outage))),
        OutageCause::Evictions => Some(stop_evictions("the evictions", &outage.group)),
        OutageCause::ClockStep => {
            Some("Wait, and make the servers' time service slew their clocks.".to_owned())
        }
        OutageCause::CounterConflict => Some("Give every proxy the same `fencing.url`.".to_owned()),
        OutageCause::PolicyConflict => Some(format!(
            "Run `redlockd nodes on-data-loss{0} wait`. If a rare second holder is acceptable, run \
             `redlockd nodes on-data-loss{0} resume` instead.",
            group_flag(&outage.group)
        )),
        OutageCause::UnroutedPrefix => Some(
            "Add the prefix with `redlockd groups move`, or remove it from the configuration."
                .to_owned(),
        ),
    }
}

fn bootstrap(outage: &Outage) -> String {
    let period = match from_proto(outage.quorum_in) {
        Some(left) => format!(" {}", format_duration(left)),
        None => String::new(),
    };
    format!(
        "If the cluster is new, run `redlockd bootstrap` with this proxy's configuration. If it \
         has lost its data, wait{period}, or {}.",
        end_quarantine(outage)
    )
}

fn end_quarantine(outage: &Outage) -> String {
    let flag = group_flag(&outage.group);
    format!(
        "run `redlockd nodes end-quarantine{flag}` if no holder of a lost lock is still working"
    )
}

fn stop_evictions(evictions: &str, group: &str) -> String {
    format!(
        "Stop {evictions}, which restart the recovery: give Redis more memory, or set \
         `maxmemory-policy noeviction`. To keep locking despite evictions, run `redlockd nodes \
         on-data-loss{} resume`; an evicted lock can then have two holders.",
        group_flag(group)
    )
}

fn group_flag(group: &str) -> String {
    match group {
        "" | DEFAULT_GROUP => String::new(),
        _ => format!(" --group {group}"),
    }
}

/// Returns the step for `problem`, preceded by a check of any address that may be mistyped.
fn repair(problem: &Problem<'_>, groups: &[GroupStatus]) -> Option<String> {
    let step = server_step(problem)?;

    let down = problem.0.iter().filter(|it| it.state() == NodeState::Down);
    let unlisted = list_once(down.filter(|it| is_unlisted(it, groups)).map(|it| &*it.name));
    if unlisted.is_empty() {
        return Some(step);
    }
    Some(format!(
        "Check `nodes.urls` and any `nodes.names`, because the node list in effect does not \
         contain {unlisted}. If they are correct: {step}"
    ))
}

/// Returns whether the node list in effect is known, and does not contain the lock node `node`.
fn is_unlisted(node: &NodeStatus, groups: &[GroupStatus]) -> bool {
    let group = groups.iter().find(|group| group.name == node.group);
    let Some(settings) = group.and_then(|group| group.settings.as_ref()) else {
        return false;
    };
    !node.name.is_empty() && !settings.nodes.is_empty() && !settings.nodes.contains(&node.name)
}

fn server_step(problem: &Problem<'_>) -> Option<String> {
    let first = problem.first();
    let names = problem.addresses();
    let address = list_once(problem.0.iter().map(|server| current_address(server)));
    let noun = if problem.0.len() == 1 { "server" } else { "servers" };
    let may_hang = matches!(first.cause(), NodeCause::Timeout | NodeCause::Unspecified);

    Some(match (first.state(), first.role()) {
        (NodeState::Down, _) if first.cause() == NodeCause::DnsTimeout => {
            "Check the name servers in this proxy's `/etc/resolv.conf`, and the network to them."
                .to_owned()
        }
        // A hung server keeps its data, so a restart is not the first step.
        (NodeState::Down, _) if may_hang => format!(
            "Check the network to {address}, and that Redis runs there. If Redis hangs, look for \
             background saves and a full disk, and restart the {noun} only as a last resort."
        ),
        (NodeState::Down, NodeRole::Fence) => format!(
            "Restart the counter server at {names}, or start an empty server at \
             that address. Fencing tokens keep increasing either way."
        ),
        (NodeState::Down, _) if !first.primary.is_empty() => format!(
            "Start the primary of {names}, last found at {address}, or promote one of its \
             replicas. If it is running, fix the reported error."
        ),
        // A slot or a Sentinel service has a name instead of a `host:port` or a socket path.
        (NodeState::Down, _) if !address.contains([':', '/']) => format!(
            "No primary of {address} was found. Check that the servers in `nodes.urls` are \
             running, or fix the reported error."
        ),
        (NodeState::Down | NodeState::Unspecified | NodeState::Up, _) => {
            format!("Start the Redis {noun} at {address}, or fix the reported connection error.")
        }
        (NodeState::Silent | NodeState::Suspended, _) => format!(
            "Find out why Redis responds slowly or not at all at {address}: check `redis-cli \
             SLOWLOG GET`, background saves and disk space."
        ),
        (NodeState::Unfit, _) if first.cause() == NodeCause::OutOfMemory => {
            format!("Raise `maxmemory` or free memory on the Redis {noun} at {address}.")
        }
        (NodeState::Unfit, _) => {
            format!("Run `redlockd check` for advice on how to fix the Redis {noun} at {address}.")
        }
        (NodeState::Quarantined, _) => return quarantine_step(problem),
    })
}

fn current_address(node: &NodeStatus) -> &str {
    if node.primary.is_empty() { &node.node } else { &node.primary }
}

fn quarantine_step(problem: &Problem<'_>) -> Option<String> {
    let (Problem(nodes), first) = (problem, problem.first());
    let names = problem.addresses();
    let (noun, pronoun) = if nodes.len() == 1 { ("node", "It") } else { ("nodes", "They") };

    let mut evictions = nodes.iter().filter_map(|node| from_proto(node.evicted_ago));
    if evictions.any(|age| age < LOSS_WARNING_PERIOD) {
        return Some(stop_evictions(&format!("the evictions on {noun} {names}"), &first.group));
    }

    if first.cause() == NodeCause::OldServer {
        return Some(format!(
            "If the old server of {names} is stopped, run `redlockd nodes confirm-stopped{} \
             {names}`.",
            group_flag(&first.group)
        ));
    }

    let within = match nodes.iter().filter_map(|node| from_proto(node.quarantine_left)).max() {
        Some(left) => format!(" within {}", format_duration(left)),
        None if first.recovering => String::new(),
        None => return None,
    };
    Some(format!(
        "Wait for {noun} {names} to recover. {pronoun} will vote again automatically{within}."
    ))
}
