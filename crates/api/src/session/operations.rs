//! The acquire, renewal and release that unary calls and sessions share.
//!
//! Each operation emits its lease event and returns its `outcome` label for the request metrics.
//! The caller validates, authorizes and admits the request, and builds the response.

use std::time::Duration;

use redlockd_cluster::coordinator::NoQuorum;
use redlockd_cluster::coordinator::acquire::grant::Grant;
use redlockd_cluster::coordinator::acquire::request::AcquireError;
use redlockd_cluster::coordinator::inspect::history::{LeaseEvent, LeaseRecord, LeaseRef};
use redlockd_cluster::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::lease::Ttl;
use redlockd_redis::metrics::RequestOutcome;
use tokio::time::Instant;

use super::state::SharedSessionState;
use super::{InvalidField, LeaseNumber, SessionManager};
use crate::access::ANYBODY;
use crate::access::authorization::CallerAuthorizer;
use crate::admission::activity::RefusableAcquire;

/// An operation's result, paired with its outcome label.
pub(crate) type Labelled<T, E> = (Result<T, E>, RequestOutcome);

/// The parameters of one renewal.
#[derive(Clone, Copy)]
pub(crate) struct Renewal<'a> {
    pub ttl: Ttl,
    /// Whether to change the lock from exclusive to shared.
    pub downgrade: bool,
    /// The receipt time of the client's message, from which the validity is measured.
    pub received: Instant,
    /// The session that has the lease, and the lease's number there. `None` for a unary call.
    pub session: Option<(&'a SharedSessionState, LeaseNumber)>,
}

/// The cause of a release.
#[derive(Clone, Copy)]
pub(crate) enum ReleaseCause {
    /// The holder has requested it. The lock stays unavailable for `keep_for`.
    Request { keep_for: Duration },
    /// The lease's session is ending. Such a release is throttled, and lets a revoked lease expire.
    SessionEnd,
}

/// The lease operations of one caller, to which their audit entries are attributed.
#[derive(Clone, Copy)]
pub(crate) struct LeaseOperations<'a> {
    sessions: &'a SessionManager,
    caller: &'a CallerAuthorizer,
}

impl<'a> LeaseOperations<'a> {
    pub(crate) fn new(sessions: &'a SessionManager, caller: &'a CallerAuthorizer) -> Self {
        Self { sessions, caller }
    }

    /// Counts a refusal, or makes a grant emit its event on delivery.
    ///
    /// `refusable` is `None` if contention would be no refusal.
    ///
    /// The caller runs the acquire itself, because cancellation differs. A cancelled call leaves the
    /// cleanup to a new task, whereas a session counts the request until its cleanup has finished.
    pub(crate) fn finish_acquire(
        self,
        result: Result<Grant, AcquireError>,
        refusable: Option<&RefusableAcquire>,
    ) -> Labelled<Grant, AcquireError> {
        if let Err(AcquireError::Contended { name, .. }) = &result
            && let Some(acquire) = refusable
        {
            let identity = self.caller.identity().ok().flatten();
            // All callers without credentials share one identity, which tells none of them apart.
            let identity = identity.as_ref().map(|it| &*it.name).filter(|name| *name != ANYBODY);
            let blocking = name.as_ref().unwrap_or(&acquire.name);
            self.sessions.admission.count_refusal(acquire, identity, blocking);
        }

        let outcome = result.as_ref().map_or_else(failure_outcome, |_| RequestOutcome::Granted);
        (result.map(|grant| grant.with_observer(self.caller.clone())), outcome)
    }

    /// Extends the lease `id`.
    pub(crate) async fn renew(
        self,
        id: &LockId,
        Renewal { ttl, downgrade, received, session }: Renewal<'_>,
    ) -> Labelled<LeaseStatus, NoQuorum> {
        let router = &self.sessions.router;
        let result = if downgrade {
            router.downgrade(id, ttl, received).await
        } else {
            router.renew(id, ttl, received).await
        };
        let Ok(status) = result else { return (result, RequestOutcome::Unavailable) };

        // A session that has given up the lease meanwhile has already reported its last event.
        if session.is_none_or(|(session, lease)| session.state().leases.contains_key(&lease)) {
            let event = match status.to_event() {
                LeaseEvent::Renewed if session.is_some() => LeaseEvent::RenewedInSession,
                event => event,
            };
            let validity = status.validity.filter(|_| status.held);
            let record = LeaseRecord::new(LeaseRef::Id(id), event, router.now());
            router.emit(LeaseRecord { validity, ..record }, self.caller);
        }

        let outcome = if status.held {
            RequestOutcome::Renewed
        } else if router.is_released(id) {
            RequestOutcome::Released
        } else {
            RequestOutcome::Lost
        };
        (result, outcome)
    }

    /// Releases the lease `id`. `requested` is the time at which the history lists the release.
    pub(crate) async fn release(
        self,
        id: &LockId,
        cause: ReleaseCause,
        requested: Instant,
    ) -> Labelled<ReleaseOutcome, NoQuorum> {
        let SessionManager { router, throttle, .. } = self.sessions;
        let (result, keep_for) = match cause {
            ReleaseCause::Request { keep_for } => {
                (router.release_and_keep(id, keep_for).await, keep_for)
            }
            ReleaseCause::SessionEnd => {
                let release = Box::pin(router.release_unless_revoked(id));
                (throttle.release(&**router.env(), release).await, Duration::ZERO)
            }
        };
        let Ok(released) = result else { return (result, RequestOutcome::Unavailable) };

        let is_released = released == ReleaseOutcome::Released;
        let hold = (is_released && !keep_for.is_zero()).then_some(keep_for);
        let record = LeaseRecord::new(LeaseRef::Id(id), released.to_event(), requested);
        router.emit(LeaseRecord { hold, ..record }, self.caller);

        (result, if is_released { RequestOutcome::Released } else { RequestOutcome::NotHeld })
    }
}

/// Checks that a release of the lease `id` can keep its lock unavailable for `keep_for`.
pub(crate) fn check_keep_for(id: &LockId, keep_for: Duration) -> Result<(), InvalidField> {
    if keep_for.is_zero() || id.supports_minimum_hold() {
        return Ok(());
    }

    let problem = "`keep_for` requires an exclusive lock on one name; omit it for shared, \
        multi-name and subtree locks";
    Err(InvalidField { field: "keep_for", problem: problem.to_owned() })
}

fn failure_outcome(failure: &AcquireError) -> RequestOutcome {
    match failure {
        AcquireError::Contended { .. } => RequestOutcome::Contended,
        AcquireError::QueueFull(_) | AcquireError::Overloaded { .. } => {
            RequestOutcome::ResourceExhausted
        }
        AcquireError::Deadline | AcquireError::Cancelled => RequestOutcome::DeadlineExceeded,
        AcquireError::Deadlock(_) => RequestOutcome::Deadlock,
        AcquireError::NoQuorum(_)
        | AcquireError::NoToken(_)
        | AcquireError::TooLate { .. }
        | AcquireError::Draining => RequestOutcome::Unavailable,
    }
}
