//! Backward-compatible wrappers that keep the old names of renamed methods working.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use redlockd_cluster::coordinator::client_activity::ClientActivity;
use redlockd_cluster::metrics::{RequestOutcome, Rpc};
use redlockd_cluster::trace::Trace;
use redlockd_engine::lease::LockValue;
use redlockd_engine::permissions::PermissionSet;
use tokio::time::Instant;

use crate::access::authorization::{AccessRules, AuditWriteError, CallerAuthorizer, Credentials};
use crate::access::file::AccessFile;
use crate::access::{AccessDenied, AuthenticationError, Identity, PeerCredentials};
use crate::admission::{
    AdmissionControl, CallerResourceUsage, IdentityLimits, LimitExceeded, LimitedResource, Peer,
    Permit, RequestGuard,
};
use crate::api::error::ApiError;
use crate::api::{Api, RequestContext};
use crate::server::grpc::cors::{AllowedOrigin, AllowedOrigins};
use crate::server::grpc::fair_reader::FairReader;
use crate::server::grpc::memory_budget::{MemoryBudget, MemoryReservation};
use crate::server::grpc::routes::GrpcRouter;
use crate::server::grpc::service::GrpcService;
use crate::server::grpc::unary_fast_path::BodyBuffer;
use crate::server::transport::ClientStream;
use crate::session::SessionManager;
use crate::telemetry::audit::{AuditFields, AuditLog};
use crate::telemetry::otlp::Tracer;

impl AccessFile {
    #[doc(hidden)]
    #[deprecated = "renamed to `reload`"]
    pub fn look(&self) -> Option<Result<(), String>> {
        self.reload()
    }
}

impl AccessRules {
    #[doc(hidden)]
    #[deprecated = "renamed to `needs_credentials`"]
    pub fn ask_who_calls(&self) -> bool {
        self.needs_credentials()
    }
}

impl AdmissionControl {
    #[doc(hidden)]
    #[deprecated = "renamed to `acquire_permit`"]
    pub fn enter(
        self: &Arc<Self>,
        pool: LimitedResource,
        caller: &CallerResourceUsage,
    ) -> Result<Permit, LimitExceeded> {
        self.acquire_permit(pool, caller)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `begin_request`"]
    pub fn begin(self: &Arc<Self>, rpc: Rpc, received: Instant) -> RequestGuard {
        self.begin_request(rpc, received)
    }
}

impl AllowedOrigin {
    #[doc(hidden)]
    #[deprecated = "renamed to `add_cors_headers`"]
    pub fn may_read(&self, headers: &mut HeaderMap) {
        self.add_cors_headers(headers)
    }
}

impl Api {
    #[doc(hidden)]
    #[deprecated = "renamed to `request_context`"]
    pub fn arrival(
        &self,
        headers: &HeaderMap,
        timeout: Option<Duration>,
        credentials: Option<Credentials>,
    ) -> RequestContext {
        self.request_context(headers, timeout, credentials)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `with_tracer`"]
    pub fn followed_by(self, traces: Option<Arc<Tracer>>) -> Self {
        self.with_tracer(traces)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `for_peer`"]
    pub fn to(&self, peer: Peer) -> Self {
        self.for_peer(peer)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `client_activity`"]
    pub fn company(&self) -> (usize, Arc<ClientActivity>) {
        self.client_activity()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `acquire_permit`"]
    pub fn enter(&self, pool: LimitedResource) -> Result<Permit, LimitExceeded> {
        self.acquire_permit(pool)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `needs_credentials`"]
    pub fn asks_who_calls(&self) -> bool {
        self.needs_credentials()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `authenticate`"]
    pub fn is_known(&self, credentials: Option<Credentials>) -> Result<(), ApiError> {
        self.authenticate(credentials)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `identity_allowed_to_revoke`"]
    pub fn forcer(&self, name: &str, credentials: Option<Credentials>) -> Option<String> {
        self.identity_allowed_to_revoke(name, credentials)
    }
}

impl AuditLog {
    #[doc(hidden)]
    #[deprecated = "renamed to `logs_leases`"]
    pub fn tells_of_leases(&self) -> bool {
        self.logs_leases()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `log_deduplicated`"]
    pub fn tell_once(&self, event: &'static str, fields: AuditFields, dedup_key: String) {
        self.log_deduplicated(event, fields, dedup_key)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `log`"]
    pub fn tell(&self, event: &'static str, fields: AuditFields) {
        self.log(event, fields)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `log_confirmed`"]
    pub async fn ensure(&self, event: &'static str, fields: AuditFields) -> Result<(), String> {
        self.log_confirmed(event, fields).await
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `reopen_if_rotated`"]
    pub fn look(&self) {
        self.reopen_if_rotated()
    }
}

impl BodyBuffer {
    #[doc(hidden)]
    #[deprecated = "renamed to `into_bytes`"]
    pub fn whole(self) -> Bytes {
        self.into_bytes()
    }
}

impl CallerResourceUsage {
    #[doc(hidden)]
    #[deprecated = "renamed to `id`"]
    pub fn number(&self) -> usize {
        self.id()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `with_limits`"]
    pub fn with(&self, limits: IdentityLimits) -> Self {
        self.with_limits(limits)
    }
}

impl ClientStream {
    #[doc(hidden)]
    #[deprecated = "renamed to `peer_credentials`"]
    pub fn shown(&self) -> PeerCredentials {
        self.peer_credentials()
    }
}

impl GrpcRouter {
    #[doc(hidden)]
    #[deprecated = "renamed to `with_cors_origins`"]
    pub fn open_to(&self, origins: AllowedOrigins) -> Self {
        self.with_cors_origins(origins)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `for_peer`"]
    pub fn to(&self, peer: Peer) -> Self {
        self.for_peer(peer)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `connection_permit`"]
    pub fn connect(&self) -> Option<Permit> {
        self.connection_permit()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `record_credentials`"]
    pub fn begins(&self, stream: &ClientStream) {
        self.record_credentials(stream)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `fair_reader`"]
    pub fn read<S>(&self, stream: S) -> FairReader<S> {
        self.fair_reader(stream)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `memory_budget`"]
    pub fn room(&self) -> Arc<MemoryBudget> {
        self.memory_budget()
    }
}

impl GrpcService {
    #[doc(hidden)]
    #[deprecated = "renamed to `needs_credentials`"]
    pub fn asks_who_calls(&self) -> bool {
        self.needs_credentials()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `authenticate`"]
    pub fn knows<B>(&self, request: &http::Request<B>) -> Result<(), ApiError> {
        self.authenticate(request)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `for_peer`"]
    pub fn to(&self, peer: Peer) -> Self {
        self.for_peer(peer)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `fair_reader`"]
    pub fn read<S>(&self, stream: S) -> FairReader<S> {
        self.fair_reader(stream)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `acquire_permit`"]
    pub fn enter(&self, pool: LimitedResource) -> Result<Permit, LimitExceeded> {
        self.acquire_permit(pool)
    }
}

impl CallerAuthorizer {
    #[doc(hidden)]
    #[deprecated = "renamed to `authenticate`"]
    pub fn is_known(&self) -> Result<(), AccessDenied> {
        self.authenticate()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `visibility`"]
    pub fn sight(&self) -> Option<Arc<PermissionSet>> {
        self.visibility()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `scope_request_id`"]
    pub fn mark(&self, request_id: &mut Vec<u8>) {
        self.scope_request_id(request_id)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `identity`"]
    pub fn known(&self) -> Result<Option<Arc<Identity>>, AuthenticationError> {
        self.identity()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `log_event`"]
    pub fn tell(&self, event: &'static str, fields: AuditFields) {
        self.log_event(event, fields)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `log_event_confirmed`"]
    pub async fn ensure(
        &self,
        event: &'static str,
        fields: AuditFields,
    ) -> Result<(), AuditWriteError> {
        self.log_event_confirmed(event, fields).await
    }
}

impl MemoryBudget {
    #[doc(hidden)]
    #[deprecated = "renamed to `reserve`"]
    pub fn take(self: &Arc<Self>, bytes: usize) -> MemoryReservation {
        self.reserve(bytes)
    }
}

impl RequestGuard {
    #[doc(hidden)]
    #[deprecated = "renamed to `is_low_volume`"]
    pub fn is_modest(&self) -> bool {
        self.is_low_volume()
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `check_rate_limit`"]
    pub fn is_in_time(&self, caller: &CallerResourceUsage) -> Result<(), LimitExceeded> {
        self.check_rate_limit(caller)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `with_trace`"]
    pub fn followed_by(self, trace: &Trace) -> Self {
        self.with_trace(trace)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `set_outcome`"]
    pub fn ends(&mut self, outcome: RequestOutcome) {
        self.set_outcome(outcome)
    }
}

impl SessionManager {
    #[doc(hidden)]
    #[deprecated = "renamed to `notify_revoked`"]
    pub fn revoked(&self, value: &LockValue, why: &str) {
        self.notify_revoked(value, why)
    }
}

impl Tracer {
    #[doc(hidden)]
    #[deprecated = "renamed to `trace_request`"]
    pub fn call(self: &Arc<Self>, headers: &HeaderMap, received: Instant) -> Trace {
        self.trace_request(headers, received)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `trace_session_message`"]
    pub fn message(self: &Arc<Self>, received: Instant) -> Trace {
        self.trace_session_message(received)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `shutdown`"]
    pub async fn end(&self) {
        self.shutdown().await
    }
}
