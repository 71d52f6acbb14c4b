//! Rules about nodes that can evict locks.

use super::check::Check;
use super::facts::{GroupFacts, ServerFacts};
use super::finding::{Finding, Rating};
use crate::nodes::node_identity::DataLossPolicy;

pub(super) fn unknown_policy(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    if node.properties()?.eviction.is_some() {
        return None;
    }

    let (rating, advice) = if group.accepts_lost_locks(node) {
        (
            Rating::AcceptedWarning,
            "An evicted lock can be granted again. Turn eviction off in the service's settings, if \
             it has any",
        )
    } else {
        (Rating::Warning, "Verify that maxmemory-policy is noeviction, or allow CONFIG GET")
    };
    let value = "neither INFO nor CONFIG GET reports maxmemory-policy, so it is unknown whether \
        keys are evicted";
    Some(Finding::new(Check::UnknownEvictionPolicy, rating, &node.address, value, advice))
}

/// Reports a node that can evict locks. That is unsafe only if the proxy must detect every lost
/// lock, and might not.
pub(super) fn eviction(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let policy = node.properties()?.eviction.as_deref().filter(|it| *it != "noeviction")?;

    let warning =
        if group.accepts_lost_locks(node) { Rating::AcceptedWarning } else { Rating::Warning };
    let unsafe_rating = if group.config.allows(Check::Eviction) {
        Rating::Allowed
    } else if group.stored.shows_earlier_use {
        Rating::Enforced
    } else {
        Rating::Refused
    };

    let (rating, advice) = match node.tests().map(|tests| &tests.state.eviction) {
        None => (
            unsafe_rating,
            "Set maxmemory-policy to noeviction: evicting a key silently drops a lock",
        ),
        Some(settings) if !settings.has_memory_limit => return None,
        Some(settings)
            if group.forbids_lost_locks() && settings.can_evict_unnoticed(Some(policy)) =>
        {
            (
                unsafe_rating,
                "Set maxmemory-policy to noeviction or volatile-lru, or maxmemory to 0: this \
                 policy can also evict the keys with which the proxy detects a lost lock",
            )
        }
        Some(_) if group.stored.policy == DataLossPolicy::Resume => (
            warning,
            "Locking continues under `resume`, but an evicted lock can be granted again. To \
             prevent that, set maxmemory-policy to noeviction",
        ),
        Some(_) => (
            warning,
            "Keep the server below maxmemory, or set maxmemory-policy to noeviction: the proxy \
             treats each eviction like a restart. CONFIG RESETSTAT can hide an eviction",
        ),
    };
    let value = format!("maxmemory-policy is {policy}");
    Some(Finding::new(Check::Eviction, rating, &node.address, value, advice))
}

/// Reports that a change from `resume` to the configured `wait` would start a recovery.
pub(super) fn evicted_keys(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let changes_to_wait = group.stored.policy == DataLossPolicy::Resume
        && group.config.policy == DataLossPolicy::Wait;
    let detects_evictions = !group.config.allows(Check::Eviction);

    (changes_to_wait && detects_evictions && node.tests()?.has_new_evictions).then(|| {
        Finding::new(
            Check::EvictedKeys,
            Rating::Warning,
            &node.address,
            "the server has evicted keys under `resume`, so it recovers after a change to `wait`",
            "Change the policy while no job runs. On the only node or a majority, that recovery is \
             a quarantine, which stops locking and ends running jobs",
        )
    })
}
