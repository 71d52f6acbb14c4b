//! Executes the requests of a session's client. Each request runs as a future inside the session's
//! task, and its result becomes a response.

use std::time::Duration;

use redlockd_cluster::coordinator::NoQuorum;
use redlockd_cluster::coordinator::acquire::request::{
    AcquireFailure, AcquireOptions, AcquireSpec,
};
use redlockd_cluster::coordinator::history::LeaseEvent;
use redlockd_cluster::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::metrics::{RequestOutcome, Rpc};
use redlockd_engine::lease::{LockName, Ttl, TtlBounds};
use redlockd_engine::mutant;
use redlockd_engine::permissions::Permission;
use redlockd_engine::renewal_schedule::RenewalBlocker;
use tokio::sync::oneshot;

use super::state::{PendingEvent, SessionLease};
use super::{
    CompletedOperation, InvalidField, KEEP_FOR_UNSUPPORTED, LeaseNumber, MAX_LEASES,
    MAX_PENDING_REQUESTS, PendingLeaseMove, PendingRenewal, PendingRequest, RequestError, Seq,
    Session, SessionEvent, SessionPhase,
};
use crate::admission::{LimitedResource, RequestGuard};

impl Session {
    pub(super) fn is_below_lease_limit(&self) -> bool {
        self.shared.state().leases.len() + self.acquires.len() < MAX_LEASES
    }

    /// Rejects a client request if the proxy is shutting down or the session has too many leases or
    /// requests. Returns `true` if it was rejected.
    pub(super) fn reject_if_unavailable(&self, seq: Seq) -> bool {
        let why = if self.coordinator.is_draining() {
            RequestError::Acquire(AcquireFailure::Draining)
        } else if !self.is_below_lease_limit() {
            RequestError::TooManyLeases
        } else if self.pending_requests >= MAX_PENDING_REQUESTS {
            RequestError::TooManyUnanswered
        } else {
            return false;
        };
        self.fail(seq, why);
        true
    }

    /// Applies admission control. If the request is rejected, reports that to the client and
    /// returns `None`.
    pub(super) fn admit(
        &self,
        rpc: Rpc,
        asked: PendingRequest,
        pool: LimitedResource,
    ) -> Option<RequestGuard> {
        let mut guard = self.sessions.admission.begin_request(rpc, asked.received);
        match guard.admit(pool, &self.authorizer.caller(&self.caller)) {
            Ok(()) => Some(guard),
            Err(full) => {
                self.fail(asked.seq, RequestError::TooMany(full));
                None
            }
        }
    }

    /// Returns whether the client may lock all `names`, and fails the request if not.
    fn authorize_lock<'a>(&self, seq: Seq, names: impl IntoIterator<Item = &'a LockName>) -> bool {
        let denied = self.authorizer.may_all(Permission::Lock, names).err();
        denied.map(|denied| self.fail(seq, RequestError::Denied(denied))).is_none()
    }

    pub(super) fn acquire(
        &mut self,
        asked: PendingRequest,
        spec: AcquireSpec,
        options: AcquireOptions,
        max_hold: Option<Duration>,
    ) {
        let mut spec = AcquireSpec { ttl: cap_ttl(spec.ttl, max_hold), ..spec };
        spec.request
            .iter_mut()
            .for_each(|(request_id, _)| self.authorizer.scope_request_id(request_id));
        if self.reject_if_unavailable(asked.seq) || !self.authorize_lock(asked.seq, spec.names()) {
            return;
        }
        if spec.about.takes_over
            && let Err(denied) = self.authorizer.may(Permission::Force, spec.name.as_str())
        {
            return self.fail(asked.seq, RequestError::Denied(denied));
        }
        if spec.bundle.is_some()
            && let Some((one, other)) = self.coordinator.find_split_names(spec.names())
        {
            let problem = format!(
                "all lock names of a request must be in the same node group, but {:?} and {:?} are in different groups",
                one.as_str(),
                other.as_str()
            );
            return self.fail(
                asked.seq,
                RequestError::Invalid(InvalidField { field: "more_names", problem }),
            );
        }
        let pool =
            if spec.wait.is_zero() { LimitedResource::Requests } else { LimitedResource::Waiters };
        let Some(guard) = self.admit(Rpc::Acquire, asked, pool) else { return };
        let guard = guard.with_trace(&spec.trace);
        let (mut answer, answered) = oneshot::channel();
        self.acquires.insert(asked.seq, answered);
        self.pending_requests += 1;
        let (coordinator, ttl) = (self.coordinator.clone(), spec.ttl);
        if spec.about.takes_over {
            let (sessions, authorizer) = (self.sessions.clone(), self.authorizer.clone());
            return self.work.push(Box::pin(async move {
                tokio::select! {
                    biased;
                    () = answer.closed() => {}
                    taken = sessions.take_over_with_options(spec, options, &authorizer) => match taken {
                        Ok(outcome) => drop(answer.send(outcome)),
                        Err(why) => return CompletedOperation::AuditFailed { asked, guard, why },
                    },
                }
                CompletedOperation::Acquired { asked, guard, ttl, max_hold }
            }));
        }
        self.work.push(Box::pin(async move {
            coordinator.acquire_and_send(spec, options, answer).await;
            CompletedOperation::Acquired { asked, guard, ttl, max_hold }
        }));
    }

    /// Returns the longest TTL that the configuration and the access file allow this client now.
    fn allowed_ttl(&self) -> Ttl {
        self.authorizer.ttls(&TtlBounds { default: self.max_ttl, longest: self.max_ttl }).longest
    }

    pub(super) fn adopt(
        &mut self,
        asked: PendingRequest,
        id: LockId,
        ttl: Ttl,
        attempt: u32,
        max_hold: Option<Duration>,
    ) {
        let requested_ttl = cap_ttl(ttl, max_hold);
        let ttl = self.coordinator.clamp_ttl(requested_ttl.min(self.allowed_ttl()));
        if self.reject_if_unavailable(asked.seq) || !self.authorize_lock(asked.seq, id.names()) {
            return;
        }
        let Some(guard) = self.admit(Rpc::Adopt, asked, LimitedResource::Requests) else { return };
        self.pending_requests += 1;
        let (coordinator, started, suspend_count) =
            (self.coordinator.clone(), self.coordinator.now(), self.coordinator.suspend_count());
        self.work.push(Box::pin(async move {
            let mut adoption = coordinator.adoption(id, ttl, attempt);
            let answer = coordinator.adopt(&mut adoption, asked.received).await;
            let (before, id) = (adoption.old, adoption.new);
            CompletedOperation::PendingLeaseMove(
                PendingLeaseMove {
                    asked,
                    guard,
                    started,
                    before,
                    id,
                    requested_ttl,
                    ttl,
                    max_hold,
                    suspend_count,
                },
                answer,
            )
        }));
    }

    /// Handles a release request. Releases free capacity, so they bypass admission control.
    pub(super) fn release(
        &mut self,
        lease: LeaseNumber,
        keep_for: Duration,
        asked: PendingRequest,
    ) {
        if !keep_for.is_zero()
            && self
                .shared
                .state()
                .leases
                .get(&lease)
                .is_some_and(|kept| !kept.id.supports_minimum_hold())
        {
            let problem = KEEP_FOR_UNSUPPORTED.to_owned();
            return self.fail(
                asked.seq,
                RequestError::Invalid(InvalidField { field: "keep_for", problem }),
            );
        }
        match self.remove_lease(lease) {
            Some(kept) => self.start_release(lease, kept, Some((asked, keep_for))),
            None => self.fail(asked.seq, RequestError::NoSuchLease(lease)),
        }
    }

    pub(super) fn start_release(
        &mut self,
        lease: LeaseNumber,
        kept: Box<SessionLease>,
        asked: Option<(PendingRequest, Duration)>,
    ) {
        if kept.grant.is_some() {
            // The grant was never delivered. Dropping it releases the lock.
            return self.send_event(SessionEvent::Released(lease, ReleaseOutcome::Released));
        }
        let keep_for = asked.map(|(_, keep_for)| keep_for);
        let at = asked.map_or_else(|| self.coordinator.now(), |(asked, _)| asked.received);
        let asked = asked.map(|(asked, _)| self.begin_without_permit(Rpc::Release, asked));
        let (sessions, authorizer) = (self.sessions.clone(), self.authorizer.clone());
        self.work.push(Box::pin(async move {
            let coordinator = &sessions.coordinator;
            let answer = match keep_for {
                Some(keep_for) => coordinator.release_and_keep(&kept.id, keep_for).await,
                None => {
                    sessions
                        .throttle
                        .release(
                            &**coordinator.env(),
                            Box::pin(coordinator.release_unless_revoked(&kept.id)),
                        )
                        .await
                }
            };
            if let Ok(released) = &answer {
                coordinator.record_release(
                    &kept.id,
                    *released,
                    keep_for.unwrap_or_default(),
                    at,
                    &authorizer,
                );
            }
            CompletedOperation::Released { lease, asked, answer }
        }));
    }

    pub(super) fn renew_now(
        &mut self,
        lease: LeaseNumber,
        asked: PendingRequest,
        ttl: Option<Ttl>,
        downgrade: bool,
    ) {
        if downgrade
            && self.shared.state().leases.get(&lease).is_some_and(|kept| !kept.id.can_downgrade())
        {
            return self.fail(asked.seq, RequestError::SharedAlready);
        }
        if self.pending_requests >= MAX_PENDING_REQUESTS {
            return self.fail(asked.seq, RequestError::TooManyUnanswered);
        }
        let names: Option<Vec<LockName>> =
            self.shared.state().leases.get(&lease).map(|kept| kept.id.names().cloned().collect());
        if names.is_some_and(|names| !self.authorize_lock(asked.seq, &names)) {
            return;
        }
        let sessions = &self.sessions;
        let (now, ack_basis) =
            (sessions.since_epoch(self.coordinator.now()), sessions.since_epoch(asked.received));
        let longest = self
            .shared
            .state()
            .leases
            .get_mut(&lease)
            .map(|kept| kept.schedule.request_renewal(ttl, now, ack_basis));
        match longest {
            None => self.fail(asked.seq, RequestError::NoSuchLease(lease)),
            Some(Err(hindrance)) => self.fail(asked.seq, RequestError::Hindered(hindrance)),
            Some(Ok(ttl)) => {
                let asked = self.begin_without_permit(Rpc::Renew, asked);
                self.start_renewal(lease, Some(asked), ttl, downgrade);
            }
        }
    }

    /// Starts tracking a release or renewal request, bypassing the proxy's limit on concurrent
    /// requests.
    ///
    /// Releases and renewals must work under overload.
    fn begin_without_permit(
        &mut self,
        rpc: Rpc,
        asked: PendingRequest,
    ) -> (PendingRequest, RequestGuard) {
        self.pending_requests += 1;
        (asked, self.sessions.admission.begin_request(rpc, asked.received))
    }

    pub(super) fn start_renewal(
        &mut self,
        lease: LeaseNumber,
        asked: Option<(PendingRequest, RequestGuard)>,
        ttl: Ttl,
        downgrade: bool,
    ) {
        let Some(id) = self.shared.state().leases.get_mut(&lease).map(|kept| {
            let before = kept.id.clone();
            if downgrade {
                // Even a failed downgrade may apply on some nodes, so later renewals must complete
                // it on the others.
                kept.id = kept.id.shared();
            }
            before
        }) else {
            return;
        };
        let (coordinator, sessions, ack_basis) =
            (self.coordinator.clone(), self.sessions.clone(), self.shared.state().acked);
        let ttl = ttl.min(self.allowed_ttl());
        self.work.push(Box::pin(async move {
            let (_permit, ttl) = match &asked {
                Some(_) => (None, ttl),
                None => sessions.throttle.renewal(&coordinator, ttl).await,
            };
            let (ttl, started, suspend_count) =
                (coordinator.clamp_ttl(ttl), coordinator.now(), coordinator.suspend_count());
            let answer = match downgrade {
                true => coordinator.downgrade(&id, ttl, ack_basis.1).await,
                false => coordinator.renew(&id, ttl, ack_basis.1).await,
            };
            CompletedOperation::Renewed(
                PendingRenewal { lease, asked, ack_basis, started, ttl, suspend_count },
                answer,
            )
        }));
    }

    pub(super) fn on_done(&mut self, done: CompletedOperation) {
        match done {
            CompletedOperation::Acquired { asked, mut guard, ttl, max_hold } => {
                self.pending_requests -= 1;
                guard.set_outcome(self.on_acquired(asked, ttl, max_hold));
            }
            CompletedOperation::AuditFailed { asked, guard, why } => {
                self.acquires.remove(&asked.seq);
                self.fail(asked.seq, RequestError::Unwritten(why));
                self.finish_request(Some((asked, guard)), RequestOutcome::Unavailable);
            }
            CompletedOperation::PendingLeaseMove(adopted, answer) => {
                self.on_adopted(adopted, answer)
            }
            CompletedOperation::Renewed(renewal, answer) => self.on_renewed(renewal, answer),
            CompletedOperation::Released { lease, asked, answer } => {
                let outcome = match &answer {
                    Ok(ReleaseOutcome::Released) => RequestOutcome::Released,
                    Ok(ReleaseOutcome::NotHeld) => RequestOutcome::NotHeld,
                    Err(_) => RequestOutcome::Unavailable,
                };
                match answer {
                    Ok(released) => self.send_event(SessionEvent::Released(lease, released)),
                    Err(no_quorum) => {
                        let seq = asked.as_ref().map_or(lease, |(asked, _)| asked.seq);
                        self.fail(seq, RequestError::NoQuorum(no_quorum));
                    }
                }
                self.finish_request(asked, outcome);
            }
            CompletedOperation::Resumed { session_id, seq, hand_over } => {
                self.on_leases_transferred(session_id, seq, hand_over)
            }
        }
    }

    fn finish_request(
        &mut self,
        asked: Option<(PendingRequest, RequestGuard)>,
        outcome: RequestOutcome,
    ) {
        if let Some((_, mut guard)) = asked {
            self.pending_requests -= 1;
            guard.set_outcome(outcome);
        }
    }

    pub(super) fn on_adopted(
        &mut self,
        adopted: PendingLeaseMove,
        answer: Result<LeaseStatus, NoQuorum>,
    ) {
        let PendingLeaseMove {
            asked: PendingRequest { seq, received },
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
        let PendingRenewal { lease, asked, ack_basis, started, ttl, suspend_count } = renewal;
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
                match &asked {
                    Some((asked, _)) => self.fail(asked.seq, RequestError::NoQuorum(no_quorum)),
                    None => self.last_renewal_error = Some(no_quorum),
                }
                RequestOutcome::Unavailable
            }
        };
        self.finish_request(asked, outcome);
    }
}

fn cap_ttl(ttl: Ttl, max_hold: Option<Duration>) -> Ttl {
    if mutant!("grant-outlasts-max-hold") {
        return ttl;
    }
    let ms = max_hold.map_or(u64::MAX, |hold| u64::try_from(hold.as_millis()).unwrap_or(u64::MAX));
    Ttl::from_millis(ms, ttl).unwrap_or(ttl)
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
