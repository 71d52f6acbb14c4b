//! Delivers a node's replies to their handlers. Discards lock grants from a node that is currently
//! excluded from the quorum.

use std::mem::discriminant;
use std::sync::atomic::Ordering;

use redlockd_engine::membership::VoteStatus;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use tokio::time::Instant;

use super::operation_queue::{QueueEntry, Reachability};
use super::{CallTimeoutState, NodeLink};
use crate::node::membership::VoteEligibility;
use crate::node::reserved_keys::RECORD_KEY;
use crate::node::{BatchReplies, Operation, ReplyMetadata};

impl NodeLink {
    pub(super) fn record_response(&self, stage: CallTimeoutState, sent_at: Instant) {
        if stage != CallTimeoutState::Overdue {
            // An overlapping call can close the breaker before its health checks have started.
            if self.is_suspended() {
                self.set_reach(Reachability::Up);
            }
            self.consecutive_timeouts.store(0, Ordering::Relaxed);
        } else if self.is_needed(sent_at) {
            self.consecutive_timeouts.store(0, Ordering::Relaxed);
            self.set_reach(Reachability::Up);
        } else if !self.is_suspended() {
            self.set_reach(Reachability::Up);
        }
    }

    pub(super) fn record_round_trip(&self, operations: usize, sent_at: Instant, now: Instant) {
        self.observer.on_call(operations, now - sent_at);
        let mut state = self.state();
        state.round_trip = Some(now - sent_at);
        state.last_reply = Some(now);

        let micros = u32::try_from((now - sent_at).as_micros()).unwrap_or(u32::MAX);
        self.round_trip_us.store(micros, Ordering::Relaxed);
    }

    /// Returns the duration of the last answered call in microseconds, or zero before the first.
    pub fn last_round_trip_us(&self) -> u32 {
        self.round_trip_us.load(Ordering::Relaxed)
    }

    pub(super) fn deliver(
        &self,
        batch: &[QueueEntry],
        replies: BatchReplies,
        sent_at: Instant,
        now: Instant,
    ) {
        let eligibility = self.evaluate_batch(&replies, sent_at, now);
        let metadata = ReplyMetadata {
            time: replies.time,
            sent: sent_at,
            vote: eligibility.vote.as_ref().ok().copied(),
        };

        for (entry, mut reply) in batch.iter().zip(replies.replies) {
            if let Some(status) = eligibility.rejection_of(&entry.op, entry.reply_to.is_migrating())
            {
                if let VoteStatus::OtherGroup = status
                    && let Some(membership) = &self.membership
                {
                    membership.on_routing_mismatch();
                }
                reply = self.discard_vote(&entry.op, reply, status);
            }

            if let Reply::Unknown(why) = &reply {
                let is_expected = eligibility.vote.is_err() && lacks_counters(&why.kind);
                self.observer.on_error(if is_expected { "no_vote" } else { why.kind.label() });
                if let NodeErrorKind::ServerError(error) = &why.kind {
                    self.writes.suspect();
                    self.refused_releases.keep(&entry.op, entry.posted_at, error);
                }
            }
            if let Reply::Released { subscribers: None } = &reply {
                self.observer.on_error("not_published");
            }

            entry.reply_to.on_reply(self.index, reply, Some(metadata));
        }
    }

    /// Turns a successful reply into `Reply::Unknown`, because the node is excluded from the
    /// quorum.
    ///
    /// The operation might still have taken effect.
    fn discard_vote(&self, op: &Operation, reply: Reply, status: &VoteStatus) -> Reply {
        let kind = NodeErrorKind::NoVote(status.clone());
        // A downgraded lease is confirmed with its value, so that the reply shows its mode.
        let confirms_downgraded = matches!(op, Operation::Renew { .. } | Operation::Adopt { .. })
            && matches!(&reply, Reply::Other(stored) if stored.shared_holders > 0);

        match reply {
            _ if confirms_downgraded => Reply::Unknown(NodeError { kind, may_have_landed: true }),
            Reply::HandedOver { released, number, no_vote } => {
                if no_vote.is_none() {
                    self.record_lost_vote();
                }
                Reply::HandedOver { released, number, no_vote: Some(kind) }
            }
            Reply::Yes | Reply::Counted { .. } | Reply::Held { .. } => {
                self.record_lost_vote();
                Reply::Unknown(NodeError { kind, may_have_landed: true })
            }
            // The node's status is the real cause.
            Reply::Unknown(NodeError { kind: error, may_have_landed })
                if lacks_counters(&error) =>
            {
                Reply::Unknown(NodeError { kind, may_have_landed })
            }
            // None of these confirms a lease.
            Reply::Other(_)
            | Reply::Absent
            | Reply::Released { .. }
            | Reply::Tokens { .. }
            | Reply::NoBlock { .. }
            | Reply::Counters { .. }
            | Reply::Scanned { .. }
            | Reply::Slots { .. }
            | Reply::Notes(_)
            | Reply::Ballot { .. }
            | Reply::Replication(..)
            | Reply::ReplicaFlag(_)
            | Reply::Unknown(_) => reply,
        }
    }

    /// Fails the operations in `batch` that could extend a stored lease, and removes them.
    pub(super) fn refuse_renewals(&self, batch: &mut Vec<QueueEntry>) {
        let Some(membership) = &self.membership else { return };
        for entry in batch.extract_if(.., |entry| entry.op.extends_lease()) {
            let kind = NodeErrorKind::NoVote(membership.vote_status(self.env.now()));
            self.fail_entry(&entry, &kind, false);
        }
    }

    fn record_lost_vote(&self) {
        self.observer.on_vote_lost();
        self.state().votes_lost += 1;
    }

    /// Decides whether the node's replies to one batch count towards a quorum.
    ///
    /// The decision uses the cluster membership data and the clock readings that the node returned.
    /// Also queues an update of the node's membership record if one is due.
    fn evaluate_batch(
        &self,
        replies: &BatchReplies,
        sent_at: Instant,
        now: Instant,
    ) -> VoteEligibility {
        let Some(membership) = self.membership.as_ref() else {
            return VoteEligibility::for_counter_server(replies);
        };
        let eligibility = membership.on_batch(replies, sent_at, now);
        self.must_reconnect.store(eligibility.must_reconnect, Ordering::Relaxed);

        let no_vote = eligibility.vote.as_ref().err();
        let withholds =
            no_vote.is_some() && membership.update(|view, node| view.withholds_renewals(node));
        self.withholds_renewals.store(withholds, Ordering::Relaxed);
        self.record_vote_status(no_vote.or(eligibility.grant_refusal.as_ref()));

        if eligibility.is_unsettled
            && !self.change.in_flight.load(Ordering::Relaxed)
            && let Some(change) = membership.due_change(now, || self.env.secret())
        {
            self.change.in_flight.store(true, Ordering::Relaxed);
            self.queue.submit(
                Operation::Record { key: RECORD_KEY.into(), change },
                self.change.clone(),
                now,
            );
        }
        eligibility
    }

    /// Stores the reason why the node cannot vote, and reports it if its kind has changed.
    fn record_vote_status(&self, no_vote: Option<&VoteStatus>) {
        let changed = {
            let mut known = self.state();
            let same = match (&known.no_vote, no_vote) {
                (Some(before), Some(after)) => {
                    discriminant(before) == discriminant(after)
                        && before.awaits_old_server() == after.awaits_old_server()
                }
                (before, after) => before.is_none() && after.is_none(),
            };
            known.no_vote = no_vote.cloned();
            !same
        };

        if changed {
            self.observer.on_vote_status(no_vote.unwrap_or(&VoteStatus::Voting));
            self.publish_responsiveness();
        }
    }

    pub(super) fn fail_batch(
        &self,
        batch: &[QueueEntry],
        kind: &NodeErrorKind,
        may_have_landed: bool,
    ) {
        self.failed_calls.fetch_add(1, Ordering::Relaxed);
        for entry in batch {
            self.fail_entry(entry, kind, may_have_landed);
        }
    }

    pub(super) fn fail_entry(
        &self,
        entry: &QueueEntry,
        kind: &NodeErrorKind,
        may_have_landed: bool,
    ) {
        self.observer.on_error(kind.label());
        let why = NodeError { kind: kind.clone(), may_have_landed };
        entry.reply_to.on_reply(self.index, Reply::Unknown(why), None);
    }
}

/// Returns whether the node has no fencing token counters, which it gets when it joins the cluster.
fn lacks_counters(error: &NodeErrorKind) -> bool {
    matches!(error, NodeErrorKind::ServerError(message) if message.contains("NOCOUNTERS"))
}
