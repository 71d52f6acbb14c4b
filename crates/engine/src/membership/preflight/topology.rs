//! Rules for lock nodes on a Redis Cluster or behind Sentinel
//! (`docs/design/protocol/topologies.md`, "Redis Cluster and Sentinel").
//!
//! On a Redis Cluster, each lock node is one hash slot, served by that slot's current primary.

use redlock_types::text::format_exact_duration;

use super::check::Check;
use super::facts::{GroupFacts, MembershipStatus, Placement, ServerFacts, SlotProblem};
use super::finding::{Finding, Rating};
use crate::membership::effective_failover_margin;
use crate::quorum::Quorum;

/// The number of keys on a Redis server above which a full `SCAN` is considered slow.
const MAX_SCANNED_KEYS: u64 = 1_000_000;

/// Returns the check, rating and remedy for a hash slot that cannot vote.
pub(super) fn slot_problem(
    node: &ServerFacts,
    group: &GroupFacts,
) -> Option<(Check, Rating, String)> {
    let placement = node.placement.as_ref()?;
    let primary = &placement.primary;
    let scheme = if node.uses_tls { "rediss" } else { "redis" };

    Some(match placement.problem? {
        SlotProblem::SharedPrimary => {
            let (rating, advice) = shared_primary(placement, group);
            (Check::SameShard, rating, advice)
        }
        SlotProblem::Migrating => (
            Check::Migrating,
            Rating::Warning,
            "Finish the hash slot migration: the node cannot vote until then".into(),
        ),
        SlotProblem::NotACluster => (
            Check::NotACluster,
            group.config.rate_unsafe(Check::NotACluster),
            format!("Use the URL {scheme}://{primary} for this server"),
        ),
        SlotProblem::TooOld => (
            Check::OldCluster,
            group.config.rate_unsafe(Check::OldCluster),
            "Use Redis 7.0 or newer, or Valkey, for sharded pub/sub".into(),
        ),
        SlotProblem::ClusterDown => (
            Check::ClusterDown,
            Rating::Warning,
            format!("Run `redis-cli --cluster check {primary}` and restore the failed shards"),
        ),
    })
}

/// Returns the rating and remedy for a slot that shares its primary with another one.
fn shared_primary(placement: &Placement, group: &GroupFacts) -> (Rating, String) {
    let unsafe_rating = group.config.rate_unsafe(Check::SameShard);
    let distinct = Vec::from_iter(group.nodes().filter(|node| !node.shares_primary()));
    let slots = &placement.one_slot_per_primary;

    // A start would store these slots on a new cluster, which could then not choose others.
    if distinct.iter().all(|node| node.membership() == Some(&MembershipStatus::None)) {
        return (unsafe_rating, new_slots_advice(slots));
    }

    let listed = group.nodes().filter(|it| !it.node.is_unlisted).count();
    let voters = distinct.iter().filter(|it| !it.node.is_unlisted).count();
    let has_quorum = Quorum::of(listed).is_some_and(|quorum| quorum.reached(voters));
    let rating = if has_quorum { Rating::Warning } else { unsafe_rating };

    let unlisted = group.nodes().find(|other| {
        other.node.is_unlisted
            && other.placement.as_ref().is_some_and(|it| it.primary == placement.primary)
    });
    let advice = match unlisted {
        Some(unlisted) => format!(
            "Remove {} from ?slots= and restart every proxy, or move it to another primary: it is \
             not in the node list, but can take the vote of the primary that it shares",
            unlisted.address
        ),
        None => added_slot_advice(slots.len() > distinct.len(), has_quorum, slots),
    };
    (rating, advice)
}

/// Returns the advice for a new cluster whose slots share a primary. `slots` has the highest slot of
/// each primary, which a rebalance moves last.
fn new_slots_advice(slots: &[u16]) -> String {
    match slots {
        [first, second, third, ..] => {
            format!(
                "End the URL with ?slots={first},{second},{third}, which are on three primaries"
            )
        }
        _ => "Each of the three Redis nodes needs its own shard. Add shards, or end the URL with \
              ?slots=16383 to use a single node"
            .to_owned(),
    }
}

/// Returns the advice for slots in use that share a primary. Replacing them in the URL would start a
/// second lock service.
fn added_slot_advice(has_free_primary: bool, has_quorum: bool, slots: &[u16]) -> String {
    let slots = Vec::from_iter(slots.iter().map(u16::to_string)).join(", ");
    let remedy = match has_free_primary {
        true => format!(
            "Move the hash slot to a primary that hosts no other configured slot. Or add a slot of \
             that primary (one of {slots}) to ?slots= on every proxy, and swap the two with \
             `redlockd nodes set`"
        ),
        false => "Add a shard, and move the hash slot to it".to_owned(),
    };
    let outlook = match has_quorum {
        true => {
            "Otherwise one more failure stops locking. To keep fewer than three shards, reduce the \
             node list to one slot with `redlockd nodes set` before you move another slot"
        }
        false => {
            "Until then, locking is stopped and the node list cannot change. To keep fewer than \
             three shards, then reduce that list to one slot with `redlockd nodes set`"
        }
    };
    format!("{remedy}. {outlook}. Keep every slot in use in ?slots=")
}

/// Reports `cluster-require-full-coverage`, unless one of the `earlier` nodes has it too.
pub(super) fn full_coverage(node: &ServerFacts, earlier: &[ServerFacts]) -> Option<Finding> {
    let needs_every_shard = |node: &ServerFacts| {
        let placement = node.placement.as_ref();
        placement.is_some_and(|it| it.requires_full_coverage && it.one_slot_per_primary.len() > 1)
    };

    (needs_every_shard(node) && !earlier.iter().any(needs_every_shard)).then(|| {
        Finding::new(
            Check::FullCoverage,
            Rating::Warning,
            "",
            "cluster-require-full-coverage is yes, so the loss of any shard stops locking",
            "Set cluster-require-full-coverage to no on every member",
        )
    })
}

/// Reports a long `cluster-node-timeout`, unless one of the `earlier` nodes has the same value.
pub(super) fn node_timeout(
    node: &ServerFacts,
    earlier: &[ServerFacts],
    group: &GroupFacts,
) -> Option<Finding> {
    let timeout_of = |node: &ServerFacts| node.placement.as_ref()?.node_timeout;
    let timeout = timeout_of(node)?;
    let margin = group.config.failover_margin;
    if effective_failover_margin(margin, timeout) >= 2 * timeout
        || earlier.iter().any(|other| timeout_of(other) == Some(timeout))
    {
        return None;
    }

    let [needed, timeout, margin] = [2 * timeout, timeout, margin].map(format_exact_duration);
    Some(Finding::new(
        Check::NodeTimeout,
        Rating::Warning,
        "",
        format!("cluster-node-timeout is {timeout}, and nodes.failover_margin is {margin}"),
        format!(
            "Raise nodes.failover_margin to {needed}. Otherwise an isolated primary can renew a \
             lease while another client is granted the same lock"
        ),
    ))
}

pub(super) fn scan_cost(node: &ServerFacts) -> Option<Finding> {
    let keys = node.placement.as_ref()?.keys_per_scan;
    (keys > MAX_SCANNED_KEYS).then(|| {
        Finding::new(
            Check::ScanCost,
            Rating::Warning,
            &node.address,
            format!("every scan for locks must visit the primary's {keys} keys"),
            "Grant +cluster|getkeysinslot, or expect a slow recovery and a slow `redlockd list`",
        )
    })
}

pub(super) fn unlisted_sentinels(node: &ServerFacts) -> Option<Finding> {
    let count = node.placement.as_ref()?.unlisted_sentinels;
    (count > 0).then(|| {
        Finding::new(
            Check::UnlistedSentinels,
            Rating::Warning,
            &node.address,
            format!("the Sentinels know {count} more Sentinels than the URL lists"),
            "List every Sentinel on every proxy, or run SENTINEL RESET to forget removed ones",
        )
    })
}

pub(super) fn failed_sentinels(server: &ServerFacts) -> impl Iterator<Item = Finding> {
    server.failed_sentinels.iter().map(|why| {
        Finding::new(
            Check::FailedSentinel,
            Rating::Warning,
            &server.address,
            format!("a Sentinel names no primary ({why})"),
            "Restore that Sentinel, or correct its address. The node is usable only while a \
             majority of the listed Sentinels responds",
        )
    })
}
