//! Enforces the timeouts of a call, and lets operations wait for a late reply that they need.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use redlockd_engine::voting::reply::NodeErrorKind;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::late_replies::{GroupResponsiveness, LateReplyPolicy};
use super::operation_queue::{QueueEntry, Reachability};
use super::{CallTimeoutState, NodeLink, STALL_GRACE};
use crate::node::{BatchReplies, ConnectionError, LinkError};

/// How often per call timeout an overdue call checks which operations have waited long enough.
const CHECKS_PER_TIMEOUT: u32 = 20;

impl NodeLink {
    /// Lets operations wait for a late reply from any of `links`, if the others form no responsive
    /// quorum.
    pub fn form_group(links: &[Arc<Self>]) {
        let group = GroupResponsiveness::new(links.len());
        for (node, link) in links.iter().enumerate() {
            link.queue.late_replies.get_or_init(|| LateReplyPolicy {
                group: group.clone(),
                node,
                membership: link.membership.clone(),
                call_timeout: link.timing.call_timeout,
            });
            link.publish_responsiveness();
        }
    }

    pub(super) fn publish_responsiveness(&self) {
        if let Some(policy) = self.queue.late_replies.get() {
            policy.set_responsive(self.can_serve(), self.env.now());
        }
    }

    /// Returns whether the other nodes have lacked a responsive quorum at any time after `since`.
    pub(super) fn is_needed(&self, since: Instant) -> bool {
        self.queue.late_replies.get().is_some_and(|policy| policy.is_needed(since))
    }

    /// Waits for the call that carries `batch`. Returns whether it timed out, and its result.
    ///
    /// Runs `on_timeout` at the call timeout, and from then on fails the operations that wait no
    /// longer. Reports the connection as closed at the `reconnect_after` timeout.
    pub(super) async fn wait_for(
        &self,
        mut call: BoxFuture<'_, Result<BatchReplies, ConnectionError>>,
        batch: &[QueueEntry],
        sent_at: Instant,
        on_timeout: impl Fn(),
    ) -> (CallTimeoutState, Result<BatchReplies, ConnectionError>) {
        let mut deadline = sent_at + self.timing.call_timeout;
        let mut stage = CallTimeoutState::Fresh;
        let mut waiting = Vec::new();

        loop {
            // Biased, so that a reply that has arrived wins over an expired timer.
            tokio::select! {
                biased;
                outcome = &mut call => return (stage, outcome),
                () = self.env.sleep_until(deadline) => {}
            }

            let now = self.env.now();
            if stage == CallTimeoutState::Fresh && now > deadline + STALL_GRACE {
                stage = CallTimeoutState::Stalled;
                deadline = now + STALL_GRACE;
                continue;
            }
            if stage != CallTimeoutState::Overdue {
                stage = CallTimeoutState::Overdue;
                waiting.extend(batch);
                on_timeout();
            }
            self.fail_unless_waiting(&mut waiting, now);

            let replace_at = sent_at + self.timing.reconnect_after;
            if deadline == replace_at {
                let timeout = self.describe_timeout(self.timing.reconnect_after);
                let error = LinkError::reply_timeout(format_args!("{timeout}; reconnecting"));
                return (stage, Err(error.into()));
            }
            deadline = replace_at
                .min(now + STALL_GRACE.max(self.timing.call_timeout / CHECKS_PER_TIMEOUT));
        }
    }

    pub(super) fn on_call_timeout(&self) {
        self.failed_calls.fetch_add(1, Ordering::Relaxed);

        // One pause of the server delays all overlapping calls, but counts as one timeout.
        if self.is_up() {
            self.consecutive_timeouts.fetch_add(1, Ordering::Relaxed);
        }
        self.set_reach(Reachability::Silent);
        self.call_timed_out.notify_waiters();
    }

    /// Returns whether a call has timed out and is still unanswered.
    pub fn is_overdue(&self) -> bool {
        self.queue.reach() == Reachability::Silent
    }

    /// Returns a future that completes at the first timeout of a call from now on.
    pub fn next_timeout(&self) -> Notified<'_> {
        self.call_timed_out.notified()
    }

    /// Fails the operations in `sent` and in the queue that wait no longer, and removes them.
    fn fail_unless_waiting(&self, sent: &mut Vec<&QueueEntry>, now: Instant) {
        for entry in sent.extract_if(.., |entry| !self.queue.waits_for_late_reply(entry, now)) {
            self.fail_entry(entry, &NodeErrorKind::Timeout(self.timing.call_timeout), true);
        }
        if self.queue.reach() == Reachability::Silent {
            self.queue.set_reach(Reachability::Silent, now);
        }
    }
}
