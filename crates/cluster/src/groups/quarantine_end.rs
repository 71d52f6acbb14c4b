//! Ends a group's quarantine for an operator. See `docs/design/protocol/recovery.md`, "Ending a
//! quarantine".

use std::time::Duration;

use redlockd_engine::membership::{MembershipView, QuarantineEnd, ResumptionBlocker};
use redlockd_engine::quorum::NodeIndex;

use super::NodeGroup;

/// How long to wait for nodes that can neither vote nor resume. One that is just reconnecting may
/// store locks that the others have lost.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the chosen nodes have to resume.
const RESUMPTION_TIMEOUT: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a group's quarantine has not ended.
#[derive(Debug)]
pub enum QuarantineEndError {
    /// Too few nodes can resume, so nothing was changed. Contains those that cannot.
    TooFewNodes(Vec<(NodeIndex, ResumptionBlocker)>),
    /// An empty node would resume without these nodes, so nothing was changed.
    Outvoted(Vec<(NodeIndex, ResumptionBlocker)>),
    /// No quorum voted in time. A resumption that has started can still finish.
    TimedOut,
}

impl NodeGroup {
    /// Resumes the fewest quarantined nodes that complete a quorum, and waits until it votes.
    ///
    /// Returns those nodes, which are none if the quorum has needed no resumption.
    pub async fn end_quarantine(&self) -> Result<Vec<NodeIndex>, QuarantineEndError> {
        // An idle proxy may not have noticed a loss that has just happened.
        self.first().probe_records().await;

        let plan = self.plan_quarantine_end().await?;
        let nodes: Vec<NodeIndex> = plan.nodes().collect();
        if nodes.is_empty() {
            return Ok(nodes);
        }

        // Every thread must know the plan, because each reports the resumption to its sessions.
        let env = self.first().env();
        let deadline = env.now() + RESUMPTION_TIMEOUT;
        for state in self.workers.iter().map(|shard| &shard.membership) {
            state.update(|view| view.end_quarantine(&plan, state.since_epoch(deadline)));
        }

        while !self.quorum().reached(self.voting()) {
            if env.now() >= deadline {
                return Err(QuarantineEndError::TimedOut);
            }
            env.sleep_until(env.now() + POLL_INTERVAL).await;
        }
        Ok(nodes)
    }

    async fn plan_quarantine_end(&self) -> Result<QuarantineEnd, QuarantineEndError> {
        let state = self.membership();
        let env = self.first().env();
        let deadline = env.now() + RECONNECT_TIMEOUT;
        loop {
            let now = env.now();
            let decision = state
                .update(|view| decide(view, state.since_epoch(now), now >= deadline).transpose());

            if let Some(decision) = decision {
                return decision;
            }
            env.sleep_until(now + POLL_INTERVAL).await;
        }
    }
}

/// Returns the plan to carry out, or `None` if the proxy should first wait for further nodes.
fn decide(
    view: &MembershipView,
    now: Duration,
    is_wait_over: bool,
) -> Result<Option<QuarantineEnd>, QuarantineEndError> {
    let plan = view.plan_quarantine_end(now);
    let mut blockers = view.resumption_blockers(now);

    let is_needless = plan.as_ref().is_some_and(|plan| plan.nodes().len() == 0);
    if !is_needless && !blockers.is_empty() && !is_wait_over {
        return Ok(None);
    }

    let Some(plan) = plan else { return Err(QuarantineEndError::TooFewNodes(blockers)) };
    blockers.retain(|(node, blocker)| view.outvotes(&plan, *node, blocker));
    if blockers.is_empty() { Ok(Some(plan)) } else { Err(QuarantineEndError::Outvoted(blockers)) }
}
