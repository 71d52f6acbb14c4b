//! Restores long holds on a node whose quarantine has ended (protocol section 6).

use futures::future::join_all;
use redlockd_engine::long_hold::Hold;
use redlockd_engine::membership::RecoveringNode;
use redlockd_engine::node_incarnation::NodeSet;
use redlockd_engine::reply::Reply;
use redlockd_engine::resync_writes::ResyncOp;
use tracing::warn;

use super::{NodeRecovery, RecoveryError, check_recovery_reply};
use crate::coordinator::hold_repair::{HOLD_BATCH_SIZE, HoldStore, is_denied};
use crate::node::{Key, Op};

impl NodeRecovery {
    /// Copies every hold that a reachable node has to the recovering node, whether or not that node
    /// can vote. Otherwise the nodes that lost their data would outvote the ones that kept it.
    ///
    /// This covers every key prefix, unless the Redis user may access only this proxy's own.
    pub(super) async fn restore_holds(&self, recovering: &RecoveringNode) -> Result<(), RecoveryError> {
        match self.restore_holds_under(recovering, "").await {
            Err(RecoveryError::Node(why)) if is_denied(&why) => self.restore_holds_under(recovering, &self.key_prefix).await,
            outcome => outcome,
        }
    }

    async fn restore_holds_under(&self, recovering: &RecoveringNode, prefix: &str) -> Result<(), RecoveryError> {
        let (quorum, target) = (self.membership.quorum(), NodeSet::default().with(recovering.node));
        let reachable = quorum.members().filter(|node| self.links[*node].is_up()).fold(target, NodeSet::with);
        let store = HoldStore::open(&self.links, &*self.env, prefix, (quorum, reachable)).await?;
        let mut restored = 0;
        for names in store.names().collect::<Vec<_>>().chunks(HOLD_BATCH_SIZE) {
            let keys = store.keys(names);
            let readings = store.read(&keys).await?;
            let holds: Vec<(&Key, Hold)> =
                keys.iter().zip(&readings).filter_map(|(key, reading)| Some((key, reading.surviving_hold()?))).collect();
            for written in join_all(holds.iter().map(|(key, hold)| self.restore_hold(recovering, key, hold))).await {
                restored += u64::from(written?);
            }
            store.copy_metadata(&store, target, holds.iter().map(|(_, hold)| hold).collect()).await;
        }
        if restored > 0 {
            let link = &self.links[recovering.node];
            link.on_holds_restored(restored);
            warn!(node = %link.address(), holds = restored, "restored long holds without a quorum after a quarantine; \
                 check `redlockd list` for holds that had been cancelled");
        }
        Ok(())
    }

    /// Writes one hold and its index entry. Returns `false` if another program's key is in the way.
    async fn restore_hold(&self, recovering: &RecoveringNode, key: &Key, hold: &Hold) -> Result<bool, RecoveryError> {
        let lesson = ResyncOp::Hold(hold.value.as_str().into(), hold.left_ms);
        match self.ask(recovering.node, Op::Teach { key: key.clone(), mark: recovering.mark.clone(), lesson }).await.0 {
            Reply::Other(_) => return Ok(false),
            reply => check_recovery_reply(reply)?,
        }
        check_recovery_reply(self.ask(recovering.node, Op::update_hold_index(&[(hold.entry(key), hold.left_ms)])).await.0)?;
        Ok(true)
    }
}
