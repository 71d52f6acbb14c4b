//! Restores long holds (lock keys that outlive their leases) on a quarantined node
//! (`docs/design/protocol/recovery.md`, "Quarantine").
//!
//! A quarantined node may not vote until every lease that it could have lost has expired.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use redlockd_engine::membership::RecoveringNode;
use redlockd_engine::mutant;
use redlockd_engine::operations::long_hold::{Hold, LockValuesByNode};
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::voting::reply::NodeErrorKind;
use tracing::{debug, warn};

use super::{NodeRecovery, RETRY_DELAY, RecoveryError};
use crate::coordinator::hold_repair::{HOLD_BATCH_SIZE, HoldStore, is_denied};
use crate::node::operation::CopyPrecondition;
use crate::task::spawn_boxed;

/// Whether a node is still in quarantine when long holds are copied to it.
///
/// Quarantine is the period after data loss during which the node cannot vote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QuarantineStage {
    /// The quarantine is in progress, so leases that the node lost might still be valid.
    Running,
    /// The quarantine has ended, so every lease that the node lost has expired.
    Over,
}

impl QuarantineStage {
    /// Returns the long hold that the recovering node must store at this stage, if any.
    fn hold_to_copy(self, reading: &LockValuesByNode<'_>) -> Option<Hold> {
        match self {
            Self::Running => reading.surviving_copy(),
            Self::Over => reading.surviving_copy().map(Hold::without_lease),
        }
    }
}

impl NodeRecovery {
    fn reachable_nodes(&self) -> NodeSet {
        self.membership
            .quorum()
            .members()
            .filter(|node| self.links[*node].is_up())
            .fold(NodeSet::default(), NodeSet::with)
    }

    /// Starts copying the long holds to each newly quarantined node.
    ///
    /// The nodes that still have the holds might lose their data next. The copy is therefore
    /// repeated whenever the set of reachable nodes changes.
    pub(super) fn save_holds(self: &Arc<Self>) {
        if mutant!("quarantine-copies-holds-late") {
            return;
        }
        if mutant!("quarantine-drops-holds") {
            return;
        }

        for recovering in self.membership.quarantined_nodes() {
            let progress = &self.nodes[recovering.node];
            let copy = Some((recovering.mark.clone(), self.reachable_nodes()));
            if *progress.saved_holds.lock() == copy {
                continue;
            }
            if progress.busy.swap(true, Ordering::Relaxed) {
                continue;
            }

            let this = self.clone();
            spawn_boxed(async move {
                let progress = &this.nodes[recovering.node];
                match this.copy_holds(&recovering, QuarantineStage::Running).await {
                    Ok(_) => *progress.saved_holds.lock() = copy,
                    Err(why) => {
                        let node = this.links[recovering.node].address();
                        debug!(%node, %why, "cannot copy the long holds; retrying");
                        this.env.sleep_until(this.env.now() + RETRY_DELAY).await;
                    }
                }
                progress.busy.store(false, Ordering::Relaxed);
            });
        }
    }

    /// Copies the long holds to a node whose quarantine has ended, or that `resumes` without one.
    ///
    /// Without the copy, the nodes that lost a hold would outvote the ones that kept it.
    pub(super) async fn restore_holds(
        &self,
        recovering: &RecoveringNode,
        resumes: bool,
    ) -> Result<(), RecoveryError> {
        if mutant!("quarantine-drops-holds") {
            return Ok(());
        }

        let stage = if resumes { QuarantineStage::Running } else { QuarantineStage::Over };
        let restored = self.copy_holds(recovering, stage).await?;

        // The only node has just kept its own holds.
        if restored > 0 && self.membership.quorum().listed() > 1 {
            let link = &self.links[recovering.node];
            link.on_holds_restored(restored);
            warn!(node = %link.address(), holds = restored, "restored long holds without a quorum \
                after a data loss; cancelled holds may have reappeared, so check `redlockd list`");
        }
        Ok(())
    }

    /// Copies the long holds from every reachable node, voting or not, to the recovering node.
    /// Returns the number of long holds that it then stores.
    ///
    /// Covers every key prefix, or only this proxy's prefix if the Redis ACL denies access to
    /// others.
    async fn copy_holds(
        &self,
        recovering: &RecoveringNode,
        stage: QuarantineStage,
    ) -> Result<u64, NodeErrorKind> {
        // The only node has no other source. The end of a quarantine still ends the holds' leases.
        if self.membership.quorum().listed() == 1 && stage == QuarantineStage::Running {
            return Ok(0);
        }

        match self.copy_holds_under(recovering, stage, "").await {
            Err(why) if is_denied(&why) => {
                self.copy_holds_under(recovering, stage, &self.key_prefix).await
            }
            outcome => outcome,
        }
    }

    async fn copy_holds_under(
        &self,
        recovering: &RecoveringNode,
        stage: QuarantineStage,
        prefix: &str,
    ) -> Result<u64, NodeErrorKind> {
        let target = NodeSet::default().with(recovering.node);
        let condition = CopyPrecondition::Recovering(recovering.mark.clone());
        let nodes = (self.membership.quorum(), self.reachable_nodes().with(recovering.node));
        let store = HoldStore::open(&self.links, &*self.env, prefix, nodes).await?;

        let mut restored = 0;
        for names in store.names().collect::<Vec<_>>().chunks(HOLD_BATCH_SIZE) {
            let keys = store.keys(names);
            let readings = store.read(&keys).await?;
            let goals: Vec<_> = readings
                .iter()
                .map(|reading| store.goal(stage.hold_to_copy(reading), Some(reading)))
                .collect();

            let outcomes = store.copy(&store, target, &keys, &readings, &goals, &condition).await;
            for (outcome, goal) in outcomes.into_iter().zip(&goals) {
                if let Some(error) = outcome.error {
                    return Err(error);
                }
                // Without an error, a failure means that another program's key is in the way.
                if goal.hold.is_some() && outcome.failures == 0 {
                    restored += 1;
                }
            }
        }
        Ok(restored)
    }
}
