//! Builds gRPC requests, sends them and checks the responses.

use std::time::Duration;

use redlockd::proto;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::granted::Fencing;
use redlockd::proto::lock_service_client::LockServiceClient;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::until;

pub fn seconds(seconds: u64) -> Option<prost_types::Duration> {
    millis(seconds * 1000)
}

pub fn millis(ms: u64) -> Option<prost_types::Duration> {
    prost_types::Duration::try_from(Duration::from_millis(ms)).ok()
}

pub fn std_duration(duration: Option<prost_types::Duration>) -> Duration {
    duration.unwrap().try_into().unwrap()
}

/// Builds an acquire request for `name` with a TTL of 10 s and the owner `test`.
pub fn request_for(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest {
        name: name.to_owned(),
        ttl: seconds(10),
        owner: "test".to_owned(),
        ..Default::default()
    }
}

/// Calls `Acquire` and returns its outcome. Panics on a gRPC error.
pub async fn acquire(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> Outcome {
    client.acquire(request).await.unwrap().into_inner().outcome.unwrap()
}

/// Calls `Acquire` and returns the grant. Panics on any other outcome.
pub async fn granted(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> proto::Granted {
    match acquire(client, request).await {
        Outcome::Granted(granted) => granted,
        Outcome::Contended(contended) => panic!("contended: {contended:?}"),
    }
}

/// Calls `Acquire` and returns the `Contended` response. Panics on any other outcome.
pub async fn contended(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> proto::Contended {
    match acquire(client, request).await {
        Outcome::Contended(contended) => contended,
        Outcome::Granted(_) => panic!("granted"),
    }
}

pub fn token(granted: &proto::Granted) -> u64 {
    match granted.fencing {
        Some(Fencing::FencingToken(token)) => token,
        ref other => panic!("expected a fencing token, got {other:?}"),
    }
}

pub async fn release(
    client: &mut LockServiceClient<Channel>,
    lock_id: &str,
) -> proto::ReleaseOutcome {
    let request = proto::ReleaseRequest { lock_id: lock_id.to_owned(), ..Default::default() };
    client.release(request).await.unwrap().into_inner().outcome()
}

/// Releases a lease, retrying on `UNAVAILABLE` until a quorum responds.
pub async fn release_with_retries(
    client: &LockServiceClient<Channel>,
    lock_id: &str,
) -> proto::ReleaseOutcome {
    let request = proto::ReleaseRequest { lock_id: lock_id.to_owned(), ..Default::default() };
    until("a release to be answered by a quorum", || async {
        match client.clone().release(request.clone()).await {
            Ok(answer) => Some(answer.into_inner().outcome()),
            Err(status) => {
                assert_eq!(status.code(), Code::Unavailable, "{status:?}");
                None
            }
        }
    })
    .await
}

/// Calls `Acquire` and returns its error status. Panics if the call succeeds.
pub async fn acquire_error(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> Status {
    match client.acquire(request).await {
        Err(status) => status,
        Ok(answer) => panic!("expected an error, got {:?}", answer.into_inner()),
    }
}

pub async fn renew(
    client: &mut LockServiceClient<Channel>,
    lock_id: &str,
    ttl: Option<prost_types::Duration>,
) -> proto::renew_response::Outcome {
    let request = proto::RenewRequest { lock_id: lock_id.to_owned(), ttl, ..Default::default() };
    client.renew(request).await.unwrap().into_inner().outcome.unwrap()
}

pub async fn check(
    client: &mut LockServiceClient<Channel>,
    lock_id: &str,
) -> proto::check_response::Outcome {
    let request = proto::CheckRequest { lock_id: lock_id.to_owned() };
    client.check(request).await.unwrap().into_inner().outcome.unwrap()
}

pub async fn is_held(client: &mut LockServiceClient<Channel>, lock_id: &str) -> bool {
    matches!(check(client, lock_id).await, proto::check_response::Outcome::Held(_))
}

pub async fn get(client: &mut LockServiceClient<Channel>, name: &str) -> proto::GetResponse {
    client
        .get(proto::GetRequest { name: name.to_owned(), ..Default::default() })
        .await
        .unwrap()
        .into_inner()
}

/// Asserts that `text` contains every one of `fragments`.
#[track_caller]
pub fn assert_contains(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(text.contains(fragment), "expected {fragment:?} in: {text}");
    }
}

/// Asserts that `status` is `UNAVAILABLE`, has a non-zero retry delay, and contains all `fragments`
/// in its message.
#[track_caller]
pub fn assert_unavailable(status: &Status, fragments: &[&str]) {
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
    assert!(delay.is_some_and(|delay| delay > Duration::ZERO), "no RetryInfo in {status:?}");
    assert_contains(status.message(), fragments);
}
