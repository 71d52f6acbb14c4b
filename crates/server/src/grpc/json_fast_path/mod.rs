//! Fast path for the most frequent unary JSON calls, which uses generated code instead of
//! reflection.
//!
//! It calls the same handlers as gRPC, and they apply authentication, limits and deadlines. It
//! declines any request that the generated parser rejects. [`super::json`] then accepts the request
//! or explains the mistake, so parse errors are reported in one place.

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::connect_protocol::{error_response, json_response};
use super::lock_paths::{CALL_BATCH_PATH, RENEW_BATCH_PATH, lock_method};
use super::service::GrpcService;
use super::unary_fast_path::{MAX_MESSAGE_SIZE, ResponseBody};
use crate::proto::batch_service_server::BatchService;
use crate::proto::call_batch_service_server::CallBatchService;
use crate::proto::lock_service_server::LockService;

/// The response, or the unprocessed request if the fast path declines it.
type Outcome = Result<Response<ResponseBody>, Request<Bytes>>;

/// Serves an admitted Connect request whose body is uncompressed JSON.
#[expect(clippy::result_large_err, reason = "`Err` is the request, which is no larger than `Ok`")]
pub(super) async fn call(service: &GrpcService, request: Request<Bytes>) -> Outcome {
    let path = request.uri().path();
    match (lock_method(path), path) {
        (Some("Acquire"), _) => serve(request, |request| service.acquire(request)).await,
        (Some("Release"), _) => serve(request, |request| service.release(request)).await,
        (Some("Renew"), _) => serve(request, |request| service.renew(request)).await,
        (_, CALL_BATCH_PATH) => serve(request, |request| service.call_batch(request)).await,
        (_, RENEW_BATCH_PATH) => serve(request, |request| service.renew_batch(request)).await,
        _ => Err(request),
    }
}

#[expect(clippy::result_large_err, reason = "returns the result of `call`")]
async fn serve<M, R, F>(
    request: Request<Bytes>,
    handler: impl FnOnce(tonic::Request<M>) -> F,
) -> Outcome
where
    M: DeserializeOwned + Message,
    R: Serialize,
    F: Future<Output = Result<tonic::Response<R>, Status>>,
{
    let call = match parse(request.body()) {
        Some(message) => handler(tonic::Request::from_http(request.map(|_| message))),
        None => return Err(request),
    };
    Ok(call.await.and_then(encode_response).unwrap_or_else(|status| error_response(&status)))
}

/// Parses a request. Returns `None` if it is invalid, too long or in an unusual form.
fn parse<M: DeserializeOwned + Message>(text: &[u8]) -> Option<M> {
    let message: M = serde_json::from_str(str::from_utf8(text).ok()?).ok()?;
    // The size limit also applies to the protobuf form, in which a negative duration is longer.
    (message.encoded_len() <= MAX_MESSAGE_SIZE).then_some(message)
}

/// Converts a handler's response to JSON. Keeps its extensions, because dropping them would release
/// a newly granted lock.
fn encode_response(
    response: tonic::Response<impl Serialize>,
) -> Result<Response<ResponseBody>, Status> {
    let (_, message, extensions) = response.into_parts();
    let text = serde_json::to_vec(&message).map_err(|error| Status::internal(error.to_string()))?;
    let mut response = json_response(StatusCode::OK, text);
    *response.extensions_mut() = extensions;
    Ok(response)
}

#[cfg(test)]
mod tests;
