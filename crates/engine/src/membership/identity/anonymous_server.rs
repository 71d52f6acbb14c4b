//! Decides whether a server may vote although its `INFO` does not identify its process
//! (`docs/design/protocol/membership.md`, "Servers that hide their identity").

use std::fmt;

use crate::membership::{FencingCounterKind, MembershipView, SettingsError};
use crate::nodes::membership_record::ANONYMOUS;
use crate::nodes::node_identity::DataLossPolicy;
use crate::quorum::NodeIndex;

/// A setting that relies on the detection of restarts, which an anonymous server prevents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnonymousServerConflict {
    /// The proxy's configuration lists another node.
    SeveralNodes,
    /// A counter server issues the tokens, so the node would have to keep the token blocks.
    CounterServer,
    /// The proxy is configured with `wait`, and no policy is stored.
    ConfiguredWait,
    /// The server stores `wait`.
    StoredWait,
}

impl AnonymousServerConflict {
    /// The description of an anonymous server in messages.
    pub const CAUSE: &str = "the server's INFO lacks run_id, role or uptime_in_seconds, so the \
        proxy cannot detect that it has lost locks";

    /// Returns the action that ends the conflict.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::SeveralNodes => "Use it as the only node under `resume`, or use another server",
            Self::CounterServer => "Remove fencing.url, so that the node issues the fencing tokens",
            Self::ConfiguredWait => {
                "If a rare second holder is acceptable, start the proxy with \
                 `--nodes-on-data-loss resume`"
            }
            Self::StoredWait => {
                "If a rare second holder is acceptable, run `redlockd nodes on-data-loss resume`"
            }
        }
    }
}

impl fmt::Display for AnonymousServerConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", Self::CAUSE, self.remedy())
    }
}

impl MembershipView {
    fn is_anonymous(&self, node: NodeIndex) -> bool {
        *self.nodes[node].process().run_id == *ANONYMOUS
    }

    /// Returns the setting that keeps this proxy from using any anonymous server, if there is one.
    pub fn excludes_anonymous_servers(&self) -> Option<AnonymousServerConflict> {
        if self.nodes.len() > 1 {
            return Some(AnonymousServerConflict::SeveralNodes);
        }
        if self.cluster.counter == FencingCounterKind::Designated {
            return Some(AnonymousServerConflict::CounterServer);
        }
        None
    }

    /// Returns the reason why the node's anonymous server must not vote, or `None` if it may vote or
    /// is not anonymous.
    pub fn anonymous_server_conflict(&self, node: NodeIndex) -> Option<AnonymousServerConflict> {
        if !self.is_anonymous(node) {
            return None;
        }
        if let Some(conflict) = self.excludes_anonymous_servers() {
            return Some(conflict);
        }

        match self.data_loss_policy() {
            DataLossPolicy::Resume => None,
            _ if self.record(node).is_some() => Some(AnonymousServerConflict::StoredWait),
            _ => Some(AnonymousServerConflict::ConfiguredWait),
        }
    }

    /// Checks that the only node would keep its vote under `policy`.
    pub fn check_policy(&self, policy: DataLossPolicy) -> Result<(), SettingsError> {
        if policy == DataLossPolicy::Wait && self.is_anonymous(0) {
            return Err(SettingsError::Anonymous(self.cluster.nodes[0].clone()));
        }
        Ok(())
    }
}
