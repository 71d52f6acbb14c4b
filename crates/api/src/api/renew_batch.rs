//! Handles `RenewBatch`, which renews many leases in one call.
//!
//! The renewals start together, so they share the calls to the Redis nodes.

use futures::future::join_all;

use super::error::ApiError;
use super::field_error::check_batch_length;
use super::handle::{Api, RequestContext};
use crate::proto::renew_result::Outcome;
use crate::proto::{self, proto_duration, renew_response};

impl Api {
    /// Handles `RenewBatch`: runs each renewal as a separate `Renew` request, with a context from
    /// `new_context`.
    ///
    /// Each renewal is therefore authorized, admitted, counted and audited separately.
    pub async fn renew_batch(
        &self,
        proto::RenewBatchRequest { renewals }: proto::RenewBatchRequest,
        new_context: impl Fn() -> RequestContext,
    ) -> Result<proto::RenewBatchResponse, ApiError> {
        new_context().authorizer.may_use_lock_id()?;
        check_batch_length("renewals", renewals.len())?;

        let responses =
            join_all(renewals.into_iter().map(|renewal| self.renew(renewal, new_context()))).await;
        Ok(proto::RenewBatchResponse { results: responses.into_iter().map(to_result).collect() })
    }
}

fn to_result(response: Result<proto::RenewResponse, ApiError>) -> proto::RenewResult {
    let outcome = match response {
        Ok(response) => response.outcome.map(|outcome| match outcome {
            renew_response::Outcome::Renewed(renewed) => Outcome::Renewed(renewed),
            renew_response::Outcome::Lost(lost) => Outcome::Lost(lost),
        }),
        Err(error) => Some(Outcome::Failed(proto::RenewFailed {
            code: error.code as u32,
            message: error.text(),
            reason: error.reason().to_owned(),
            retry_after: error.retry_after.map(proto_duration),
        })),
    };
    proto::RenewResult { outcome }
}
