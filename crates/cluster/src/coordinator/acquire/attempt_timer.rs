//! Limits how long an acquire attempt waits for its votes and its fencing token.

use futures::future::{BoxFuture, Either, select};
use redlockd_engine::lease::validity::vote_timeout;
use redlockd_engine::voting::round::QuorumFailure;
use redlockd_redis::node::link::STALL_GRACE;
use tokio::time::Instant;

use super::vote_collector::VoteCollector;

/// The timer of one attempt. Both waits share it, because a second timer would slow every grant.
pub(super) struct AttemptTimer<'a> {
    collector: &'a VoteCollector,
    sleep: BoxFuture<'static, ()>,
    votes_end: Instant,
    stage: VoteStage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum VoteStage {
    /// The attempt is waiting for votes.
    Open,
    /// The attempt is waiting briefly past its timeout, to count replies that are still unread.
    ///
    /// This happens if the timeout fired late because the proxy stalled.
    Stalled,
    /// Voting has ended. The attempt might still be waiting for its fencing token.
    Closed,
}

impl<'a> AttemptTimer<'a> {
    pub(super) fn start(collector: &'a VoteCollector) -> Self {
        let votes_end = collector.started + vote_timeout(collector.ttl);
        let sleep = collector.coordinator.env.sleep_until(votes_end);
        Self { collector, sleep, votes_end, stage: VoteStage::Open }
    }

    /// Waits until a quorum has granted the lock. Fails once it cannot, or the votes time out.
    pub(super) async fn await_quorum(&mut self) -> Result<(), QuorumFailure> {
        let decision = &self.collector.decision;
        while self.stage != VoteStage::Closed {
            // The decision is polled first, so that replies already received count.
            if let Either::Left((decision, _)) = select(decision.take(), &mut self.sleep).await {
                return decision;
            }
            self.on_timer();
        }
        decision.take().await
    }

    /// Waits until the time for votes and half of the TTL have passed.
    pub(super) async fn await_half_ttl(&mut self) {
        while self.stage != VoteStage::Closed {
            (&mut self.sleep).await;
            self.on_timer();
        }

        let VoteCollector { coordinator, started, ttl, .. } = self.collector;
        coordinator.env.sleep_until(*started + ttl.as_duration() / 2).await;
    }

    /// Extends or ends the time for votes.
    fn on_timer(&mut self) {
        let collector = self.collector;
        let env = &collector.coordinator.env;
        let now = env.now();
        let due = collector.started + collector.lock().round.timeout(collector.ttl);

        if now < due {
            let step = collector.lock().round.on_slow_replies();
            collector.advance(step);
            self.votes_end = due;
            self.sleep = env.sleep_until(due);
        } else if self.stage == VoteStage::Open && now > self.votes_end + STALL_GRACE {
            // The timer fired late, so this proxy stalled. Replies may be unread in the sockets.
            self.stage = VoteStage::Stalled;
            self.sleep = env.sleep_until(now + STALL_GRACE);
        } else {
            self.stage = VoteStage::Closed;
            let step = collector.lock().round.on_timeout();
            collector.advance(step);
        }
    }
}
