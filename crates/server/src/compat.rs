//! Backward-compatible wrappers that keep the old names of renamed methods working.
#![allow(missing_docs)]

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use redlockd_api::access::PeerCredentials;
use redlockd_api::admission::{LimitExceeded, LimitedResource, Peer, Permit};
use redlockd_api::api::error::ApiError;
use redlockd_engine::forward_renamed;

use crate::grpc::cors::{AllowedOrigin, AllowedOrigins};
use crate::grpc::fair_reader::FairReader;
use crate::grpc::memory_budget::{MemoryBudget, MemoryReservation};
use crate::grpc::routes::GrpcRouter;
use crate::grpc::service::GrpcService;
use crate::grpc::unary_fast_path::BodyBuffer;
use crate::transport::ClientStream;

impl AllowedOrigin {
    forward_renamed! {
        fn may_read(&self, headers: &mut HeaderMap) => add_cors_headers;
    }
}

impl BodyBuffer {
    forward_renamed! {
        fn whole(self) -> Bytes => into_bytes;
    }
}

impl ClientStream {
    forward_renamed! {
        fn shown(&self) -> PeerCredentials => peer_credentials;
    }
}

impl GrpcRouter {
    forward_renamed! {
        fn open_to(&self, origins: AllowedOrigins) -> Self => with_cors_origins;
        fn to(&self, peer: Peer) -> Self => for_peer;
        fn connect(&self) -> Option<Permit> => connection_permit;
        fn begins(&self, stream: &ClientStream) => record_credentials;
        fn room(&self) -> Arc<MemoryBudget> => memory_budget;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `fair_reader`"]
    pub fn read<S>(&self, stream: S) -> FairReader<S> {
        self.fair_reader(stream)
    }
}

impl GrpcService {
    forward_renamed! {
        fn asks_who_calls(&self) -> bool => needs_credentials;
        fn to(&self, peer: Peer) -> Self => for_peer;
        fn enter(&self, pool: LimitedResource) -> Result<Permit, LimitExceeded> => acquire_permit;
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `authenticate`"]
    pub fn knows<B>(&self, request: &http::Request<B>) -> Result<(), ApiError> {
        self.authenticate(request)
    }

    #[doc(hidden)]
    #[deprecated = "renamed to `fair_reader`"]
    pub fn read<S>(&self, stream: S) -> FairReader<S> {
        self.fair_reader(stream)
    }
}

impl MemoryBudget {
    forward_renamed! {
        fn take(self: &Arc<Self>, bytes: usize) -> MemoryReservation => reserve;
    }
}
