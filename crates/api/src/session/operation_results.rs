//! Applies the results of a session's finished operations, and queues the responses to its client.

use std::time::Duration;

use redlockd_cluster::coordinator::NoQuorum;
use redlockd_cluster::coordinator::acquire::request::AcquireFailure;
use redlockd_cluster::coordinator::history::LeaseEvent;
use redlockd_cluster::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use redlockd_cluster::metrics::RequestOutcome;
use redlockd_engine::lease::Ttl;
use redlockd_engine::mutant;
use redlockd_engine::renewal_schedule::RenewalBlocker;

use super::state::{PendingEvent, SessionLease};
use super::{
    CompletedOperation, PendingAdoption, PendingRenewal, PendingRequest, RequestError, Session,
    SessionEvent, SessionPhase,
};
use crate::admission::RequestGuard;

impl Session {
    pub(super) fn on_done(&mut self, done: CompletedOperation) {
        match done {
            CompletedOperation::Acquired { pending, mut guard, ttl, max_hold } => {
                self.pending_requests -= 1;
                guard.set_outcome(self.on_acquired(pending, ttl, max_hold));
            }
            CompletedOperation::AuditFailed { pending, guard, why } => {
                self.acquires.remove(&pending.seq);
                self.fail(pending.seq, RequestError::Unwritten(why));
                self.finish_request(Some((pending, guard)), RequestOutcome::Unavailable);
            }
            CompletedOperation::PendingAdoption(adopted, answer) => {
                self.on_adopted(adopted, answer)
            }
            CompletedOperation::Renewed(renewal, answer) => self.on_renewed(renewal, answer),
            CompletedOperation::Released { lease, pending, answer } => {
                let outcome = match &answer {
                    Ok(ReleaseOutcome::Released) => RequestOutcome::Released,
                    Ok(ReleaseOutcome::NotHeld) => RequestOutcome::NotHeld,
                    Err(_) => RequestOutcome::Unavailable,
                };
                match answer {
                    Ok(released) => self.send_event(SessionEvent::Released(lease, released)),
                    Err(no_quorum) => {
                        let seq = pending.as_ref().map_or(lease, |(pending, _)| pending.seq);
                        self.fail(seq, RequestError::NoQuorum(no_quorum));
                    }
                }
                self.finish_request(pending, outcome);
            }
            CompletedOperation::Resumed { session_id, seq, hand_over } => {
                self.on_leases_transferred(session_id, seq, hand_over)
            }
        }
    }

    fn finish_request(
        &mut self,
        pending: Option<(PendingRequest, RequestGuard)>,
        outcome: RequestOutcome,
    ) {
        if let Some((_, mut guard)) = pending {
            self.pending_requests -= 1;
            guard.set_outcome(outcome);
        }
    }

    pub(super) fn on_adopted(
        &mut self,
        adopted: PendingAdoption,
        answer: Result<LeaseStatus, NoQuorum>,
    ) {
        let PendingAdoption {
            pending: PendingRequest { seq, received },
            mut guard,
            started,
            before,
            id,
            requested_ttl,
            ttl,
            max_hold,
            suspend_count,
        } = adopted;
        self.pending_requests -= 1;
        let outcome = match answer {
            Ok(lease) if lease.held => {
                let (mut schedule, ack_basis) =
                    (self.schedule(requested_ttl, received, started, max_hold), (seq, received));
                if ttl < requested_ttl {
                    schedule.renewed(
                        self.sessions.since_epoch(started),
                        ttl,
                        self.coordinator.drift(),
                    );
                }
                self.coordinator.record_event(
                    &id,
                    LeaseEvent::Adopted(&before),
                    self.coordinator.now(),
                    &self.authorizer,
                );
                let kept = SessionLease {
                    id,
                    no_token: None,
                    schedule,
                    ack_basis,
                    suspend_count,
                    grant: None,
                    is_queued: false,
                    next_due: None,
                };
                let kept = Box::new(kept);
                match self.phase {
                    // The client closed the session or disconnected during the adoption.
                    SessionPhase::Ending(_) if self.release_on_end => {
                        self.start_release(seq, kept, None)
                    }
                    SessionPhase::Ending(_) => {}
                    SessionPhase::Open | SessionPhase::Detached(_) => {
                        self.insert_lease(seq, kept);
                        self.shared.push_event(PendingEvent::Granted(seq));
                    }
                }
                RequestOutcome::Granted
            }
            Ok(left) => {
                self.report_not_held(seq, &left);
                RequestOutcome::Lost
            }
            Err(no_quorum) => {
                self.fail(seq, RequestError::NoQuorum(no_quorum));
                RequestOutcome::Unavailable
            }
        };
        guard.set_outcome(outcome);
    }

    fn on_acquired(
        &mut self,
        PendingRequest { seq, received }: PendingRequest,
        ttl: Ttl,
        max_hold: Option<Duration>,
    ) -> RequestOutcome {
        // A missing entry means that the acquire was cancelled.
        let answer = self.acquires.remove(&seq).map(|mut answered| answered.try_recv());
        match answer {
            Some(Ok(Ok(grant))) => {
                let schedule = self.schedule(ttl, received, grant.started(), max_hold);
                let grant = grant.with_observer(self.authorizer.clone());
                let (id, suspend_count, ack_basis) =
                    (grant.lock_id(), self.coordinator.suspend_count(), (seq, received));
                let no_token = grant.token.as_ref().err().cloned().map(Box::new);
                let grant = Some(Box::new(grant));
                self.insert_lease(
                    seq,
                    Box::new(SessionLease {
                        id,
                        no_token,
                        schedule,
                        ack_basis,
                        suspend_count,
                        grant,
                        is_queued: false,
                        next_due: None,
                    }),
                );
                self.shared.push_event(PendingEvent::Granted(seq));
                RequestOutcome::Granted
            }
            Some(Ok(Err(AcquireFailure::Contended {
                owner,
                retry_after,
                sharers,
                line,
                name,
                ..
            }))) => {
                self.send_event(SessionEvent::Contended {
                    acquire: seq,
                    owner,
                    retry_after,
                    sharers,
                    line,
                    name,
                });
                RequestOutcome::Contended
            }
            Some(Ok(Err(failure))) => {
                let outcome = outcome_of(&failure);
                self.fail(seq, RequestError::Acquire(failure));
                outcome
            }
            Some(Err(_)) => {
                self.fail(seq, RequestError::Acquire(AcquireFailure::Draining));
                RequestOutcome::Unavailable
            }
            None => RequestOutcome::Cancelled,
        }
    }

    fn on_renewed(&mut self, renewal: PendingRenewal, answer: Result<LeaseStatus, NoQuorum>) {
        let PendingRenewal { lease, pending, ack_basis, started, ttl, suspend_count } = renewal;
        let sessions = &self.sessions;
        let (since_epoch, now) =
            (sessions.since_epoch(started), sessions.since_epoch(self.coordinator.now()));
        let drift = self.coordinator.drift();
        let kept = |work: &dyn Fn(&mut SessionLease)| {
            self.shared.state().leases.get_mut(&lease).map(|kept| work(kept)).is_some()
        };
        let outcome = match answer {
            _ if mutant!("failed-renewal-counts") && answer.is_err() => {
                kept(&|kept| kept.schedule.renewed(since_epoch, ttl, drift));
                self.reschedule(lease);
                RequestOutcome::Renewed
            }
            Ok(renewed) if renewed.held => {
                let is_kept = kept(&|kept| {
                    kept.schedule.renewed(since_epoch, ttl, drift);
                    (kept.ack_basis, kept.suspend_count) = (ack_basis, suspend_count);
                });
                if is_kept {
                    self.shared.push_renewed(lease);
                }
                self.reschedule(lease);
                RequestOutcome::Renewed
            }
            Ok(left) if mutant!("lost-lease-is-kept") => {
                self.report_not_held(lease, &left);
                RequestOutcome::Lost
            }
            Ok(left) => {
                if let Some(kept) = self.remove_lease(lease) {
                    self.record_loss(
                        &kept,
                        if left.revoked {
                            RenewalBlocker::Revoked
                        } else {
                            RenewalBlocker::NotHeld
                        },
                    );
                    self.report_not_held(lease, &left);
                }
                RequestOutcome::Lost
            }
            Err(no_quorum) => {
                kept(&|kept| kept.schedule.not_renewed(now, RenewalBlocker::NoQuorum));
                self.reschedule(lease);
                match &pending {
                    Some((pending, _)) => self.fail(pending.seq, RequestError::NoQuorum(no_quorum)),
                    None => self.last_renewal_error = Some(no_quorum),
                }
                RequestOutcome::Unavailable
            }
        };
        self.finish_request(pending, outcome);
    }
}

fn outcome_of(failure: &AcquireFailure) -> RequestOutcome {
    match failure {
        AcquireFailure::Contended { .. } => RequestOutcome::Contended,
        AcquireFailure::LineFull(_) | AcquireFailure::Overloaded { .. } => {
            RequestOutcome::ResourceExhausted
        }
        AcquireFailure::Deadline => RequestOutcome::DeadlineExceeded,
        AcquireFailure::Circle(_) => RequestOutcome::Deadlock,
        AcquireFailure::NoQuorum(_)
        | AcquireFailure::NoToken(_)
        | AcquireFailure::TooLate { .. }
        | AcquireFailure::Draining => RequestOutcome::Unavailable,
    }
}
