//! Backward-compatible wrappers that keep the old names of renamed methods working.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use redlockd_cluster::coordinator::client_activity::ClientActivity;
use redlockd_cluster::metrics::{RequestOutcome, Rpc};
use redlockd_cluster::trace::Trace;
use redlockd_engine::admission::permissions::PermissionSet;
use redlockd_engine::forward_renamed;
use redlockd_engine::lease::LockValue;
use tokio::time::Instant;

use crate::access::authorization::{AccessRules, AuditWriteError, CallerAuthorizer, Credentials};
use crate::access::file::AccessFile;
use crate::access::{AccessDenied, AuthenticationError, Identity};
use crate::admission::{
    AdmissionControl, CallerResourceUsage, IdentityLimits, LimitExceeded, LimitedResource, Peer,
    Permit, RequestGuard,
};
use crate::api::error::ApiError;
use crate::api::{Api, RequestContext};
use crate::session::SessionManager;
use crate::telemetry::audit::{AuditFields, AuditLog};
use crate::telemetry::otlp::Tracer;

impl AccessFile {
    forward_renamed! {
        fn look(&self) -> Option<Result<(), String>> => reload;
    }
}

impl AccessRules {
    forward_renamed! {
        fn ask_who_calls(&self) -> bool => needs_credentials;
    }
}

impl AdmissionControl {
    forward_renamed! {
        fn enter(
            self: &Arc<Self>,
            pool: LimitedResource,
            caller: &CallerResourceUsage,
        ) -> Result<Permit, LimitExceeded> => acquire_permit;
        fn begin(self: &Arc<Self>, rpc: Rpc, received: Instant) -> RequestGuard => begin_request;
    }
}

impl Api {
    forward_renamed! {
        fn arrival(
            &self,
            headers: &HeaderMap,
            timeout: Option<Duration>,
            credentials: Option<Credentials>,
        ) -> RequestContext => request_context;
        fn followed_by(self, traces: Option<Arc<Tracer>>) -> Self => with_tracer;
        fn to(&self, peer: Peer) -> Self => for_peer;
        fn company(&self) -> (usize, Arc<ClientActivity>) => client_activity;
        fn enter(&self, pool: LimitedResource) -> Result<Permit, LimitExceeded> => acquire_permit;
        fn asks_who_calls(&self) -> bool => needs_credentials;
        fn is_known(&self, credentials: Option<Credentials>) -> Result<(), ApiError>
            => authenticate;
        fn forcer(&self, name: &str, credentials: Option<Credentials>) -> Option<String>
            => identity_allowed_to_revoke;
    }
}

impl AuditLog {
    forward_renamed! {
        fn tells_of_leases(&self) -> bool => logs_leases;
        fn tell_once(&self, event: &'static str, fields: AuditFields, dedup_key: String)
            => log_deduplicated;
        fn tell(&self, event: &'static str, fields: AuditFields) => log;
        async fn ensure(&self, event: &'static str, fields: AuditFields) -> Result<(), String>
            => log_confirmed.await;
        fn look(&self) => reopen_if_rotated;
    }
}

impl CallerResourceUsage {
    forward_renamed! {
        fn number(&self) -> usize => id;
        fn with(&self, limits: IdentityLimits) -> Self => with_limits;
    }
}

impl CallerAuthorizer {
    forward_renamed! {
        fn is_known(&self) -> Result<(), AccessDenied> => authenticate;
        fn sight(&self) -> Option<Arc<PermissionSet>> => visibility;
        fn mark(&self, request_id: &mut Vec<u8>) => scope_request_id;
        fn known(&self) -> Result<Option<Arc<Identity>>, AuthenticationError> => identity;
        fn tell(&self, event: &'static str, fields: AuditFields) => log_event;
        async fn ensure(
            &self,
            event: &'static str,
            fields: AuditFields,
        ) -> Result<(), AuditWriteError> => log_event_confirmed.await;
    }
}

impl RequestGuard {
    forward_renamed! {
        fn is_modest(&self) -> bool => is_low_volume;
        fn is_in_time(&self, caller: &CallerResourceUsage) -> Result<(), LimitExceeded>
            => check_rate_limit;
        fn followed_by(self, trace: &Trace) -> Self => with_trace;
        fn ends(&mut self, outcome: RequestOutcome) => set_outcome;
    }
}

impl SessionManager {
    forward_renamed! {
        fn revoked(&self, value: &LockValue, why: &str) => notify_revoked;
    }
}

impl Tracer {
    forward_renamed! {
        fn call(self: &Arc<Self>, headers: &HeaderMap, received: Instant) -> Trace => trace_request;
        fn message(self: &Arc<Self>, received: Instant) -> Trace => trace_session_message;
        async fn end(&self) => shutdown.await;
    }
}
