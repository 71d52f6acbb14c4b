//! Keeps a server from granting new locks while it can lose one unnoticed.
//!
//! Its votes still count for renewals, releases and recoveries, because a mistake in one setting
//! must not end the running jobs. See `docs/design/protocol/membership.md`, "Unsafe servers".

use std::fmt;
use std::sync::Arc;

use super::{MembershipView, SafetyCheck};
use crate::nodes::membership_record::ANONYMOUS;
use crate::quorum::NodeIndex;

/// A way in which a server can lose a lock unnoticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hazard {
    /// The server can evict the evidence of an eviction, or does not report evictions.
    HiddenEviction,
    /// The server may have replicas, and reports no replication ID.
    HiddenFailover,
}

impl fmt::Display for Hazard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HiddenEviction => {
                "the server grants no new locks, because its maxmemory-policy can evict them \
                 unnoticed. Set that to noeviction or volatile-lru, or maxmemory to 0"
            }
            Self::HiddenFailover => {
                "the server grants no new locks, because it reports no master_replid and may fail \
                 over unnoticed. Run `redlockd check` for the remedies"
            }
        })
    }
}

/// The settings that decide which keys a full server evicts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionSettings {
    /// The `maxmemory-policy`, or `None` if the server does not report it.
    pub policy: Option<Arc<str>>,
    /// Whether `maxmemory` is set, or is not reported.
    pub has_memory_limit: bool,
    /// Whether `INFO` has the field `evicted_keys`.
    pub reports_evictions: bool,
}

impl EvictionSettings {
    /// Returns whether the server can evict a lock without leaving evidence. `fallback_policy`
    /// applies if [`Self::policy`] is unknown.
    pub fn can_evict_unnoticed(&self, fallback_policy: Option<&str>) -> bool {
        let Some(policy) = self.policy.as_deref().or(fallback_policy) else { return false };
        // The keys that record evictions have no expiry, so a `volatile-*` policy spares them.
        let is_detectable = policy.starts_with("volatile-") && self.reports_evictions;
        self.has_memory_limit && policy != "noeviction" && !is_detectable
    }
}

/// One connection's knowledge of whether its server is safe.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerSafety {
    pub refuses_config: bool,
    /// The `maxmemory-policy` for servers that report it only to `CONFIG GET`.
    pub policy_at_connect: Option<Arc<str>>,
    /// The hazard that the last probe has found, whatever the data loss policy.
    hazard: Option<Hazard>,
}

impl MembershipView {
    pub(super) fn review_hazard(&mut self, node: NodeIndex, eviction: &EvictionSettings) {
        let known = &self.nodes[node];
        let safety = &known.connection().safety;
        let hides_evictions = eviction.can_evict_unnoticed(safety.policy_at_connect.as_deref());
        // An anonymous server has no vote at all under `wait`.
        let hides_failovers = *known.process().run_id != *ANONYMOUS
            && known.process().replication.current().hides_failovers(safety.refuses_config);

        let hazard = if hides_evictions && self.enforces(SafetyCheck::Eviction) {
            Some(Hazard::HiddenEviction)
        } else if hides_failovers && self.enforces(SafetyCheck::ReplicationId) {
            Some(Hazard::HiddenFailover)
        } else {
            None
        };
        self.nodes[node].safety_mut().hazard = hazard;

        let is_safe = self.hazard(node).is_none();
        self.nodes[node].has_been_safe |= is_safe;
    }

    /// Returns why the node's votes count for no acquire or handover, or `None` if they count.
    #[inline]
    pub fn hazard(&self, node: NodeIndex) -> Option<Hazard> {
        self.nodes[node].connection().safety.hazard.filter(|_| self.relies_on_wait())
    }

    /// Returns whether any probe of this view has found the node without a [hazard](Self::hazard).
    pub fn has_been_safe(&self, node: NodeIndex) -> bool {
        self.nodes[node].has_been_safe
    }
}
