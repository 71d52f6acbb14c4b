//! Rules that compare the stored identities, membership records and settings with the
//! configuration.

use std::sync::Arc;

use redlock_types::text::shell_quote;

use super::check::Check;
use super::facts::{GroupFacts, MembershipStatus, ServerFacts};
use super::finding::{Finding, Rating};
use crate::membership::AnonymousServerConflict;
use crate::quorum::Quorum;

/// The remedy for servers that store the settings of an earlier attempt to set them up.
pub const STARTING_OVER: &str =
    "If the servers' data is only left from a trial, see docs/troubleshooting.md#starting-over";

/// The problem of servers that are one cluster under other names.
const OTHER_NAMES: &str =
    "the nodes were set up under other addresses or names than this proxy has";

pub(super) fn quarantined(node: &ServerFacts) -> Option<Finding> {
    let MembershipStatus::Joining(why) = node.membership()? else { return None };

    // A blocked server does not recover, and has a finding of its own.
    node.node.blocked.is_none().then(|| {
        let advice = "Keep a proxy running, which recovers the node and lets it vote again";
        Finding::new(Check::Quarantined, Rating::Warning, &node.address, why, advice)
    })
}

/// Reports a node whose identity or membership record conflicts with the configuration.
///
/// If a quorum accepts the configuration, it is correct, and this node only missed a change. The
/// node cannot vote, and the others continue.
pub(super) fn foreign(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let MembershipStatus::Foreign(why) = node.membership()? else { return None };

    let members = group.nodes().filter(|node| node.is_member()).count();
    let has_quorum = Quorum::of(group.nodes().count()).is_some_and(|it| it.reached(members));
    let rating =
        if has_quorum { Rating::Warning } else { group.config.rate_unsafe(Check::Foreign) };

    if let Some(names) = &group.stored.other_names {
        let advice = names_advice(names, &group.config.group);
        return Some(Finding::new(Check::Foreign, rating, &node.address, OTHER_NAMES, advice));
    }

    // The reason has its own remedy.
    let unused = "Until then, the proxy does not use this server";
    let advice = match (node.node.is_wrong_server, has_quorum) {
        (true, true) => unused,
        (true, false) => &format!("{unused}. {STARTING_OVER}"),
        (false, true) => {
            "The other nodes accept this configuration: delete the key redlockd:member on this \
             node so that it rejoins"
        }
        (false, false) => STARTING_OVER,
    };
    Some(Finding::new(Check::Foreign, rating, &node.address, why, advice))
}

fn names_advice(names: &[Arc<str>], group: &str) -> String {
    let setting = format!("set `names = {names:?}` next to nodes.urls");
    // Flags configure only the default group.
    let remedy = if group.is_empty() {
        format!("pass `--nodes-names {}`, or {setting}", shell_quote(&names.join(",")))
    } else {
        format!("{setting} of the group {group}")
    };
    format!(
        "If they are the cluster's own servers, {remedy}. If they are copies, run `redlockd \
         reassign --new-cluster --config FILE`"
    )
}

pub(super) fn no_marker(group: &GroupFacts) -> Option<Finding> {
    let empty = group.nodes().filter(|node| lacks_record(node)).count();
    let mut statuses = group.nodes().filter_map(ServerFacts::membership);
    let has_record = statuses.any(|status| *status != MembershipStatus::None);
    // A blocked server does not recover as the advice describes.
    let has_blocked_server = group.nodes().any(|it| it.node.blocked.is_some());

    (empty > 0 && has_record && !has_blocked_server).then(|| {
        let count = group.nodes().count();
        Finding::new(
            Check::NoMarker,
            Rating::Warning,
            "",
            format!("{empty} of {count} nodes have no membership record (redlockd:member)"),
            "These nodes lost their data or are new. They can vote once a proxy has copied the \
             locks to them from a quorum of the other nodes. If that is not possible, they can \
             vote after limits.max_ttl",
        )
    })
}

/// Returns whether no node among `servers` has a membership record, as in a new cluster.
pub fn has_no_records(servers: &[ServerFacts]) -> bool {
    servers.iter().filter(|server| server.votes).all(lacks_record)
}

/// Returns whether the node is known to have no membership record.
///
/// Returns `false` for a server that is unusable or refuses commands, because its record might not
/// have been read.
fn lacks_record(node: &ServerFacts) -> bool {
    node.node.membership == MembershipStatus::None
        && node.properties().is_some_and(|it| it.is_standalone_primary() && it.refused.is_empty())
}

pub(super) fn server_in_use(node: &ServerFacts) -> Option<Finding> {
    let why = node.node.blocked.as_ref()?;
    let advice = "Until then, this server does not vote";
    Some(Finding::new(Check::ServerInUse, Rating::Warning, &node.address, why, advice))
}

/// Reports an anonymous server that cannot vote. The proxy must still start, because only a running
/// proxy can change the stored policy.
pub(super) fn anonymous(node: &ServerFacts) -> Option<Finding> {
    let advice = node.node.anonymous?.remedy();
    let value = format!("the node cannot vote: {}", AnonymousServerConflict::CAUSE);
    Some(Finding::new(Check::Anonymous, Rating::Warning, &node.address, value, advice))
}

pub(super) fn counter_in_use(group: &GroupFacts) -> Option<Finding> {
    let why = group.stored.counter_conflict.as_ref()?;
    let advice = "Until then, this proxy issues no fencing tokens";
    Some(Finding::new(Check::CounterInUse, Rating::Warning, &group.counter()?.address, why, advice))
}

/// Reports that one proxy's empty key prefix prevents the resyncs of the others.
pub(super) fn empty_prefix(group: &GroupFacts) -> Option<Finding> {
    let prefixes = || group.stored.key_prefixes.iter().chain([&group.config.key_prefix]);
    let is_mixed = prefixes().any(|it| it.is_empty()) && prefixes().any(|it| !it.is_empty());

    is_mixed.then(|| {
        Finding::new(
            Check::EmptyPrefix,
            Rating::Warning,
            "",
            "a proxy has an empty nodes.key_prefix, so no proxy can resync a restarted node",
            "Give that proxy a prefix. Restart no node until this finding ends, about max_ttl plus \
             30 minutes later",
        )
    })
}

/// Reports each setting in effect that differs from the configured one.
pub(super) fn stored_settings(group: &GroupFacts) -> Vec<Finding> {
    // Advice to adopt the file's settings would conflict with the advice to correct the file.
    if group.nodes().any(|node| matches!(node.membership(), Some(MembershipStatus::Foreign(_)))) {
        return Vec::new();
    }

    let label = group.config.group_label();
    let findings = group.stored.differences.iter().enumerate().map(|(index, (value, advice))| {
        // A node list that an operator has set is not left from a trial.
        let may_be_trial = index == 0 && group.stored.has_other_unpinned_list;
        let advice = if may_be_trial { &format!("{advice}. {STARTING_OVER}") } else { advice };
        Finding::new(Check::StoredSetting, Rating::Warning, &label, value, advice)
    });
    findings.collect()
}
