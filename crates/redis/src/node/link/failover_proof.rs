//! Queries the demoted primary of a slot node for the proof that its failover has lost nothing
//! (`docs/design/protocol/topologies.md`, "Slot nodes").

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::membership::{ReplicationReport, UnprovenFailover};
use redlockd_engine::nodes::membership_record::MembershipRecord;
use redlockd_engine::voting::reply::Reply;
use tracing::warn;

use super::NodeLink;
use super::operation_queue::Reachability;
use crate::node::membership::MembershipHandle;
use crate::node::reserved_keys::RECORD_KEY;
use crate::node::{BatchRoundTripLimit, Connection, Operation};

/// The time for which a proxy waits for its own or another proxy's proof.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl NodeLink {
    /// Waits for a proof that the promoted server has all data of its predecessor. `text` is the
    /// membership record on that server. Returns whether this proxy stored a proof.
    pub(super) async fn await_failover_proof(
        &self,
        membership: &MembershipHandle,
        connection: &dyn Connection,
        mut text: Arc<str>,
    ) -> Result<bool, Reachability> {
        if !membership.update(|view, _| view.accepts_failover_proof()) {
            return Ok(false);
        }

        let deadline = self.env.now() + PROOF_TIMEOUT;
        let mut reason = UnprovenFailover::Unreachable;
        while let Some(record) = MembershipRecord::parse(&text) {
            let new = self
                .call_before_use(async {
                    Ok(self.read_replication(membership, connection, None).await)
                })
                .await?;
            let Some(new) = new.filter(|new| new.may_succeed(&record)) else { break };

            let old = tokio::select! {
                biased;
                () = self.env.sleep_until(deadline) => {
                    warn!(node = %self.address, %reason, "the failover counts as data loss");
                    break;
                }
                old = self.read_replication(membership, connection, Some(record.run_id)) => old,
            };
            let proof = old.ok_or(UnprovenFailover::Unreachable).and_then(|old| {
                membership
                    .update(|view, node| view.prove_lossless_failover(node, &text, &old, &new))
            });
            reason = proof.as_ref().err().copied().unwrap_or(UnprovenFailover::NotStored);
            let change = proof.ok();
            if change.is_none() {
                self.env.sleep_until(self.env.now() + RETRY_INTERVAL).await;
            }

            // An empty call reads the record, which shows another proxy's proof.
            let op = change.map(|change| Operation::Record { key: RECORD_KEY.into(), change });
            let batch = Vec::from_iter(&op);
            let call = connection.execute(&batch, BatchRoundTripLimit::OneRoundTrip);
            let replies = self.call_before_use(call).await?;

            match replies.replies.first() {
                Some(Reply::Yes) => {
                    self.observer.on_lossless_failover();
                    return Ok(true);
                }
                // `min-replicas-to-write` refuses the write until the old primary is online.
                Some(_) => self.env.sleep_until(self.env.now() + RETRY_INTERVAL).await,
                None => {}
            }
            text = replies.record;
        }
        Ok(false)
    }

    /// Reads the replication state of the connected server, or of its predecessor with the `run_id`
    /// in `server`.
    async fn read_replication(
        &self,
        membership: &MembershipHandle,
        connection: &dyn Connection,
        server: Option<Arc<str>>,
    ) -> Option<ReplicationReport> {
        let sent = membership.elapsed(self.env.now());
        let info = connection.slot_server_info(server).await?;
        ReplicationReport::parse(&info, sent, membership.elapsed(self.env.now()))
    }
}
