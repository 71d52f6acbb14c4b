//! Tracks which nodes of a group are responsive, for the rules of [`late_reply`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::voting::late_reply;
use tokio::time::Instant;

use crate::node::Operation;
use crate::node::membership::MembershipHandle;

/// The state that the links of one group share. A counter server is a group of its own.
pub(super) struct GroupResponsiveness {
    /// The time since which each node has voted without a timeout.
    since: Mutex<Vec<Option<Instant>>>,
    /// The quorum for links that track no membership.
    fixed_quorum: Quorum,
}

impl GroupResponsiveness {
    pub(super) fn new(nodes: usize) -> Arc<Self> {
        let fixed_quorum = Quorum::of(nodes).expect("a group has a valid number of nodes");
        Arc::new(Self { since: Mutex::new(vec![None; nodes]), fixed_quorum })
    }
}

/// One node's view of its group, which decides whether operations wait for its late replies.
pub(super) struct LateReplyPolicy {
    pub group: Arc<GroupResponsiveness>,
    pub node: NodeIndex,
    pub membership: Option<MembershipHandle>,
    pub call_timeout: Duration,
}

impl LateReplyPolicy {
    pub(super) fn set_responsive(&self, is_responsive: bool, now: Instant) {
        let since = &mut self.group.since.lock()[self.node];
        *since = if is_responsive { since.or(Some(now)) } else { None };
    }

    /// Returns whether an operation that started at `started` may need this node's reply.
    pub(super) fn is_needed(&self, started: Instant) -> bool {
        let listed = self.membership.as_ref().map(MembershipHandle::quorum);
        let quorum = listed.unwrap_or(self.group.fixed_quorum);
        late_reply::is_needed(self.node, quorum, &self.group.since.lock(), started)
    }

    /// Returns whether `op` keeps waiting, although a call to this node has timed out.
    pub(super) fn waits(&self, op: &Operation, started: Instant, now: Instant) -> bool {
        let deadline = started + late_reply::max_wait(self.call_timeout, op.granted_ttl());
        now < deadline && self.is_needed(started)
    }
}
