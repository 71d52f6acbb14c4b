//! Writes the debug log of lock operations: one line for each decision, with the nodes' votes.
//!
//! Callers check [`is_enabled`] first, and format their text in a `#[cold]` function. Logging reads
//! no clock and draws no random number, so it cannot change a simulation's run.
//!
//! Lock names, owner labels and server errors are untrusted text. They appear only in string
//! fields, which the log escapes. A lease appears only as its public ID.

use std::sync::Arc;

use redlock_types::shared_reasons;
use redlockd_engine::lease::LockValue;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::quorum::Quorum;
use redlockd_redis::node::link::NodeLink;
use tracing::{Level, debug};

use super::NoQuorum;

/// Returns whether lock operations are logged. Below the `debug` level, this costs one atomic load.
#[inline]
pub(super) fn is_enabled() -> bool {
    tracing::enabled!(Level::DEBUG)
}

/// The nodes' replies to one operation.
pub(super) struct Votes<'a> {
    pub links: &'a [Arc<NodeLink>],
    pub quorum: Quorum,
    /// A description of each node's reply, in the order of `links`.
    pub replies: Vec<String>,
}

impl Votes<'_> {
    fn describe(&self) -> String {
        let mut votes = Vec::new();
        for (node, (link, reply)) in self.links.iter().zip(&self.replies).enumerate() {
            let mut vote = reply.clone();
            if !self.quorum.includes(node) {
                vote.push_str(" (not counted: the node is not in the node list in effect)");
            }
            votes.push((link.address(), vote));
        }
        shared_reasons::lines(votes).join(" | ")
    }
}

/// Logs an operation that the nodes have voted on. `value` is the lock value of its lease, if any.
#[cold]
pub(super) fn log_votes(
    operation: &'static str,
    name: &str,
    value: Option<&LockValue>,
    outcome: &str,
    votes: &Votes<'_>,
) {
    let lease = value.map(|value| lease_id(value.as_str().as_bytes()).to_string());
    let quorum = format!("{} of {}", votes.quorum.size(), votes.quorum.listed());
    debug!(name, lease, outcome, quorum, votes = votes.describe(), "{operation}");
}

/// Logs a decision that has no votes of its own.
#[cold]
pub(super) fn log_decision(operation: &'static str, name: &str, outcome: &str) {
    debug!(name, outcome, "{operation}");
}

/// Logs a decision about the request of the caller `owner`, which has no votes of its own.
#[cold]
pub(super) fn log_request(operation: &'static str, name: &str, owner: Option<&str>, outcome: &str) {
    debug!(name, owner, outcome, "{operation}");
}

/// Lists the nodes of a quorum error with their replies.
pub(super) fn describe_nodes(error: &NoQuorum) -> String {
    shared_reasons::lines(error.nodes.iter().map(|node| (&node.node, node.message.as_str())))
        .join(" | ")
}
