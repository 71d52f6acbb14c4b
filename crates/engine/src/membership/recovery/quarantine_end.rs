//! Chooses the nodes that resume when an operator ends a quarantine.
//!
//! See `docs/design/protocol/recovery.md`, "Ending a quarantine".

use std::time::Duration;

use super::state::EndedQuarantine;
use crate::membership::phase::Phase;
use crate::membership::{MembershipView, VoteStatus};
use crate::nodes::membership_record::{FencingCounterKind, RecordedRecovery, RecoveryReason};
use crate::quorum::NodeIndex;

/// The age that a recovery must have before its node resumes beside a counter server, in
/// milliseconds. It lets the clock pass the last three token blocks, which may all be lost.
const TOKEN_BLOCK_WAIT_MS: u64 = 3_000;

/// The nodes that complete a quorum by resuming, each with its recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuarantineEnd(Vec<(NodeIndex, RecordedRecovery)>);

impl QuarantineEnd {
    /// Returns the nodes that resume. There are none if a quorum needs no resumption.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = NodeIndex> {
        self.0.iter().map(|(node, _)| *node)
    }
}

/// The reason why a node without a vote cannot resume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResumptionBlocker {
    /// The proxy has no usable connection to the node. Its server may be loading its data.
    Unreachable,
    /// The node's old server may still grant locks. Contains the remaining delay, or `None` if it
    /// lasts until more nodes are reachable.
    OldServer(Option<Duration>),
    /// The node waits after a clock step, is unfit, or has yet to start its recovery.
    Status(VoteStatus),
}

impl MembershipView {
    /// Chooses the fewest quarantined nodes that complete a quorum. Returns `None` if too few can
    /// resume.
    pub fn plan_quarantine_end(&self, now: Duration) -> Option<QuarantineEnd> {
        let quorum = self.list_quorum();
        if self.has_voting_quorum(quorum) {
            return Some(QuarantineEnd::default());
        }

        let mut candidates = Vec::new();
        for node in self.members() {
            if let Ok(recovery) = self.resumable_recovery(node, now) {
                candidates.push((node, recovery));
            }
        }

        // Empty nodes come last, or they would outvote a node that still stores a lock. The names
        // make all proxies choose the same nodes.
        candidates.sort_by_key(|(node, _)| {
            let mut is_empty = self.is_empty(*node);
            let mut was_empty = self.nodes[*node].recovery.was_empty();
            if mutant!("command-prefers-no-node") {
                (is_empty, was_empty) = (false, false);
            }
            (is_empty, was_empty, &self.cluster.nodes[*node])
        });

        let needed = quorum.size().saturating_sub(self.voters_in(quorum).count());
        if candidates.len() < needed {
            return None;
        }
        if !mutant!("command-resumes-every-node") {
            candidates.truncate(needed);
        }

        // The second of two nodes can be resynced without a quorum.
        candidates.retain(|(node, _)| !self.can_resync(*node));
        let recoveries = candidates.into_iter().map(|(node, it)| (node, it.clone()));
        Some(QuarantineEnd(recoveries.collect()))
    }

    /// Returns the listed nodes that neither vote nor can resume.
    pub fn resumption_blockers(&self, now: Duration) -> Vec<(NodeIndex, ResumptionBlocker)> {
        let quorum = self.list_quorum();
        let votes = |node| self.voters_in(quorum).any(|voter| voter == node);
        self.members()
            .filter(|node| !votes(*node))
            .filter_map(|node| Some((node, self.resumable_recovery(node, now).err()?)))
            .collect()
    }

    /// Returns whether `plan` could lead to a second grant of a lock that some node still stores,
    /// because `node` cannot resume yet.
    ///
    /// A quorum without an empty node stores every lock that a quorum has granted.
    pub fn outvotes(
        &self,
        plan: &QuarantineEnd,
        node: NodeIndex,
        blocker: &ResumptionBlocker,
    ) -> bool {
        let lacks_locks = |node| self.is_empty(node) || self.nodes[node].recovery.was_empty();
        let may_return_with_data = match blocker {
            // Such a node can return with locks, or with a vote that joins those of the empty nodes.
            ResumptionBlocker::Unreachable
            | ResumptionBlocker::Status(VoteStatus::Standby(_) | VoteStatus::Unfit(_)) => {
                !mutant!("command-passes-over-an-unreachable-node")
            }
            ResumptionBlocker::OldServer(_) | ResumptionBlocker::Status(_) => !lacks_locks(node),
        };
        may_return_with_data && plan.nodes().any(lacks_locks)
    }

    fn is_empty(&self, node: NodeIndex) -> bool {
        matches!(
            self.phase(node),
            Phase::LostData(RecoveryReason::Missing) | Phase::Recovering(RecoveryReason::Missing)
        )
    }

    fn resumable_recovery(
        &self,
        node: NodeIndex,
        now: Duration,
    ) -> Result<&RecordedRecovery, ResumptionBlocker> {
        if !self.nodes[node].is_reachable() {
            return Err(ResumptionBlocker::Unreachable);
        }

        let has_lost_data = matches!(
            self.phase(node),
            Phase::Recovering(RecoveryReason::Missing | RecoveryReason::Restarted)
        );
        let Some(recovery) = self.writable_recovery(node).filter(|_| has_lost_data) else {
            return Err(ResumptionBlocker::Status(self.vote_status(node, now)));
        };
        if mutant!("command-ignores-the-old-server") {
            return Ok(recovery);
        }

        if recovery.awaits_old_server() {
            return Err(ResumptionBlocker::OldServer(None));
        }
        match recovery.since_ms.saturating_sub(self.now_ms(node, now)) {
            0 => Ok(recovery),
            left_ms => Err(ResumptionBlocker::OldServer(Some(Duration::from_millis(left_ms)))),
        }
    }

    /// Lets the nodes of `plan` resume, if they can start to before `deadline`.
    pub fn end_quarantine(&mut self, plan: &QuarantineEnd, deadline: Duration) {
        let quarantine_ms = self.quarantine_ms();
        for (node, known) in self.nodes.iter_mut().enumerate() {
            let chosen = plan.0.iter().find(|(other, _)| *other == node);
            known.recovery.end_quarantine(chosen.map(|(_, recovery)| EndedQuarantine {
                recovery_id: recovery.recovery_id.clone(),
                deadline,
                regular_end_ms: recovery.since_ms.saturating_add(quarantine_ms),
            }));
        }
    }

    /// Returns whether an operator has ended the quarantine of the node's current recovery.
    pub(in crate::membership) fn is_quarantine_ended(&self, node: NodeIndex) -> bool {
        let ended_id = self.nodes[node].recovery.ended().map(|ended| &ended.recovery_id);
        if mutant!("command-covers-later-losses") {
            return ended_id.is_some() && self.recovery_of(node).is_some();
        }
        self.recovery_of(node).is_some_and(|recovery| ended_id == Some(&recovery.recovery_id))
    }

    /// Returns whether an operator's command lets the node start its resumption now.
    pub(in crate::membership) fn resumes_by_command(&self, node: NodeIndex) -> bool {
        self.is_command_in_effect(node) && !self.awaits_token_blocks(node)
    }

    /// Returns whether an operator has ended the node's quarantine, and the command has not timed
    /// out.
    pub(in crate::membership) fn is_command_in_effect(&self, node: NodeIndex) -> bool {
        let known = &self.nodes[node];
        self.is_quarantine_ended(node)
            && known.recovery.ended().is_some_and(|ended| known.last_reply_at() < ended.deadline)
    }

    /// Returns whether a lost token block may still be ahead of the node's clock.
    fn awaits_token_blocks(&self, node: NodeIndex) -> bool {
        if mutant!("command-outruns-token-blocks") {
            return false;
        }
        self.cluster.counter == FencingCounterKind::Designated
            && self.incarnation_age_ms(node) < TOKEN_BLOCK_WAIT_MS
    }
}
