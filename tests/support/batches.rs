//! Builds and sends `CallBatch` requests.

use redlockd::proto::call_batch_service_client::CallBatchServiceClient;
use redlockd::proto::call_result::Outcome;
use redlockd::proto::{
    AcquireRequest, AcquireResponse, Call, CallBatchRequest, Granted, ReleaseRequest,
    acquire_response, call,
};
use tonic::{Request, Status};

use super::Proxy;

pub fn acquire_call(request: AcquireRequest) -> Call {
    Call { request: Some(call::Request::Acquire(request)) }
}

pub fn release_call(lock_id: &str) -> Call {
    let request = ReleaseRequest { lock_id: lock_id.to_owned(), keep_for: None };
    Call { request: Some(call::Request::Release(request)) }
}

pub async fn send_batch(
    proxy: &Proxy,
    request: Request<CallBatchRequest>,
) -> Result<Vec<Outcome>, Status> {
    let response = CallBatchServiceClient::new(proxy.channel().await).call_batch(request).await?;
    Ok(response.into_inner().results.into_iter().map(|result| result.outcome.unwrap()).collect())
}

pub async fn call_batch(proxy: &Proxy, calls: Vec<Call>) -> Result<Vec<Outcome>, Status> {
    send_batch(proxy, Request::new(CallBatchRequest { calls })).await
}

pub fn grant_of(outcome: &Outcome) -> Option<&Granted> {
    match outcome {
        Outcome::Acquire(AcquireResponse {
            outcome: Some(acquire_response::Outcome::Granted(granted)),
        }) => Some(granted),
        _ => None,
    }
}
