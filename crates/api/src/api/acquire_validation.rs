//! Validates and authorizes an acquire request, for calls and for sessions.

use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::format_exact_duration;
use redlockd_cluster::coordinator::acquire::request::{AcquireRequest, CallerInfo};
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::admission::permissions::Permission;
use redlockd_engine::lease::{LockName, TtlBounds};
use redlockd_redis::metrics::Rpc;
use tokio::time::Instant;

use super::error::ApiError;
use super::field_error::invalid_field;
use super::{acquire_options, convert};
use crate::access::AccessDenied;
use crate::access::authorization::CallerAuthorizer;
use crate::proto;
use crate::session::{InvalidField, SessionCommand};

/// The reason why an acquire request is not attempted.
pub(crate) enum AcquireRejection {
    Invalid(InvalidField),
    Denied(AccessDenied),
}

impl From<InvalidField> for AcquireRejection {
    fn from(invalid: InvalidField) -> Self {
        Self::Invalid(invalid)
    }
}

impl From<AccessDenied> for AcquireRejection {
    fn from(denied: AccessDenied) -> Self {
        Self::Denied(denied)
    }
}

impl From<AcquireRejection> for ApiError {
    fn from(rejection: AcquireRejection) -> Self {
        match rejection {
            AcquireRejection::Invalid(invalid) => invalid.into(),
            AcquireRejection::Denied(denied) => denied.into(),
        }
    }
}

impl From<AcquireRejection> for SessionCommand {
    fn from(rejection: AcquireRejection) -> Self {
        match rejection {
            AcquireRejection::Invalid(invalid) => Self::Invalid(Some(Rpc::Acquire), invalid),
            AcquireRejection::Denied(denied) => Self::Denied(denied),
        }
    }
}

/// The caller and the limits against which an acquire request is checked.
pub(super) struct AcquireValidator<'a> {
    pub router: &'a NodeGroupRouter,
    pub authorizer: &'a CallerAuthorizer,
    /// The connection's metadata, which a request can add to.
    pub caller_info: &'a Arc<CallerInfo>,
    /// The proxy's configured TTLs. The caller's identity and the nodes can lower them.
    pub ttls: &'a TtlBounds,
    /// The proxy's upper limit for `hold_for`.
    pub max_hold_for: Duration,
}

impl AcquireValidator<'_> {
    /// Converts `message` if its fields are valid and the caller may take its locks. Scopes its
    /// request ID to the caller.
    ///
    /// `max_hold` is the time after which a session stops renewing the lease, if there is one.
    #[inline]
    pub(super) fn validate_and_authorize(
        &self,
        message: proto::AcquireRequest,
        max_hold: Option<Duration>,
        received: Instant,
        deadline: Option<Instant>,
    ) -> Result<AcquireRequest, AcquireRejection> {
        let &Self { router, authorizer, caller_info, ttls, max_hold_for } = self;
        let caller_info = acquire_options::caller_info(&message, caller_info, authorizer)?;
        let options = acquire_options::parse(&message, max_hold_for, authorizer, router)?;
        let ttls = router.clamp_ttls(authorizer.ttls(ttls));
        let mut spec = convert::acquire_request(message, caller_info, &ttls, received, deadline)?;
        spec.options = options;

        if let Some(hold) = max_hold
            && hold.as_millis() < spec.min_validity_ms.into()
        {
            let problem = format!(
                "the maximum hold time of {} is less than the requested min_validity of {}",
                format_exact_duration(hold),
                format_exact_duration(Duration::from_millis(spec.min_validity_ms))
            );
            return Err(invalid_field("max_hold", problem).into());
        }

        authorize_names(&spec, authorizer, router)?;
        if let Some((request_id, _)) = &mut spec.request_id {
            authorizer.scope_request_id(request_id);
        }
        Ok(spec)
    }
}

/// Checks that the caller may take the locks of `spec`, and that one node group has them all,
/// because a quorum cannot span two groups.
#[inline]
fn authorize_names(
    spec: &AcquireRequest,
    authorizer: &CallerAuthorizer,
    router: &NodeGroupRouter,
) -> Result<(), AcquireRejection> {
    authorizer.may_all(Permission::Lock, spec.names())?;
    if spec.caller.takes_over {
        authorizer.may(Permission::Force, spec.name.as_str())?;
    }

    if spec.keys.is_some()
        && let Some((one, other)) = router.find_split_names(spec.names())
    {
        let problem = format!(
            "all lock names of a request must be in the same node group, but {} and {}",
            describe_placement(router, one),
            describe_placement(router, other)
        );
        return Err(invalid_field("more_names", problem).into());
    }
    Ok(())
}

fn describe_placement(router: &NodeGroupRouter, name: &LockName) -> String {
    format!("{:?} is in group {}", name.as_str(), router.group_of(name))
}
