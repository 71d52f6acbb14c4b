//! The `Acquire` handler.

use std::pin::pin;
use std::time::Duration;

use redlockd_cluster::coordinator::acquire::grant::Grant;
use redlockd_cluster::coordinator::acquire::request::AcquireError;
use redlockd_engine::admission::permissions::Permission;
use redlockd_redis::metrics::{RequestOutcome, Rpc};

use super::acquire_validation::AcquireValidator;
use super::error::ApiError;
use super::handle::{Api, HandlerResult, RequestContext};
use super::{acquire_options, convert};
use crate::admission::LimitedResource;
use crate::admission::activity::RefusableAcquire;
use crate::proto;
use crate::session::operations::LeaseOperations;

/// Whether an acquire with `wait` may join the wait queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Queueing {
    Allowed,
    /// The acquire makes one attempt, unless that would pass a waiter. If it makes none, its
    /// response has no outcome.
    Forbidden,
}

pub(super) fn has_wait(message: &proto::AcquireRequest) -> bool {
    message.wait.is_some_and(|wait| wait.seconds > 0 || wait.nanos > 0)
}

impl Api {
    /// Handles `Acquire`: takes a lock, waiting for it if the request allows that.
    ///
    /// The transport layer must keep the returned grant alive until the response is sent, and then
    /// mark it as delivered. Dropping an undelivered grant releases the lock.
    pub async fn acquire(
        &self,
        message: proto::AcquireRequest,
        mut context: RequestContext,
    ) -> Result<(proto::AcquireResponse, Option<Grant>), ApiError> {
        self.acquire_with(message, &mut context, Queueing::Allowed).await
    }

    pub(super) async fn acquire_with(
        &self,
        message: proto::AcquireRequest,
        context: &mut RequestContext,
        queueing: Queueing,
    ) -> Result<(proto::AcquireResponse, Option<Grant>), ApiError> {
        let names = std::iter::once(&message.name).chain(&message.more_names);
        context.prefixes = self.admission.prefixes_of(names.map(String::as_str));

        let waits = queueing == Queueing::Allowed && has_wait(&message);
        let pool = if waits { LimitedResource::Waiters } else { LimitedResource::Requests };
        let work = pin!(self.try_acquire(message, context, queueing));
        self.serve(Rpc::Acquire, pool, context, work).await
    }

    async fn try_acquire(
        &self,
        message: proto::AcquireRequest,
        &RequestContext { received, deadline, ref authorizer, ref trace, prefixes }: &RequestContext,
        queueing: Queueing,
    ) -> HandlerResult<(proto::AcquireResponse, Option<Grant>)> {
        let validator = AcquireValidator {
            router: &self.router,
            authorizer,
            caller_info: &self.caller_info,
            ttls: &self.ttls,
            max_hold_for: self.max_hold,
        };
        let mut spec = validator.validate_and_authorize(message, None, received, deadline)?;

        // A caller that may not queue here repeats its request as a plain call.
        let is_repeated = queueing == Queueing::Forbidden && !spec.wait.is_zero();
        if is_repeated {
            // A multi-key request has a queue per key, and a takeover waits for the revoked lease.
            if spec.keys.is_some() || spec.caller.takes_over || self.router.waiters(&spec.name) > 0
            {
                return Ok(((proto::AcquireResponse::default(), None), RequestOutcome::Contended));
            }
            spec.wait = Duration::ZERO;
        }

        spec.trace.clone_from(trace);
        let ttl = spec.ttl;
        let options = spec.options;
        let is_semaphore = spec.slots > 1;
        let requested = spec.name.clone();
        let refusable = RefusableAcquire::new(&spec, prefixes).filter(|_| !is_repeated);

        let result = if spec.caller.takes_over {
            Box::pin(self.sessions.take_over(spec, authorizer)).await?
        } else {
            self.router.acquire(spec).await
        };

        let (result, outcome) = LeaseOperations::new(&self.sessions, authorizer)
            .finish_acquire(result, refusable.as_ref());

        let grant = match result {
            Ok(grant) => grant,
            Err(AcquireError::Contended {
                owner,
                retry_after,
                shared_holders,
                position,
                name,
                by_copy,
                ..
            }) => {
                let mut contended =
                    convert::contended(owner, retry_after, shared_holders, position, name.as_ref());
                contended.held_by_same_request = by_copy;

                let is_one_lock = name.is_some() || !is_semaphore;
                let blocking = name.unwrap_or(requested);

                // The blocking name can be an ancestor that the caller may not see.
                if !options.abandon
                    && is_one_lock
                    && self.router.may_be_hold(&blocking, retry_after)
                    && authorizer.visibility().is_none_or(|permissions| {
                        permissions.allow(Permission::See, blocking.as_str())
                    })
                {
                    Box::pin(acquire_options::describe_hold(
                        &self.router,
                        &blocking,
                        &mut contended,
                    ))
                    .await;
                }
                let contended = proto::acquire_response::Outcome::Contended(contended);
                return Ok(((proto::AcquireResponse { outcome: Some(contended) }, None), outcome));
            }
            Err(failure) => return Err(failure.into()),
        };

        // Recompute the validity as late as possible.
        let Some((validity, served_for)) = grant.answer() else {
            let elapsed = self.router.now() - received;
            return Err(AcquireError::TooLate { elapsed, ttl }.into());
        };
        let mut response = convert::granted(&grant, validity, served_for);
        if let Some(proto::acquire_response::Outcome::Granted(granted)) = &mut response.outcome {
            granted.hold_for = options.hold_for.map(proto::proto_duration);
        }
        Ok(((response, Some(grant)), outcome))
    }
}
