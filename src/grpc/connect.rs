//! Connect's unary calls (connectrpc.com): JSON by POST, for all who have no gRPC client. Each is carried out as the call of gRPC that it stands for, so
//! what holds for one holds for the other.

use std::future::poll_fn;
use std::pin::Pin;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use http::header::{ACCEPT, ALLOW, CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body::{Body as HttpBody, Frame};
use prost::Message;
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::api::problem::shown;

use super::json;
use super::plain::{Content, PREFIX, Read, framed};
use super::timeout;

const JSON: &str = "application/json";

/// Why a request is no call that can be carried out.
pub struct Refusal {
    status: Status,
    http: StatusCode,
    /// What a program reads of it.
    header: Option<(HeaderName, &'static str)>,
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self { http: code(status.code()).1, status, header: None }
    }
}

impl From<Refusal> for Response<Content> {
    fn from(Refusal { status, http, header }: Refusal) -> Self {
        let mut response = failed(&status);
        *response.status_mut() = http;
        response.headers_mut().extend(header.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }
}

/// The method that a request is for. Its head is one of gRPC from then on.
pub fn accept<B>(request: &mut Request<B>) -> Result<MethodDescriptor, Refusal> {
    let refused = |http, header, why| Err(Refusal { status: Status::unimplemented(why), http, header });
    let (path, headers) = (request.uri().path(), request.headers());
    let Some(method) = json::method(path) else {
        let why = format!("{:?} is no call: POST /redlock.v1.LockService/Acquire is one", shown(path));
        return refused(StatusCode::NOT_FOUND, None, why);
    };
    let name = method.name();
    if request.method() != Method::POST {
        let why = format!("{} does not call {name}: POST does", request.method());
        return refused(StatusCode::METHOD_NOT_ALLOWED, Some((ALLOW, "POST")), why);
    }
    if method.is_client_streaming() || method.is_server_streaming() {
        return refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, None, format!("{name} is a stream, which takes gRPC over HTTP/2"));
    }
    if !is_json(headers) {
        let why = format!("the header content-type has to be {JSON}; or application/grpc, over HTTP/2");
        return refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, Some((ACCEPT, JSON)), why);
    }
    translate(request.headers_mut())?;
    Ok(method)
}

fn is_json(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case(JSON))
}

/// Says in gRPC's headers what Connect's say.
fn translate(headers: &mut HeaderMap) -> Result<(), Status> {
    if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(Status::unimplemented("compressed requests are not read; leave out the header content-encoding"));
    }
    if headers.get("connect-protocol-version").is_some_and(|version| version != "1") {
        return Err(Status::invalid_argument("the header connect-protocol-version has to be 1, or left out"));
    }
    if let Some(timeout) = headers.get("connect-timeout-ms") {
        let timeout = timeout::from_connect(timeout.to_str().unwrap_or_default()).ok_or_else(|| {
            Status::invalid_argument("the header connect-timeout-ms has to be a number of at most ten digits")
        })?;
        headers.insert("grpc-timeout", timeout);
    }
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    Ok(())
}

/// The call of gRPC that a request stands for. What is refused is read too: many clients take an answer that comes while they send for a broken
/// connection.
pub async fn read<B>(
    method: Result<MethodDescriptor, Refusal>,
    request: Request<B>,
) -> Result<(MethodDescriptor, Request<Content>), Refusal>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    let (head, body) = request.into_parts();
    let body = whole(body).await;
    let (method, (text, _)) = (method?, body?);
    let message = Some(framed(&json::parse(method.input(), &text)?));
    Ok((method, Request::from_parts(head, Content::Plain { message, status: false })))
}

/// An answer of gRPC, for those who sent JSON. A grant stays on board.
pub async fn answer(method: &MethodDescriptor, response: Response<Content>) -> Response<Content> {
    let (head, body) = response.into_parts();
    let text = whole(body).await.and_then(|(message, trailers)| {
        match Status::from_header_map(trailers.as_ref().unwrap_or(&head.headers)) {
            Some(status) if status.code() != Code::Ok => Err(status),
            _ => json::print(method.output(), message.get(PREFIX..).unwrap_or_default()),
        }
    });
    match text {
        Ok(text) => {
            let mut response = written(StatusCode::OK, text);
            *response.extensions_mut() = head.extensions;
            response
        }
        Err(status) => failed(&status),
    }
}

/// All of a body, and its trailers.
async fn whole<B>(mut body: B) -> Result<(Bytes, Option<HeaderMap>), Status>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    let (mut read, mut trailers) = (Read::default(), None);
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        match frame.map(Frame::into_data)? {
            Ok(data) => read.push(data),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    Ok((read.whole(), trailers))
}

/// A text for people with curl too.
fn written(status: StatusCode, mut text: Vec<u8>) -> Response<Content> {
    text.push(b'\n');
    let mut response = Response::new(Content::Plain { message: Some(text.into()), status: false });
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    response
}

/// A failure as Connect has it.
fn failed(status: &Status) -> Response<Content> {
    let (code, http) = code(status.code());
    let details = tonic_types::pb::Status::decode(status.details()).unwrap_or_default().details;
    let mut error = json!({ "code": code, "message": status.message() });
    if !details.is_empty() {
        error["details"] = details.iter().map(detail).collect();
    }
    let mut response = written(http, error.to_string().into());
    if let Some(delay) = status.get_details_retry_info().and_then(|info| info.retry_delay) {
        // It has whole seconds.
        let seconds = u32::try_from(delay.as_millis().div_ceil(1_000)).unwrap_or(u32::MAX);
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
    }
    if status.code() == Code::Unauthenticated {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

fn detail(detail: &prost_types::Any) -> Value {
    let name = detail.type_url.rsplit('/').next().unwrap_or_default();
    json!({ "type": name, "value": STANDARD_NO_PAD.encode(&detail.value), "debug": json::value(name, &detail.value) })
}

/// What Connect calls a code, and its status of HTTP.
fn code(code: Code) -> (&'static str, StatusCode) {
    match code {
        // It has no status of its own in the standard.
        Code::Cancelled => ("canceled", StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT)),
        Code::InvalidArgument => ("invalid_argument", StatusCode::BAD_REQUEST),
        Code::DeadlineExceeded => ("deadline_exceeded", StatusCode::GATEWAY_TIMEOUT),
        Code::NotFound => ("not_found", StatusCode::NOT_FOUND),
        Code::AlreadyExists => ("already_exists", StatusCode::CONFLICT),
        Code::PermissionDenied => ("permission_denied", StatusCode::FORBIDDEN),
        Code::ResourceExhausted => ("resource_exhausted", StatusCode::TOO_MANY_REQUESTS),
        Code::FailedPrecondition => ("failed_precondition", StatusCode::BAD_REQUEST),
        Code::Aborted => ("aborted", StatusCode::CONFLICT),
        Code::OutOfRange => ("out_of_range", StatusCode::BAD_REQUEST),
        Code::Unimplemented => ("unimplemented", StatusCode::NOT_IMPLEMENTED),
        Code::Internal => ("internal", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unavailable => ("unavailable", StatusCode::SERVICE_UNAVAILABLE),
        Code::DataLoss => ("data_loss", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unauthenticated => ("unauthenticated", StatusCode::UNAUTHORIZED),
        Code::Ok | Code::Unknown => ("unknown", StatusCode::INTERNAL_SERVER_ERROR),
    }
}
