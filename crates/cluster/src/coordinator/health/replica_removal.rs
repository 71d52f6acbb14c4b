//! Lets an operator remove a node's last replica for good.

use redlockd_engine::membership::ReplicaFlagAction;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::Operation;
use redlockd_redis::node::reserved_keys::RECORD_KEY;

use crate::coordinator::Coordinator;
use crate::coordinator::fanout::ask;

impl Coordinator {
    /// Deletes the replica flag of `node` if it has lost its replica. Returns whether it had, or
    /// `None` if the node has not confirmed the deletion.
    pub(crate) async fn forget_lost_replica(&self, node: NodeIndex) -> Option<bool> {
        let link = &self.links[node];
        // The replica may have stopped since the last probe.
        ask(link, Operation::Replication { key: RECORD_KEY.into() }, &*self.env).await;
        if link.status().lost_replica.is_none() {
            return Some(false);
        }

        let clear = Operation::replica_flag(ReplicaFlagAction::Clear);
        let (reply, _) = ask(link, clear, &*self.env).await;
        matches!(reply, Reply::ReplicaFlag(flag) if flag.is_empty()).then_some(true)
    }
}
