//! Request handlers shared by all front ends (gRPC, JSON and the status page).
//!
//! This layer authorizes callers, applies admission control, enforces deadlines and records
//! metrics. It takes and returns protobuf messages and leaves the transport to the front end.
//!
//! - [`convert`] validates messages and converts them to and from domain types.
//! - [`error`] maps internal errors to the errors that clients receive.
//! - [`session`] and [`watch`] handle the streaming RPCs.
//! - [`operators`] and `overview` handle the operator RPCs.
//! - [`page_token`] encodes the position of a paginated listing.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use redlockd_cluster::coordinator::acquire::attempt::{AcquireFailure, Grant};
use redlockd_cluster::coordinator::acquire::request::CallerInfo;
use redlockd_cluster::coordinator::client_activity::ClientActivity;
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_cluster::metrics::{RequestOutcome, Rpc};
use redlockd_cluster::trace::Trace;
use redlockd_engine::lease::TtlBounds;
use redlockd_engine::long_hold::DEFAULT_MAX_HOLD;
use redlockd_engine::permissions::Permission;
use tokio::time::Instant;

use crate::access::authorization::{AccessRules, CallerAuthorizer, Credentials};
use crate::admission::{
    AdmissionControl, CallerResourceUsage, LimitExceeded, LimitedResource, Peer, Permit,
};
use crate::proto;
use crate::session::SessionManager;
use crate::telemetry::otlp::Tracer;

mod acquire_options;
pub mod convert;
pub mod error;
pub mod field_error;
mod history;
mod hold_change;
mod lease_metadata;
mod list;
mod list_waits;
mod lock_overview;
mod multi_key;
mod node_groups;
pub mod operators;
pub mod page_token;
mod recovery;
mod renew_batch;
pub mod session;
mod settings;
pub mod watch;

#[doc(hidden)]
pub use crate::compat::aliases::api::*;
use error::ApiError;
use lock_overview::OverviewCache;

/// A handle to the proxy's request handlers, bound to one caller. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    coordinator: Arc<NodeGroupRouter>,
    sessions: Arc<SessionManager>,
    admission: Arc<AdmissionControl>,
    ttls: TtlBounds,
    max_hold: Duration,
    rules: AccessRules,
    caller: CallerResourceUsage,
    /// Caller metadata that is common to all requests of this caller, such as the peer address.
    caller_info: Arc<CallerInfo>,
    tracer: Option<Arc<Tracer>>,
    overviews: Arc<OverviewCache>,
}

/// Per-request context: receipt time, deadline, the caller's credentials and the trace.
pub struct RequestContext {
    received: Instant,
    deadline: Option<Instant>,
    claim: CallerAuthorizer,
    trace: Trace,
}

/// A handler's response, paired with the outcome label for metrics.
type HandlerResult<T> = Result<(T, RequestOutcome), ApiError>;

impl Api {
    /// Creates the request handlers. `coordinator` executes the lock operations, `gate` limits
    /// concurrent requests, and `ttls` and `rules` restrict what callers may request.
    pub fn new(
        coordinator: Arc<NodeGroupRouter>,
        gate: Arc<AdmissionControl>,
        ttls: TtlBounds,
        rules: AccessRules,
    ) -> Self {
        let sessions = SessionManager::new(coordinator.clone(), gate.clone());
        let (caller, about, overviews) =
            (CallerResourceUsage::default(), Arc::default(), Arc::default());
        let max_hold = DEFAULT_MAX_HOLD;
        Self {
            coordinator,
            sessions,
            admission: gate,
            ttls,
            max_hold,
            rules,
            caller,
            caller_info: about,
            tracer: None,
            overviews,
        }
    }

    /// Sets the longest long hold that a request may specify.
    pub(crate) fn with_max_hold(self, max_hold: Duration) -> Self {
        Self { max_hold, ..self }
    }

    /// Sets the tracer that samples requests. `None` disables tracing.
    pub fn with_tracer(self, traces: Option<Arc<Tracer>>) -> Self {
        Self { tracer: traces, ..self }
    }

    /// Returns a handle for the client `peer`, so that its requests count against that client's
    /// resource limits.
    pub fn for_peer(&self, peer: Peer) -> Self {
        let about = Arc::new(CallerInfo { peer: peer.to_string(), ..CallerInfo::default() });
        Self { caller: self.admission.caller(peer), caller_info: about, ..self.clone() }
    }

    /// Returns this caller's ID and the proxy's tracker of which clients are active.
    ///
    /// The server uses both to read from client connections fairly.
    pub fn client_activity(&self) -> (usize, Arc<ClientActivity>) {
        (self.caller.id(), self.coordinator.client_activity().clone())
    }

    /// Reserves one unit of the limited resource `pool` for this caller. Fails if the limit is
    /// reached.
    pub fn acquire_permit(&self, pool: LimitedResource) -> Result<Permit, LimitExceeded> {
        self.admission.acquire_permit(pool, &self.caller)
    }

    /// Returns whether requests need credentials attached, because an access file or audit log is
    /// configured.
    pub fn needs_credentials(&self) -> bool {
        self.rules.needs_credentials()
    }

    /// Creates the context for a request that has just arrived.
    ///
    /// `timeout` is the client's timeout. `headers` may carry a W3C trace context.
    pub fn request_context(
        &self,
        headers: &HeaderMap,
        timeout: Option<Duration>,
        credentials: Option<Credentials>,
    ) -> RequestContext {
        let received = self.coordinator.now();
        // Expire slightly early, so that our error reaches the client before its own timeout fires.
        let margin = |timeout: Duration| {
            (timeout / 10).clamp(Duration::from_millis(1), Duration::from_millis(10))
        };
        // A timeout that overflows `Instant` means no deadline.
        let deadline = timeout
            .and_then(|timeout| received.checked_add(timeout.saturating_sub(margin(timeout))));
        let trace = self
            .tracer
            .as_ref()
            .map(|traces| traces.trace_request(headers, received))
            .unwrap_or_default();
        RequestContext {
            received,
            deadline,
            claim: CallerAuthorizer::new(&self.rules, credentials),
            trace,
        }
    }

    /// Waits until the proxy has finished all work during a graceful shutdown. Call this after the
    /// coordinator has started to drain.
    ///
    /// The work comprises sessions, requests, acquire attempts and the operations queued for each
    /// reachable node.
    pub async fn drained(&self) {
        self.sessions.ended().await;
        self.coordinator.drained().await;
        while !self.admission.is_idle() {
            self.coordinator
                .env()
                .sleep_until(self.coordinator.now() + Duration::from_millis(5))
                .await;
            self.coordinator.drained().await;
        }
    }

    /// Runs a handler with admission control, metrics, tracing and the client's deadline.
    ///
    /// `work` is passed pinned because the future is large and moving it would copy it.
    async fn serve<T>(
        &self,
        rpc: Rpc,
        pool: LimitedResource,
        context: &RequestContext,
        work: Pin<&mut impl Future<Output = HandlerResult<T>>>,
    ) -> Result<T, ApiError> {
        // The guard records the request as cancelled if this future is dropped.
        let mut guard =
            self.admission.begin_request(rpc, context.received).with_trace(&context.trace);
        let answer = match guard.admit(pool, &context.claim.caller(&self.caller)) {
            Err(full) => Err(full.into()),
            Ok(()) => {
                let work = async {
                    match context.trace.is_enabled() {
                        // Boxed, so that the many untraced requests do not pay for the larger
                        // future.
                        true => Box::pin(context.trace.scope(work)).await,
                        false => work.await,
                    }
                };
                tokio::select! {
                    biased;
                    answer = work => answer,
                    () = self.coordinator.deadline(context.deadline) => Err(ApiError::deadline_exceeded()),
                }
            }
        };
        guard.set_outcome(answer.as_ref().map_or_else(ApiError::outcome, |(_, outcome)| *outcome));
        answer.map(|(answer, _)| answer)
    }

    /// Handles `Acquire`: takes a lock, waiting for it if the request allows that.
    ///
    /// The front end must keep the returned grant with the response. Dropping the grant before it
    /// is marked as delivered releases the lock.
    pub async fn acquire(
        &self,
        message: proto::AcquireRequest,
        context: RequestContext,
    ) -> Result<(proto::AcquireResponse, Option<Grant>), ApiError> {
        let waits = message.wait.is_some_and(|wait| wait.seconds > 0 || wait.nanos > 0);
        let pool = if waits { LimitedResource::Waiters } else { LimitedResource::Requests };
        self.serve(Rpc::Acquire, pool, &context, pin!(self.try_acquire(message, &context))).await
    }

    async fn try_acquire(
        &self,
        message: proto::AcquireRequest,
        &RequestContext { received, deadline, ref claim, ref trace }: &RequestContext,
    ) -> HandlerResult<(proto::AcquireResponse, Option<Grant>)> {
        let about = acquire_options::caller_info(&message, &self.caller_info, claim)?;
        let options = acquire_options::parse(&message, self.max_hold, claim, &self.coordinator)?;
        let mut spec = convert::acquire(
            message,
            about,
            &self.coordinator.clamp_ttls(claim.ttls(&self.ttls)),
            received,
            deadline,
        )?;
        claim.may_all(Permission::Lock, spec.names())?;
        if spec.bundle.is_some() {
            node_groups::check_same_group(&self.coordinator, spec.names())?;
        }
        spec.trace.clone_from(trace);
        spec.request.iter_mut().for_each(|(request_id, _)| claim.scope_request_id(request_id));
        let (ttl, requested) = (spec.ttl, (spec.slots == 1).then(|| spec.name.clone()));
        let outcome = if spec.about.takes_over {
            claim.may(Permission::Force, spec.name.as_str())?;
            Box::pin(self.sessions.take_over_with_options(spec, options, claim)).await?
        } else {
            self.coordinator.acquire_with_options(spec, options).await
        };
        let grant = match outcome {
            Ok(grant) => grant.with_observer(claim.clone()),
            Err(AcquireFailure::Contended { owner, retry_after, sharers, line, name, .. }) => {
                let mut contended =
                    convert::contended(owner, retry_after, sharers, line, name.as_ref());
                // The blocking name can be an ancestor that the caller may not see.
                if let Some(blocking) = name.or(requested).filter(|_| !options.abandon)
                    && self.coordinator.may_be_hold(&blocking, retry_after)
                    && claim
                        .visibility()
                        .is_none_or(|rights| rights.allow(Permission::See, blocking.as_str()))
                {
                    Box::pin(acquire_options::describe_hold(
                        &self.coordinator,
                        &blocking,
                        &mut contended,
                    ))
                    .await;
                }
                let outcome = Some(proto::acquire_response::Outcome::Contended(contended));
                return Ok(((proto::AcquireResponse { outcome }, None), RequestOutcome::Contended));
            }
            Err(failure) => return Err(failure.into()),
        };
        // Recompute the validity as late as possible.
        match grant.answer() {
            Some((validity, served_for)) => {
                let mut response = convert::granted(&grant, validity, served_for);
                if let Some(proto::acquire_response::Outcome::Granted(granted)) =
                    &mut response.outcome
                {
                    granted.hold_for = options.hold_for.map(proto::proto_duration);
                }
                Ok(((response, Some(grant)), RequestOutcome::Granted))
            }
            None => {
                Err(AcquireFailure::TooLate { elapsed: self.coordinator.now() - received, ttl }
                    .into())
            }
        }
    }

    /// Handles `Release`: releases a lock, and optionally keeps it unavailable to others for the
    /// duration `keep_for`.
    pub async fn release(
        &self,
        message: proto::ReleaseRequest,
        context: RequestContext,
    ) -> Result<proto::ReleaseResponse, ApiError> {
        let work = async {
            let id = convert::lock_id(&message.lock_id)?;
            let keep_for = convert::keep_for_any_hold(message.keep_for)?;
            if !keep_for.is_zero() && !id.supports_minimum_hold() {
                return Err(field_error::invalid_field(
                    "keep_for",
                    crate::session::KEEP_FOR_UNSUPPORTED,
                )
                .into());
            }
            context.claim.authenticate()?;
            let released = self.coordinator.release_and_keep(&id, keep_for).await?;
            self.coordinator.record_release(
                &id,
                released,
                keep_for,
                context.received,
                &context.claim,
            );
            let outcome = if released == ReleaseOutcome::Released {
                RequestOutcome::Released
            } else {
                RequestOutcome::NotHeld
            };
            Ok((
                proto::ReleaseResponse { outcome: convert::release_outcome(released).into() },
                outcome,
            ))
        };
        self.serve(Rpc::Release, LimitedResource::Requests, &context, pin!(work)).await
    }

    /// Handles `Renew`: extends a lease by its TTL from now, optionally downgrading it to shared.
    pub async fn renew(
        &self,
        message: proto::RenewRequest,
        context: RequestContext,
    ) -> Result<proto::RenewResponse, ApiError> {
        let work = async {
            let id = convert::lock_id(&message.lock_id)?;
            let bounds = self.coordinator.clamp_ttls(context.claim.ttls(&self.ttls));
            let ttl = convert::renewal_ttl(message.ttl, &bounds)?.min(bounds.longest);
            context.claim.may_all(Permission::Lock, id.names())?;
            if message.downgrade && !id.can_downgrade() {
                return Err(ApiError::shared_already());
            }
            let lease = match message.downgrade {
                true => self.coordinator.downgrade(&id, ttl, context.received).await?,
                false => self.coordinator.renew(&id, ttl, context.received).await?,
            };
            self.coordinator.record_event(
                &id,
                lease.to_event(),
                self.coordinator.now(),
                &context.claim,
            );
            Ok((
                convert::renewed(lease),
                if lease.held { RequestOutcome::Renewed } else { RequestOutcome::Lost },
            ))
        };
        self.serve(Rpc::Renew, LimitedResource::Requests, &context, pin!(work)).await
    }

    /// Handles `Check`: reports whether a lease is still held, and for how long.
    pub async fn check(
        &self,
        message: proto::CheckRequest,
        context: RequestContext,
    ) -> Result<proto::CheckResponse, ApiError> {
        let work = async {
            let id = convert::lock_id(&message.lock_id)?;
            context.claim.authenticate()?;
            let lease = self.coordinator.check(&id, context.received).await?;
            Ok((
                convert::checked(lease, &id),
                if lease.held { RequestOutcome::Held } else { RequestOutcome::NotHeld },
            ))
        };
        self.serve(Rpc::Check, LimitedResource::Requests, &context, pin!(work)).await
    }

    /// Handles `Get`: returns the holders and waiters of a lock.
    pub async fn get(
        &self,
        message: proto::GetRequest,
        context: RequestContext,
    ) -> Result<proto::GetResponse, ApiError> {
        let work = async {
            let name = convert::name(&message.name)?;
            context.claim.may(Permission::See, name.as_str())?;
            let slots = convert::slots(message.slots, &name)?;
            let (queue, waiters) =
                (self.waiters_for(&name, &context.claim), self.coordinator.waiters(&name));
            if slots > 1 {
                let (holders, queue) =
                    futures::join!(self.coordinator.holders(&name, slots), queue);
                let holders = holders?;
                let outcome = if holders.len() == slots as usize {
                    RequestOutcome::Held
                } else {
                    RequestOutcome::Free
                };
                let answer = convert::holders(&holders, slots, waiters, queue.first);
                let answer = proto::GetResponse {
                    total_waiters: queue.waiters.max(answer.waiters),
                    ..answer
                };
                return Ok((self.add_holder_metadata(&name, answer).await, outcome));
            }
            let (holding, around, queue) = futures::join!(
                self.coordinator.get(&name),
                self.coordinator.related_path_locks(&name),
                queue
            );
            let (holding, mut around) = (holding?, around?);
            around
                .above
                .take_if(|(above, _)| context.claim.may(Permission::See, above.as_str()).is_err());
            let outcome =
                if holding.held.is_some() { RequestOutcome::Held } else { RequestOutcome::Free };
            let (hold_left, is_released) =
                (self.coordinator.hold_left(&name, &holding), holding.is_released());
            let mut answer = convert::holding(holding, &around, waiters, queue.first);
            if let Some(proto::get_response::State::Held(held)) = &mut answer.state {
                (held.hold_left, held.released) =
                    (hold_left.map(proto::proto_duration), is_released);
            }
            let answer =
                proto::GetResponse { total_waiters: queue.waiters.max(answer.waiters), ..answer };
            Ok((self.add_holder_metadata(&name, answer).await, outcome))
        };
        self.serve(Rpc::Get, LimitedResource::Requests, &context, pin!(work)).await
    }

    /// Authenticates a caller without checking any permission, for example for gRPC reflection
    /// requests.
    pub fn authenticate(&self, credentials: Option<Credentials>) -> Result<(), ApiError> {
        Ok(CallerAuthorizer::new(&self.rules, credentials).authenticate()?)
    }
}
