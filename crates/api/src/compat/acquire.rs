//! The released functions that take or return an [`AcquireSpec`] or an [`AcquireFailure`], and the
//! conversion of an [`AcquireError`] to a session's released events.

use std::sync::Arc;

use redlockd_cluster::coordinator::acquire::grant::Grant;
use redlockd_cluster::coordinator::acquire::request::{
    AcquireError, AcquireFailure, AcquireSpec, CallerInfo,
};
use redlockd_engine::lease::TtlBounds;
use tokio::time::Instant;

use crate::access::authorization::{AuditWriteError, CallerAuthorizer};
use crate::api::convert::acquire_request;
use crate::api::error::ApiError;
use crate::proto;
use crate::session::{InvalidField, RequestError, Seq, SessionEvent, SessionManager};

/// Validates an `Acquire` request and converts it to an [`AcquireSpec`].
pub fn acquire(
    message: proto::AcquireRequest,
    caller_info: Arc<CallerInfo>,
    bounds: &TtlBounds,
    received: Instant,
    deadline: Option<Instant>,
) -> Result<AcquireSpec, InvalidField> {
    acquire_request(message, caller_info, bounds, received, deadline).map(AcquireSpec::from)
}

impl SessionManager {
    /// Acquires a lock. If another caller holds it, revokes that lease and waits for the lock to
    /// become free.
    pub async fn take_over(
        &self,
        spec: AcquireSpec,
        by: &CallerAuthorizer,
    ) -> Result<Result<Grant, AcquireFailure>, AuditWriteError> {
        Ok(self.take_over_lock(spec.into(), by).await?.map_err(AcquireFailure::from))
    }
}

impl From<AcquireFailure> for ApiError {
    fn from(failure: AcquireFailure) -> Self {
        AcquireError::from(failure).into()
    }
}

impl RequestError {
    pub(crate) fn acquire(error: AcquireError) -> Self {
        Self::Acquire(error.into())
    }
}

impl SessionEvent {
    /// Returns the response to request number `acquire`, which has failed with `error`.
    pub(crate) fn not_granted(acquire: Seq, error: AcquireError) -> Self {
        match error.into() {
            AcquireFailure::Contended { owner, retry_after, sharers, line, name, .. } => {
                Self::Contended { acquire, owner, retry_after, sharers, line, name }
            }
            failure => Self::Failed(acquire, RequestError::Acquire(failure)),
        }
    }
}
