//! Rules about one server's role, clock, distance and keys.

use redlock_types::text::{format_clock_offset, format_exact_duration, format_latency};

use super::check::Check;
use super::facts::{GroupFacts, ServerFacts};
use super::finding::{Finding, Rating};

/// The largest difference between a server's clock and the proxy's that causes no warning, in
/// microseconds.
const MAX_CLOCK_OFFSET_US: i64 = 1_000_000;

pub(super) fn replica(server: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let role = &*server.properties()?.role;
    (role != "master").then(|| {
        Finding::new(
            Check::Replica,
            group.config.rate_unsafe(Check::Replica),
            &server.address,
            format!("the server's role is {role}"),
            "Use the master or an independent server: a replica can lose locks in a failover",
        )
    })
}

pub(super) fn cluster_mode(server: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    if !server.properties()?.cluster {
        return None;
    }

    let advice = match group.node_at(&server.address) {
        Some(node) if !node.is_discovered => format!(
            "Set nodes.urls to the single URL {}+cluster://{}, with the same credentials. With \
             fewer than three shards, end it with ?slots=16383",
            if node.uses_tls { "rediss" } else { "redis" },
            node.address
        ),
        _ => "Start the server with `cluster-enabled no`, or use a service without cluster mode: \
              the proxy's scripts access keys in different hash slots"
            .to_owned(),
    };
    let rating = group.config.rate_unsafe(Check::ClusterMode);
    Some(Finding::new(
        Check::ClusterMode,
        rating,
        &server.address,
        "cluster-enabled is yes",
        advice,
    ))
}

pub(super) fn clock_offset(server: &ServerFacts) -> Option<Finding> {
    let offset_us = server.properties()?.clock_offset_us;
    (offset_us.abs() > MAX_CLOCK_OFFSET_US).then(|| {
        let offset = format_clock_offset(offset_us);
        Finding::new(
            Check::ClockOffset,
            Rating::Warning,
            &server.address,
            format!("the server's clock is {offset} off from the proxy's"),
            "Run a time synchronization service (chrony, ntpd) on both machines",
        )
    })
}

pub(super) fn round_trip(server: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let round_trip = server.properties()?.round_trip;
    (round_trip * 2 > group.config.timeout).then(|| {
        let took = format_latency(round_trip);
        let bound = format_exact_duration(group.config.timeout);
        Finding::new(
            Check::RoundTrip,
            Rating::Warning,
            &server.address,
            format!("a round trip took {took}, and the node timeout is {bound}"),
            "Move the proxy closer to the node, or increase nodes.timeout",
        )
    })
}

pub(super) fn overwritten_shared_lock(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    node.tests()?.overwrites_shared_locks.then(|| {
        Finding::new(
            Check::OverwrittenSharedLock,
            group.config.rate_unsafe(Check::OverwrittenSharedLock),
            &node.address,
            "SET NX overwrites a sorted set, so a shared lock excludes no writer",
            "Use another version of the server",
        )
    })
}

/// Reports other programs' keys, without their names, which can be secrets.
///
/// The check passes, because a deployment can share its keys with a lock library on purpose.
pub(super) fn foreign_keys(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let count = node.tests()?.foreign_keys;
    let prefix = &group.config.key_prefix;
    (count > 0).then(|| {
        Finding::new(
            Check::ForeignKeys,
            Rating::AcceptedWarning,
            &node.address,
            format!("other programs own at least {count} of the keys under the prefix {prefix:?}"),
            "Such a key blocks the lock of that name, and listings show its name once it expires \
             within limits.max_ttl. Before the first use, give redlockd a database of its own, or \
             a nodes.key_prefix with which no other key starts",
        )
    })
}

/// Reports a server whose failed snapshot would stop all grants.
///
/// The check passes, because Redis's defaults cause this finding.
pub(super) fn snapshots(server: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let (settings, _) = server.tested()?;
    let is_needed_for_grants = !server.votes || group.is_single();
    let takes_snapshots = settings.save.as_deref().is_some_and(|times| !times.is_empty());
    let stops_writes = settings.stop_writes_on_bgsave_error.as_deref() == Some("yes");

    (is_needed_for_grants && takes_snapshots && stops_writes).then(|| {
        Finding::new(
            Check::Snapshots,
            Rating::AcceptedWarning,
            &server.address,
            "a failed snapshot, as on a full disk, would stop all grants",
            "Set stop-writes-on-bgsave-error to no, because locks need no snapshot",
        )
    })
}
