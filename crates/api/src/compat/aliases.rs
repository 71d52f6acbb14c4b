//! Backward-compatible aliases that keep the old names of renamed items working.
//!
//! Each such module re-exports the module of the same name from here.

pub(crate) mod access {
    pub use crate::access::{
        AccessDenied as Denied, AccessPolicy as Access, AuthenticationError as Stranger,
        PeerCredentials as Shown, authorization as claim,
    };
}

pub(crate) mod access_claim {
    pub use crate::access::authorization::{
        AccessRules as Rules, AuditWriteError as Unwritten, CallerAuthorizer as Claim,
    };
}

pub(crate) mod access_file {
    pub use crate::access::file::load as look_at;
}

pub(crate) mod admission {
    pub use crate::admission::{
        AdmissionControl as Gate, CallerResourceUsage as Caller, IdentityLimits as Allowance,
        LimitExceeded as TooMany, LimitedResource as Pool, Permit as Place,
        RequestGuard as Passage,
    };
}

pub(crate) mod api {
    pub use crate::api::{RequestContext as Arrival, error as failure, field_error as problem};
}

pub(crate) mod api_convert {
    pub use crate::api::convert::proto_mode as mode_name;
    pub use crate::compat::acquire::acquire;
}

pub(crate) mod api_error {
    pub use crate::api::error::{ApiError as Failure, ApiErrorDetail as Detail, ErrorCode as Code};
}

pub(crate) mod api_field_error {
    pub use crate::api::field_error::{abbreviate as shown, invalid_field as bad};
}

pub(crate) mod api_session {
    pub use crate::api::session::{ResponseStream as Responses, SessionStreamInput as Said};
}

pub(crate) mod api_watch {
    pub use crate::api::watch::WatchStream as Events;
}

pub(crate) mod session {
    pub use crate::compat::session_input::{
        ClientInput, ClientInput as Inbound, ClientRequest, ClientRequest as Request, Message,
    };
    pub use crate::session::{
        InvalidField as BadField, KEEP_FOR_UNSUPPORTED as NOT_KEPT, LeaseAtRisk as AtRisk,
        MAX_LEASES_PER_MESSAGE as LISTED, MAX_PENDING_REQUESTS as UNANSWERED,
        MAX_REATTACH as LONGEST_REATTACH, RequestError as Failure, Response as Told,
        SessionEndReason as End, SessionEvent as What, SessionLeaseInfo as LeaseView,
        SessionManager as Sessions, SessionOptions as Options, SessionOutbox as Outbox,
    };
}
