//! The state machine for every operation on a granted lease.
//!
//! See `docs/design/protocol/leases.md`, "Exclusive locks", and
//! `docs/design/protocol/groups.md`, "Leases during a migration".
//!
//! A lease occupies one or more keys. Each key is stored in one group of nodes, or in two while its
//! prefix migrates. A [`KeyStateMachine`] runs an operation on one key: it consumes node replies
//! and returns the requests to send, until it has a [`Verdict`]. [`Verdict::and`] then combines the
//! keys.
//!
//! An operation takes up to four steps:
//!
//! 1. [`LeaseOperationStep::Primary`] sends the operation to the group that serves the key.
//! 2. [`LeaseOperationStep::Fallback`] follows if that fails, and also finds the lease if it was
//!    revoked, adopted or downgraded.
//! 3. [`LeaseOperationStep::Tombstone`] makes the end of a lease final, unless every node has
//!    executed it.
//! 4. [`LeaseOperationStep::Destination`] repeats the result in the destination group of a
//!    migration.

use crate::lease::identity::LeaseForm;
use crate::lease::tombstone::TombstoneKind;
use crate::lease::{HoldMode, LockValue};
use crate::quorum::vote_tally::MembershipProof;
use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::Reply;

mod operation;
mod operation_result;
mod votes;

pub use operation::{
    DriverAction, GroupRole, LeaseOperation, LeaseOperationStep, NodeRequest, ReleasedBy,
};
pub use operation_result::{Loss, Outcome, Verdict};
use votes::{LeaseQuorumVerdict, LeaseReplyTally};

/// One Redis key that a lease has locked, and the groups of nodes that store it.
#[derive(Clone, Debug)]
pub struct LeasedKey {
    /// The lock value for this key, taken from the caller's lock ID.
    pub value: LockValue,
    /// The lock mode according to the caller's lock ID. An exclusive lease might have been
    /// downgraded to shared since that ID was issued.
    pub mode: HoldMode,
    /// The quorum of the group that serves the key.
    pub serving: Quorum,
    /// The quorum of the destination group, while the key's prefix is migrating.
    pub destination: Option<Quorum>,
    /// Whether a migration between node groups might still copy this key to a node.
    ///
    /// If so, the end of the lease must be recorded in a tombstone, or a delayed copy could restore
    /// the lease.
    pub may_receive_copies: bool,
}

/// One node's reply to a request of a [`KeyStateMachine`].
pub struct NodeResponse {
    /// The node that replied.
    pub node: NodeIndex,
    /// The reply, or the reason why there is none.
    pub reply: Reply,
    /// The node's membership state at the reply, or `None` if it was not allowed to vote.
    pub proof: Option<MembershipProof>,
    /// The node's clock at the reply in Unix microseconds, or `None` if the request failed.
    pub node_us: Option<u64>,
}

/// The state of one operation on one key of a lease.
#[derive(Debug)]
pub struct KeyStateMachine {
    operation: LeaseOperation,
    entry: LeasedKey,
    /// The step whose replies are awaited, or `None` once the verdict is final.
    step: Option<LeaseOperationStep>,
    /// The replies to the operation's first request and to its fallback request.
    ///
    /// The steps are [`LeaseOperationStep::Primary`] and [`LeaseOperationStep::Fallback`].
    votes: LeaseReplyTally,
    /// The replies to the latest follow-up request.
    ///
    /// That request either records that the lease has ended ([`LeaseOperationStep::Tombstone`]) or
    /// goes to a migration's destination group ([`LeaseOperationStep::Destination`]).
    later_votes: Option<Box<LeaseReplyTally>>,
    verdict: Verdict,
    /// Whether a quorum of the group that serves the key has applied the operation.
    is_applied: bool,
    used_fallback: bool,
    /// The nodes on which the lease must still be restored, because a renewal found it missing.
    ///
    /// Each is paired with its clock reading in Unix microseconds.
    missing: Vec<(NodeIndex, u64)>,
    /// Whether the caller has stopped waiting for slow nodes, by calling [`Self::skip_slow_nodes`].
    is_overdue: bool,
    needs_wake_up: bool,
}

impl KeyStateMachine {
    /// Creates the machine. Call [`Self::start`] next.
    pub fn new(operation: LeaseOperation, entry: LeasedKey) -> Self {
        let is_shared =
            entry.mode == HoldMode::Shared || matches!(operation, LeaseOperation::Downgrade(_));

        Self {
            votes: LeaseReplyTally::new(entry.serving, operation.ends_lease()),
            later_votes: None,
            step: Some(LeaseOperationStep::Primary),
            verdict: Verdict::held(is_shared),
            is_applied: false,
            used_fallback: false,
            missing: Vec::new(),
            is_overdue: false,
            needs_wake_up: operation.ends_lease(),
            operation,
            entry,
        }
    }

    /// Returns the first request, which the caller must send to every node of the group that serves
    /// the key. Record the replies as [`LeaseOperationStep::Primary`].
    pub fn start(&self, actions: &mut Vec<DriverAction>) -> NodeRequest {
        if self.operation == LeaseOperation::Delete {
            // The lease is already revoked on a quorum, so no vote has to precede its tombstone.
            actions.push(DriverAction::Notify(
                GroupRole::Serving,
                NodeRequest::Tombstone(TombstoneKind::Deleted),
            ));
        }
        self.operation.primary_request(self.entry.mode)
    }

    /// Starts the operation directly in a migration's destination group.
    ///
    /// Call this instead of [`Self::start`] if the source group has already applied the operation.
    ///
    /// This copies a new lease to the destination group. It also completes a release or revocation
    /// whose replies revealed that a migration has begun.
    pub fn resume(&mut self, actions: &mut Vec<DriverAction>) {
        self.is_applied = true;
        self.start_destination_step(actions);
    }

    /// Stops waiting for slow nodes to confirm a release.
    ///
    /// A tombstone records the release instead. Without this call, a release waits until every node
    /// has replied or timed out.
    pub fn skip_slow_nodes(&mut self, actions: &mut Vec<DriverAction>) {
        self.is_overdue = true;
        self.make_final(actions);
    }

    /// Returns the operation's result, or `None` until it is final.
    ///
    /// Keep recording later replies, because they can reveal nodes on which the lease must be
    /// restored.
    pub fn verdict(&self) -> Option<Verdict> {
        if mutant!("response-precedes-tombstone")
            && self.step == Some(LeaseOperationStep::Tombstone)
        {
            return Some(self.verdict);
        }

        match self.step {
            Some(_) => None,
            None => Some(self.verdict),
        }
    }

    /// Returns whether a quorum of the group that serves the key has applied the operation.
    ///
    /// This stays `true` if the operation then fails in a migration's destination group.
    pub fn is_applied(&self) -> bool {
        self.is_applied
    }

    /// Returns the operation that this machine runs.
    pub fn operation(&self) -> &LeaseOperation {
        &self.operation
    }

    /// Returns the replies that led to the verdict, in node order.
    pub fn replies(&self) -> impl Iterator<Item = &Reply> {
        self.deciding_votes().replies()
    }

    /// Returns a human-readable description of each reply that led to the verdict.
    pub fn report(&self) -> Vec<String> {
        self.deciding_votes().report()
    }

    fn deciding_votes(&self) -> &LeaseReplyTally {
        match &self.later_votes {
            Some(votes) if matches!(self.verdict.outcome, Outcome::Undecided(_)) => votes,
            _ => &self.votes,
        }
    }

    /// Records a node's reply to `step`, and appends the resulting work to `actions`.
    #[inline]
    pub fn record(
        &mut self,
        step: LeaseOperationStep,
        response: NodeResponse,
        actions: &mut Vec<DriverAction>,
    ) {
        match step {
            LeaseOperationStep::Primary | LeaseOperationStep::Fallback => {
                self.record_in_serving_group(step, response, actions)
            }
            LeaseOperationStep::Tombstone | LeaseOperationStep::Destination
                if self.step == Some(step) =>
            {
                self.record_later_step(step, response, actions)
            }
            LeaseOperationStep::Tombstone | LeaseOperationStep::Destination => {}
        }
    }

    fn record_in_serving_group(
        &mut self,
        step: LeaseOperationStep,
        response: NodeResponse,
        actions: &mut Vec<DriverAction>,
    ) {
        let NodeResponse { node, mut reply, proof, node_us } = response;

        // The fallback also finds the forms that the primary request could not.
        let is_superseded = self.used_fallback && step == LeaseOperationStep::Primary;
        if is_superseded
            && (!self.operation.ends_lease() || matches!(reply, Reply::Absent | Reply::Other(_)))
        {
            return;
        }

        if step == LeaseOperationStep::Primary && self.operation.ttl().is_some() {
            match &reply {
                Reply::Absent => self.missing.extend(node_us.map(|node_us| (node, node_us))),
                Reply::Other(stored)
                    if stored.shared_holders > 0
                        && stored.is(self.operation.new_value(&self.entry.value)) =>
                {
                    // The node stores the lease as downgraded, and has extended it.
                    self.verdict.is_shared = true;
                    reply = Reply::Held { left_ms: stored.left_ms.unwrap_or_default() };
                }
                _ => {}
            }
        }

        self.votes.record(node, reply, proof);
        match self.step {
            Some(LeaseOperationStep::Primary) => self.decide_primary(actions),
            Some(LeaseOperationStep::Fallback) => self.decide_fallback(actions),
            _ => {}
        }

        if self.is_applied {
            self.follow_up(actions);
        }
    }

    fn decide_primary(&mut self, actions: &mut Vec<DriverAction>) {
        let decision = match self.operation {
            LeaseOperation::Delete => self.votes.decide_reached(),
            _ => self.votes.decide(&self.entry.value, self.operation == LeaseOperation::Check),
        };
        let Some(decision) = decision else { return };

        let needs_fallback = match decision {
            LeaseQuorumVerdict::Held => false,
            LeaseQuorumVerdict::NotHeld(_) => true,
            LeaseQuorumVerdict::Unknown => self.operation.ends_lease() && self.votes.has_mismatch(),
        };
        if needs_fallback && let Some(request) = self.operation.fallback_request(self.entry.mode) {
            self.start_fallback(request, actions);
        } else {
            self.conclude_serving_group(decision, actions);
        }
    }

    fn start_fallback(&mut self, request: NodeRequest, actions: &mut Vec<DriverAction>) {
        debug_assert!(!self.used_fallback, "an operation has at most one fallback");

        self.votes.reopen();
        self.step = Some(LeaseOperationStep::Fallback);
        self.used_fallback = true;
        actions.push(DriverAction::Send(LeaseOperationStep::Fallback, request));
    }

    fn decide_fallback(&mut self, actions: &mut Vec<DriverAction>) {
        let is_read = !self.operation.ends_lease();
        match self.votes.decide(&self.entry.value, is_read) {
            None => {}
            // The lease is stored, but the failed request has not extended it.
            Some(LeaseQuorumVerdict::Held) if is_read => {
                self.conclude_serving_group(LeaseQuorumVerdict::Unknown, actions)
            }
            Some(decision) => self.conclude_serving_group(decision, actions),
        }
    }

    fn conclude_serving_group(
        &mut self,
        decision: LeaseQuorumVerdict,
        actions: &mut Vec<DriverAction>,
    ) {
        debug_assert!(!self.is_applied, "the serving group's decision is final");

        match decision {
            LeaseQuorumVerdict::Held => {
                self.is_applied = true;
                if !self.operation.ends_lease() {
                    let at_least_ms = self.operation.ttl().map_or(0, |ttl| ttl.as_millis());
                    self.verdict.left_ms = self.votes.held_ms(at_least_ms);
                }
            }
            LeaseQuorumVerdict::NotHeld(loss) => {
                self.verdict.outcome = Outcome::NotHeld(loss);
                // A revoked lease keeps its remaining time, within which the holder must stop.
                if self.operation.ttl().is_some() && loss == Loss::Revoked {
                    self.verdict.left_ms = self.votes.blocked_ms(&self.entry.value);
                }
            }
            LeaseQuorumVerdict::Unknown => {
                self.finish_undecided(GroupRole::Serving);
                return;
            }
        }

        // Without a quorum, the tombstone of an old session's release would erase an adopted lease.
        if self.is_applied && self.tombstone_after_quorum().is_some() {
            self.step = Some(LeaseOperationStep::Tombstone);
        } else {
            self.start_destination_step(actions);
        }
    }

    fn finish_undecided(&mut self, group: GroupRole) {
        self.verdict.outcome = Outcome::Undecided(group);
        self.step = None;
    }

    fn tombstone_after_quorum(&self) -> Option<TombstoneKind> {
        // `start` has already sent the tombstone of a deletion.
        self.operation.tombstone().filter(|kind| *kind != TombstoneKind::Deleted)
    }

    /// Records the end of the lease if necessary, so that no node can restore it.
    ///
    /// Sends a tombstone if a node might still store the lease. Skips the tombstone if every node
    /// has confirmed the end and no migration or revocation requires one.
    fn make_final(&mut self, actions: &mut Vec<DriverAction>) {
        if self.step != Some(LeaseOperationStep::Tombstone) {
            return;
        }
        debug_assert!(self.is_applied, "a tombstone needs a quorum that has ended the lease");
        let Some(kind) = self.tombstone_after_quorum() else { return };

        let is_required = self.entry.may_receive_copies || self.operation == LeaseOperation::Revoke;
        // A missing key does not count as ended, because a repair can be on its way to that node.
        if !is_required && self.votes.is_unanimous() {
            self.start_destination_step(actions);
            return;
        }

        let is_sent = self.later_votes.is_some();
        if !is_sent && (is_required || self.is_overdue || !self.votes.may_be_unanimous()) {
            let request = NodeRequest::Tombstone(kind);
            self.start_later_step(
                LeaseOperationStep::Tombstone,
                self.entry.serving,
                request,
                actions,
            );
        }
    }

    /// Appends the work that follows a successful operation: restoring the lease on nodes that lack
    /// it, storing a tombstone, or waking waiters.
    fn follow_up(&mut self, actions: &mut Vec<DriverAction>) {
        if let Some(ttl) = self.operation.ttl() {
            let mode = self.verdict.mode();
            for (node, node_us) in self.missing.drain(..) {
                // The expiry is absolute, so that a delayed repair cannot restore an expired lease.
                let ends_at_us = node_us.saturating_add(ttl.as_millis() * 1_000);
                actions.push(DriverAction::Repair { node, mode, ends_at_us });
            }
            return;
        }

        self.make_final(actions);

        // The caller wakes the next waiter itself when it starts a plain exclusive release.
        let is_plain = !self.used_fallback
            && self.operation.primary_request(self.entry.mode) == NodeRequest::Release;
        if self.needs_wake_up && !is_plain && self.votes.is_freed() {
            self.needs_wake_up = false;
            actions.push(DriverAction::WakeWaiters);
        }
    }

    fn start_destination_step(&mut self, actions: &mut Vec<DriverAction>) {
        self.step = None;
        let Some(quorum) = self.entry.destination else { return };

        let request = if self.operation.ends_lease() {
            if !self.is_applied && !self.is_gone_from_source() {
                return;
            }
            // The tombstone goes first, so that a delayed copy cannot arrive between the two.
            if let Some(kind) = self.destination_tombstone() {
                Self::send_destination_tombstone(kind, actions);
            }
            self.operation.request_for_any_mode()
        } else {
            let Some(request) = self.copy_or_check_request() else { return };
            request
        };

        if mutant!("revocation-skips-the-destination") && self.operation == LeaseOperation::Revoke {
            actions.clear();
            return;
        }
        self.start_later_step(LeaseOperationStep::Destination, quorum, request, actions);
    }

    /// Returns the destination group's request for an operation that does not end the lease.
    ///
    /// Returns `None` if there is nothing to copy, and no remaining time to confirm.
    fn copy_or_check_request(&self) -> Option<NodeRequest> {
        if self.is_applied
            && let Some(ttl) = self.operation.ttl()
        {
            return Some(NodeRequest::Copy(self.verdict.mode(), ttl));
        }

        if self.verdict.left_ms.is_some() { Some(NodeRequest::Check) } else { None }
    }

    /// Returns the tombstone that precedes the request to the destination group.
    fn destination_tombstone(&self) -> Option<TombstoneKind> {
        match self.operation.tombstone()? {
            // An adoption may have reached only the destination, and its version must survive.
            TombstoneKind::Released => Some(TombstoneKind::ReleasedInSource),
            kind => Some(kind),
        }
    }

    fn send_destination_tombstone(kind: TombstoneKind, actions: &mut Vec<DriverAction>) {
        actions.push(DriverAction::Notify(GroupRole::Destination, NodeRequest::Tombstone(kind)));
    }

    /// Returns whether the holder is releasing a lease that the migration's source group no longer
    /// has.
    ///
    /// An earlier release might have reached the source group but not the destination group.
    fn is_gone_from_source(&self) -> bool {
        self.operation == LeaseOperation::Release(ReleasedBy::Holder)
            && !self.votes.has_copy(&self.entry.value)
    }

    fn start_later_step(
        &mut self,
        step: LeaseOperationStep,
        quorum: Quorum,
        request: NodeRequest,
        actions: &mut Vec<DriverAction>,
    ) {
        self.step = Some(step);
        self.later_votes = Some(Box::new(LeaseReplyTally::new(quorum, false)));
        actions.push(DriverAction::Send(step, request));
    }

    fn record_later_step(
        &mut self,
        step: LeaseOperationStep,
        response: NodeResponse,
        actions: &mut Vec<DriverAction>,
    ) {
        debug_assert_eq!(self.step, Some(step), "replies to a finished step are discarded");
        let Some(votes) = &mut self.later_votes else { return };

        // A node that was resynced since it ended the lease may have received it again.
        let proof = response.proof.filter(|proof| {
            step != LeaseOperationStep::Tombstone || self.votes.confirmers_kept_data(proof)
        });
        votes.record(response.node, response.reply, proof);

        let is_copy = self.is_applied && self.operation.ttl().is_some();
        if !self.operation.ends_lease() && !is_copy {
            // An unreachable destination only shortens the time that the verdict can promise.
            if let Some(left_ms) = votes.decide_blocked_ms(&self.entry.value) {
                self.verdict.destination_ms = Some(left_ms);
                self.step = None;
            }
            return;
        }

        let decision =
            if is_copy { votes.decide(&self.entry.value, false) } else { votes.decide_reached() };
        match decision {
            None => {}
            Some(LeaseQuorumVerdict::Held) if step == LeaseOperationStep::Tombstone => {
                self.start_destination_step(actions)
            }
            Some(LeaseQuorumVerdict::Held) => {
                if Self::rules_out_adoption(&self.operation, &self.entry.value, votes) {
                    Self::send_destination_tombstone(TombstoneKind::Released, actions);
                }
                self.verdict.destination_ms = self.operation.ttl().map(|ttl| ttl.as_millis());
                self.step = None;
            }
            Some(LeaseQuorumVerdict::NotHeld(_) | LeaseQuorumVerdict::Unknown) => {
                self.finish_undecided(step.group());
            }
        }
    }

    /// Returns whether `operation` is a release after which no adoption can succeed, because a
    /// quorum of the destination lacks a later version of `value`.
    fn rules_out_adoption(
        operation: &LeaseOperation,
        value: &LockValue,
        destination: &LeaseReplyTally,
    ) -> bool {
        match operation {
            // Only the holder's request reports other versions.
            LeaseOperation::Release(ReleasedBy::Holder) => !destination.has_copy(value),
            LeaseOperation::Release(ReleasedBy::Session) => {
                destination.decide(value, false) == Some(LeaseQuorumVerdict::Held)
            }
            _ => false,
        }
    }

    /// Returns the lock value that the lease has after this operation.
    ///
    /// For example, a revocation marks the value as revoked. An operation that does not replace the
    /// value returns the current one.
    pub fn new_value(&self) -> LockValue {
        match self.operation {
            LeaseOperation::Revoke | LeaseOperation::Delete => {
                self.entry.value.in_form(LeaseForm::Revoked)
            }
            LeaseOperation::MinimumHold(_) => self.entry.value.in_form(LeaseForm::MinimumHold),
            _ => self.operation.new_value(&self.entry.value).clone(),
        }
    }
}

#[cfg(test)]
mod tests;
