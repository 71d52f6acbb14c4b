//! Executes the requests of a session's client.
//!
//! Each request runs as a future inside the session's task. The `operation_results` module turns
//! its result into a response.

use std::time::Duration;

use redlockd_cluster::coordinator::acquire::request::{
    AcquireFailure, AcquireOptions, AcquireSpec,
};
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::metrics::Rpc;
use redlockd_engine::lease::{LockName, Ttl, TtlBounds};
use redlockd_engine::mutant;
use redlockd_engine::permissions::Permission;
use tokio::sync::oneshot;

use super::state::SessionLease;
use super::{
    CompletedOperation, InvalidField, KEEP_FOR_UNSUPPORTED, LeaseNumber, MAX_LEASES,
    MAX_PENDING_REQUESTS, PendingAdoption, PendingRenewal, PendingRequest, RequestError, Seq,
    Session, SessionEvent,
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
        pending: PendingRequest,
        pool: LimitedResource,
    ) -> Option<RequestGuard> {
        let mut guard = self.sessions.admission.begin_request(rpc, pending.received);
        match guard.admit(pool, &self.authorizer.caller(&self.caller)) {
            Ok(()) => Some(guard),
            Err(full) => {
                self.fail(pending.seq, RequestError::TooMany(full));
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
        pending: PendingRequest,
        spec: AcquireSpec,
        options: AcquireOptions,
        max_hold: Option<Duration>,
    ) {
        let mut spec = AcquireSpec { ttl: cap_ttl(spec.ttl, max_hold), ..spec };
        spec.request
            .iter_mut()
            .for_each(|(request_id, _)| self.authorizer.scope_request_id(request_id));
        if self.reject_if_unavailable(pending.seq)
            || !self.authorize_lock(pending.seq, spec.names())
        {
            return;
        }
        if spec.about.takes_over
            && let Err(denied) = self.authorizer.may(Permission::Force, spec.name.as_str())
        {
            return self.fail(pending.seq, RequestError::Denied(denied));
        }
        if spec.bundle.is_some()
            && let Some((one, other)) = self.coordinator.find_split_names(spec.names())
        {
            let problem = format!(
                "all lock names of a request must be in the same node group, but {:?} and {:?} are \
                 in different groups",
                one.as_str(),
                other.as_str()
            );
            return self.fail(
                pending.seq,
                RequestError::Invalid(InvalidField { field: "more_names", problem }),
            );
        }
        let pool =
            if spec.wait.is_zero() { LimitedResource::Requests } else { LimitedResource::Waiters };
        let Some(guard) = self.admit(Rpc::Acquire, pending, pool) else { return };
        let guard = guard.with_trace(&spec.trace);
        let (mut answer, answered) = oneshot::channel();
        self.acquires.insert(pending.seq, answered);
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
                        Err(why) => return CompletedOperation::AuditFailed { pending, guard, why },
                    },
                }
                CompletedOperation::Acquired { pending, guard, ttl, max_hold }
            }));
        }
        self.work.push(Box::pin(async move {
            coordinator.acquire_and_send(spec, options, answer).await;
            CompletedOperation::Acquired { pending, guard, ttl, max_hold }
        }));
    }

    /// Returns the longest TTL that the configuration and the access file allow this client now.
    fn allowed_ttl(&self) -> Ttl {
        self.authorizer.ttls(&TtlBounds { default: self.max_ttl, longest: self.max_ttl }).longest
    }

    pub(super) fn adopt(
        &mut self,
        pending: PendingRequest,
        id: LockId,
        ttl: Ttl,
        attempt: u32,
        max_hold: Option<Duration>,
    ) {
        let requested_ttl = cap_ttl(ttl, max_hold);
        let ttl = self.coordinator.clamp_ttl(requested_ttl.min(self.allowed_ttl()));
        if self.reject_if_unavailable(pending.seq) || !self.authorize_lock(pending.seq, id.names())
        {
            return;
        }
        let Some(guard) = self.admit(Rpc::Adopt, pending, LimitedResource::Requests) else {
            return;
        };
        self.pending_requests += 1;
        let (coordinator, started, suspend_count) =
            (self.coordinator.clone(), self.coordinator.now(), self.coordinator.suspend_count());
        self.work.push(Box::pin(async move {
            let mut adoption = coordinator.adoption(id, ttl, attempt);
            let answer = coordinator.adopt(&mut adoption, pending.received).await;
            let (before, id) = (adoption.old, adoption.new);
            CompletedOperation::PendingAdoption(
                PendingAdoption {
                    pending,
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

    /// Handles a release request. A release bypasses admission control, because it reduces the
    /// proxy's load.
    pub(super) fn release(
        &mut self,
        lease: LeaseNumber,
        keep_for: Duration,
        pending: PendingRequest,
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
                pending.seq,
                RequestError::Invalid(InvalidField { field: "keep_for", problem }),
            );
        }
        match self.remove_lease(lease) {
            Some(kept) => self.start_release(lease, kept, Some((pending, keep_for))),
            None => self.fail(pending.seq, RequestError::NoSuchLease(lease)),
        }
    }

    pub(super) fn start_release(
        &mut self,
        lease: LeaseNumber,
        kept: Box<SessionLease>,
        pending: Option<(PendingRequest, Duration)>,
    ) {
        if kept.grant.is_some() {
            // The grant was never delivered. Dropping it releases the lock.
            return self.send_event(SessionEvent::Released(lease, ReleaseOutcome::Released));
        }
        let keep_for = pending.map(|(_, keep_for)| keep_for);
        let at = pending.map_or_else(|| self.coordinator.now(), |(pending, _)| pending.received);
        let pending = pending.map(|(pending, _)| self.begin_without_permit(Rpc::Release, pending));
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
            CompletedOperation::Released { lease, pending, answer }
        }));
    }

    pub(super) fn renew_now(
        &mut self,
        lease: LeaseNumber,
        pending: PendingRequest,
        ttl: Option<Ttl>,
        downgrade: bool,
    ) {
        if downgrade
            && self.shared.state().leases.get(&lease).is_some_and(|kept| !kept.id.can_downgrade())
        {
            return self.fail(pending.seq, RequestError::SharedAlready);
        }
        if self.pending_requests >= MAX_PENDING_REQUESTS {
            return self.fail(pending.seq, RequestError::TooManyUnanswered);
        }
        let names: Option<Vec<LockName>> =
            self.shared.state().leases.get(&lease).map(|kept| kept.id.names().cloned().collect());
        if names.is_some_and(|names| !self.authorize_lock(pending.seq, &names)) {
            return;
        }
        let sessions = &self.sessions;
        let (now, ack_basis) =
            (sessions.since_epoch(self.coordinator.now()), sessions.since_epoch(pending.received));
        let longest = self
            .shared
            .state()
            .leases
            .get_mut(&lease)
            .map(|kept| kept.schedule.request_renewal(ttl, now, ack_basis));
        match longest {
            None => self.fail(pending.seq, RequestError::NoSuchLease(lease)),
            Some(Err(hindrance)) => self.fail(pending.seq, RequestError::Hindered(hindrance)),
            Some(Ok(ttl)) => {
                let pending = self.begin_without_permit(Rpc::Renew, pending);
                self.start_renewal(lease, Some(pending), ttl, downgrade);
            }
        }
    }

    /// Counts a release or renewal as in flight, without applying the concurrent request limit.
    ///
    /// Releases and renewals must work even when the proxy is overloaded.
    fn begin_without_permit(
        &mut self,
        rpc: Rpc,
        pending: PendingRequest,
    ) -> (PendingRequest, RequestGuard) {
        self.pending_requests += 1;
        (pending, self.sessions.admission.begin_request(rpc, pending.received))
    }

    pub(super) fn start_renewal(
        &mut self,
        lease: LeaseNumber,
        pending: Option<(PendingRequest, RequestGuard)>,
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
            let (_permit, ttl) = match &pending {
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
                PendingRenewal { lease, pending, ack_basis, started, ttl, suspend_count },
                answer,
            )
        }));
    }
}

fn cap_ttl(ttl: Ttl, max_hold: Option<Duration>) -> Ttl {
    if mutant!("grant-outlasts-max-hold") {
        return ttl;
    }
    let ms = max_hold.map_or(u64::MAX, |hold| u64::try_from(hold.as_millis()).unwrap_or(u64::MAX));
    Ttl::from_millis(ms, ttl).unwrap_or(ttl)
}
