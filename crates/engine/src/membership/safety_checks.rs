//! The preflight checks that a running proxy keeps enforcing, and the facts that they need.
//!
//! See `docs/design/protocol/membership.md`, "Preflight checks".

use std::sync::Arc;
use std::time::Duration;

use super::MembershipView;
use super::preflight::{EVICTION, REPLICATION_ID, UNFENCED_PRIMARY};
use super::replicas::ReplicaState;
use super::unsafe_server::EvictionSettings;
use crate::quorum::NodeIndex;

/// A protection that lasts while the proxy runs, unless `allow_unsafe` has its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SafetyCheck {
    /// A server that can evict a lock unnoticed grants none.
    Eviction,
    /// A server that can fail over unnoticed grants no lock.
    ReplicationId,
    /// Servers whose replicas may all have been promoted do not vote.
    UnfencedPrimary,
}

impl SafetyCheck {
    /// Every check.
    pub const ALL: [Self; 3] = [Self::Eviction, Self::ReplicationId, Self::UnfencedPrimary];

    /// Returns the check's name in findings and in `allow_unsafe`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Eviction => EVICTION,
            Self::ReplicationId => REPLICATION_ID,
            Self::UnfencedPrimary => UNFENCED_PRIMARY,
        }
    }
}

/// The fields of a server's `INFO` that the safety checks read on every probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerState {
    /// The settings that decide which keys a full server evicts.
    pub eviction: EvictionSettings,
    /// The server's replicas.
    pub replicas: ReplicaState,
}

impl MembershipView {
    /// Makes this view enforce `checks`. Call this before the first connection.
    pub fn enforce(&mut self, checks: impl IntoIterator<Item = SafetyCheck>) {
        self.enforced_checks = checks.into_iter().collect();
    }

    /// Records what a new connection has read with `CONFIG GET`. Call this after
    /// [`Self::on_connected`], and before [`Self::on_server_state`].
    pub fn on_settings(
        &mut self,
        node: NodeIndex,
        refuses_config: bool,
        eviction_policy: Option<Arc<str>>,
    ) {
        let safety = self.nodes[node].safety_mut();
        safety.refuses_config = refuses_config;
        safety.policy_at_connect = eviction_policy;
    }

    /// Applies the safety checks to the reply to a probe that was sent at `sent`.
    pub fn on_server_state(&mut self, node: NodeIndex, state: &ServerState, sent: Duration) {
        self.on_replicas(node, &state.replicas, sent);
        self.review_hazard(node, &state.eviction);
    }

    pub(super) fn enforces(&self, check: SafetyCheck) -> bool {
        self.enforced_checks.contains(&check)
    }

    /// Returns whether neither this proxy's configuration nor the nodes have chosen `resume`, which
    /// accepts what the safety checks prevent.
    #[inline]
    pub fn relies_on_wait(&self) -> bool {
        self.policy.is_configured_with_wait() && !self.policy.is_resume_stored()
    }
}
