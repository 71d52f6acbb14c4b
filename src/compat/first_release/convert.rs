//! Keeps the first release's protobuf conversion functions, now in `api::convert`, available with
//! their old signatures.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use redlockd_cluster::coordinator::ServerStatusSnapshot;
use redlockd_cluster::coordinator::acquire::request::{AcquireSpec, QueuePosition};
use redlockd_cluster::coordinator::hierarchical_locks::RelatedPathLocks;
use redlockd_cluster::coordinator::holder_queries::LockStatus;
use redlockd_cluster::coordinator::listing::LockListPage;
use redlockd_engine::lease::{OwnerLabel, TtlBounds};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use crate::api::convert as current;
pub use crate::api::convert::{
    attempt, checked, duration, event, granted, granted_without_token, lock_id, name, page,
    renewed, scope, ttl,
};
pub use crate::api::field_error::invalid_field as bad;
use crate::proto;
pub use crate::proto::proto_duration;
use crate::session::InvalidField;

/// Validates an acquire request as the first release did.
///
/// Ignores the fields that describe the caller, such as `reason` and `while_holding`, and never
/// takes over a lock.
#[deprecated = "use `api::convert::acquire`"]
pub fn acquire(
    message: proto::AcquireRequest,
    bounds: &TtlBounds,
    received: Instant,
    deadline: Option<Instant>,
) -> Result<AcquireSpec, InvalidField> {
    current::acquire(message, Arc::default(), bounds, received, deadline)
}

/// Builds the response for an exclusive lock that another caller holds.
#[deprecated = "use `api::convert::contended`"]
pub fn contended(
    owner: Option<OwnerLabel>,
    retry_after: Duration,
    line: QueuePosition,
) -> proto::Contended {
    current::contended(owner, retry_after, 0, line, None)
}

/// Builds a `Get` response with only the fields of the first release. It omits subtree locks and
/// the details of each waiter.
#[deprecated = "use `api::convert::holding`"]
pub fn holding(holding: LockStatus, waiters: usize) -> proto::GetResponse {
    current::holding(holding, &RelatedPathLocks::default(), waiters, Vec::new())
}

/// Builds a `List` response for a caller that may see every lock.
#[deprecated = "use `api::convert::listing`"]
pub fn listing(listing: LockListPage) -> proto::ListResponse {
    current::listing(listing, false)
}

/// Builds the status message of one server.
#[deprecated = "call the `ListNodes` RPC"]
pub fn node_status(server: ServerStatusSnapshot, role: proto::NodeRole) -> proto::NodeStatus {
    crate::api::operators::node_status(server, role)
}

/// Parses the `grpc-timeout` header. Returns `None` if it is missing or malformed.
#[deprecated = "`grpc::service::Service` applies the timeout itself"]
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    crate::server::grpc::timeout::timeout(headers)
}

/// Returns the client's deadline, less a margin of 1 to 10 ms for the response to arrive in time.
/// Returns `None` if the request has no timeout, or one too long to represent.
#[deprecated = "`grpc::service::Service` applies the timeout itself"]
pub fn deadline(metadata: &MetadataMap, received: Instant) -> Option<Instant> {
    let timeout = timeout(metadata.as_ref())?;
    let margin = (timeout / 10).clamp(Duration::from_millis(1), Duration::from_millis(10));
    received.checked_add(timeout.saturating_sub(margin))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_leaves_a_bounded_margin() {
        let now = Instant::now();
        assert_eq!(deadline(&MetadataMap::new(), now), None);
        for (header, expected_ms) in
            [("1S", Some(990)), ("50m", Some(45)), ("5m", Some(4)), ("1u", Some(0)), ("soon", None)]
        {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", header.parse().unwrap());
            assert_eq!(
                deadline(&metadata, now),
                expected_ms.map(|ms| now + Duration::from_millis(ms)),
                "{header}"
            );
        }
    }
}
