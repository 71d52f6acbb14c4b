//! Handles `CallBatch`, which runs many acquires and releases in one request.
//!
//! The response waits for the slowest call, so an acquire in a batch never joins a wait queue. For
//! the same reason, a client can have a batch rejected if it spans several node groups.

use std::collections::BTreeSet;

use futures::future::join_all;
use redlockd_cluster::coordinator::acquire::attempt::Grant;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::mutant;

use super::acquire::{Queueing, has_wait};
use super::convert;
use super::error::{ApiError, ApiErrorDetail, ErrorCode};
use super::field_error::{check_batch_length, invalid_field};
use super::handle::{Api, RequestContext};
use crate::proto::call::Request;
use crate::proto::call_result::Outcome;
use crate::proto::{self, proto_duration};

/// The most routing prefixes in one error, which gRPC sends in headers of a limited size.
const MAX_LISTED_PREFIXES: usize = 32;

impl Api {
    /// Handles `CallBatch`: runs each call as a separate request, with a context from
    /// `new_context`.
    ///
    /// Each call is therefore authorized, admitted, counted and audited separately. The transport
    /// layer must treat the returned grants like the one of [`Api::acquire`].
    pub async fn call_batch(
        &self,
        proto::CallBatchRequest { calls }: proto::CallBatchRequest,
        new_context: impl Fn() -> RequestContext,
    ) -> Result<(proto::CallBatchResponse, Vec<Grant>), ApiError> {
        new_context().authorizer.may_use_lock_id()?;
        check_batch_length("calls", calls.len())?;

        let outcomes = join_all(calls.into_iter().map(|call| self.run_call(call, new_context())));
        let mut results = Vec::new();
        let mut grants = Vec::new();
        for outcome in outcomes.await {
            let (outcome, grant) = outcome.unwrap_or_else(|error| (failed(&error), None));
            results.push(proto::CallResult { outcome: Some(outcome) });
            grants.extend(grant);
        }
        Ok((proto::CallBatchResponse { results }, grants))
    }

    /// Fails if `calls` belong to several node groups. The error lists their routing prefixes.
    ///
    /// A migrating prefix needs two groups, so it matches neither of them alone.
    pub fn check_single_group(
        &self,
        calls: &[proto::Call],
        new_context: impl Fn() -> RequestContext,
    ) -> Result<(), ApiError> {
        let routes = self.router.routes();
        if routes.is_empty() {
            return Ok(());
        }

        let authorizer = new_context().authorizer;
        authorizer.may_use_lock_id()?;
        let visible = authorizer.visibility();

        let mut prefixes = BTreeSet::new();
        let mut groups = BTreeSet::new();
        // A malformed call fails without contacting any group.
        let entries = calls.iter().filter_map(|call| match call.request.as_ref()? {
            Request::Acquire(acquire) => Some(routes.entry(&acquire.name)),
            Request::Release(release) => {
                Some(routes.entry(convert::lock_id(&release.lock_id).ok()?.name.as_str()))
            }
        });
        for entry in entries {
            // The error must not reveal the prefixes of other tenants.
            if let Some((prefix, place)) = entry
                && visible.as_ref().is_none_or(|permissions| permissions.can_see_prefix(prefix))
            {
                prefixes.insert(&**prefix);
                groups.insert((&**place.group(), &**place.destination()));
            } else {
                groups.insert((DEFAULT_GROUP, DEFAULT_GROUP));
            }
        }
        if groups.len() < 2 {
            return Ok(());
        }
        if mutant!("batch-spans-groups") {
            return Ok(());
        }

        self.router.metrics().count_batch_split();
        let prefixes = Vec::from_iter(prefixes.into_iter().take(MAX_LISTED_PREFIXES)).join("\n");
        Err(ApiError {
            detail: ApiErrorDetail::ErrorInfo("MIXED_GROUPS", vec![("prefixes", prefixes)]),
            ..ApiError::new(
                ErrorCode::FailedPrecondition,
                "the calls belong to several node groups, so none was run; send one batch per \
                 prefix",
            )
        })
    }

    async fn run_call(
        &self,
        call: proto::Call,
        context: RequestContext,
    ) -> Result<(Outcome, Option<Grant>), ApiError> {
        match call.request {
            Some(Request::Acquire(message)) => self.acquire_at_once(message, context).await,
            Some(Request::Release(message)) => {
                Ok((Outcome::Release(self.release(message, context).await?), None))
            }
            None => {
                Err(invalid_field("calls", "the call is empty; set `acquire` or `release`").into())
            }
        }
    }

    /// Runs an acquire without waiting. Returns `MustQueue` wherever `Acquire` would have waited.
    async fn acquire_at_once(
        &self,
        message: proto::AcquireRequest,
        mut context: RequestContext,
    ) -> Result<(Outcome, Option<Grant>), ApiError> {
        let waits = has_wait(&message);
        let must_queue = Ok((Outcome::MustQueue(proto::MustQueue {}), None));
        match self.acquire_with(message, &mut context, Queueing::Forbidden).await {
            Ok((_, None)) if waits => must_queue,
            Err(error) if waits && error.code == ErrorCode::Unavailable => must_queue,
            outcome => outcome.map(|(response, grant)| (Outcome::Acquire(response), grant)),
        }
    }
}

fn failed(error: &ApiError) -> Outcome {
    let field = match &error.detail {
        ApiErrorDetail::Field(invalid) => invalid.field,
        _ => "",
    };
    Outcome::Failed(proto::CallFailed {
        code: error.code as u32,
        message: error.text(),
        reason: error.reason().to_owned(),
        retry_after: error.retry_after.map(proto_duration),
        field: field.to_owned(),
    })
}
