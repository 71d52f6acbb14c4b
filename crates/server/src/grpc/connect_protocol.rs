//! The Connect protocol (connectrpc.com): JSON or protobuf over HTTP POST, for clients without
//! gRPC.
//!
//! Each request is translated into the equivalent gRPC call, so both protocols behave identically.
//! `json_fast_path` skips the translation of the messages for the most frequent calls.

use std::future::poll_fn;
use std::pin::Pin;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use http::header::{ACCEPT, ACCEPT_ENCODING, ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::{Body as HttpBody, Frame};
use prost::Message;
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use redlockd_api::api::field_error::abbreviate;

use super::compression::{Compression, GRPC_ENCODING};
use super::framing::{END_OF_STREAM, UNCOMPRESSED, frame};
use super::json;
use super::timeout;
use super::unary_fast_path::{BodyBuffer, FRAME_HEADER_LEN, ResponseBody, framed};

/// The format of the messages of a Connect call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Codec {
    #[default]
    Json,
    Proto,
}

impl Codec {
    const ALL: [Self; 2] = [Self::Json, Self::Proto];

    /// Returns the content type of a unary or streaming call.
    pub(super) fn content_type(self, is_stream: bool) -> &'static str {
        match (self, is_stream) {
            (Self::Json, false) => "application/json",
            (Self::Proto, false) => "application/proto",
            (Self::Json, true) => "application/connect+json",
            (Self::Proto, true) => "application/connect+proto",
        }
    }

    fn from_headers(headers: &HeaderMap, is_stream: bool) -> Option<Self> {
        let content_type = headers.get(CONTENT_TYPE)?.to_str().ok()?.split(';').next()?.trim();
        Self::ALL
            .into_iter()
            .find(|codec| content_type.eq_ignore_ascii_case(codec.content_type(is_stream)))
    }
}

/// The encoding that a Connect request declares. [`accept`] stores it in the request's extensions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ConnectEncoding {
    pub codec: Codec,
    pub compression: Compression,
}

impl ConnectEncoding {
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        request.extensions().get().copied().unwrap_or_default()
    }
}

/// The error response for an HTTP request that is not a valid Connect call.
pub struct ConnectRejection {
    status: Status,
    http: StatusCode,
    /// An extra response header, such as `Allow` or `Accept`.
    header: Option<(HeaderName, &'static str)>,
    /// The codec of a streaming call, whose error is the last message of a response with status 200.
    stream: Option<Codec>,
}

impl ConnectRejection {
    /// Rejects a request whose path, HTTP method, HTTP version or content type is not supported.
    fn unsupported(
        http: StatusCode,
        header: Option<(HeaderName, &'static str)>,
        message: String,
    ) -> Self {
        Self { status: Status::unimplemented(message), http, header, stream: None }
    }
}

impl From<Status> for ConnectRejection {
    fn from(status: Status) -> Self {
        Self { http: code(status.code()).1, status, header: None, stream: None }
    }
}

impl From<ConnectRejection> for Response<ResponseBody> {
    fn from(ConnectRejection { status, http, header, stream }: ConnectRejection) -> Self {
        let mut response = match stream {
            Some(codec) => stream_response(codec, stream_end_body(&status)),
            None => error_response(&status),
        };
        *response.status_mut() = if stream.is_some() { StatusCode::OK } else { http };
        if let Some((name, value)) = header {
            response.headers_mut().append(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// Validates a Connect request, rewrites its headers to their gRPC equivalents, and returns the
/// requested method.
pub fn accept<B>(request: &mut Request<B>) -> Result<MethodDescriptor, ConnectRejection> {
    let method = resolve_method(request)?;
    let codec = resolve_codec(&method, request.headers())?;

    let is_stream = is_streaming(&method);
    let stream = if is_stream { Some(codec) } else { None };
    let (encoding, accept_encoding) = if is_stream {
        ("connect-content-encoding", HeaderName::from_static("connect-accept-encoding"))
    } else {
        ("content-encoding", ACCEPT_ENCODING)
    };
    let compression = Compression::from_header(request.headers(), encoding).map_err(|status| {
        ConnectRejection { header: Some((accept_encoding, "gzip")), stream, ..status.into() }
    })?;

    translate_headers(request.headers_mut())
        .map_err(|status| ConnectRejection { stream, ..status.into() })?;
    request.extensions_mut().insert(ConnectEncoding { codec, compression });
    Ok(method)
}

/// Returns the RPC that a request calls. Fails if its HTTP method or version cannot carry the call.
fn resolve_method<B>(request: &Request<B>) -> Result<MethodDescriptor, ConnectRejection> {
    let path = request.uri().path();
    let Some(method) = json::method(path) else {
        let mut message = format!(
            "unknown RPC path {:?}; use a path such as POST /redlock.v1.LockService/Acquire",
            abbreviate(path)
        );
        if request.method() == Method::GET {
            message += ". /metrics, /readyz, /livez and the status page are on the port of \
                        --metrics-listen, 9464 by default";
        }
        return Err(ConnectRejection::unsupported(StatusCode::NOT_FOUND, None, message));
    };

    let name = method.name();
    if request.method() != Method::POST {
        let message =
            format!("HTTP method {} is not supported for {name}; use POST", request.method());
        let header = Some((ALLOW, "POST"));
        return Err(ConnectRejection::unsupported(StatusCode::METHOD_NOT_ALLOWED, header, message));
    }

    if method.is_client_streaming() && request.version() != Version::HTTP_2 {
        let message = format!("{name} is a bidirectional streaming RPC and requires HTTP/2");
        let http = StatusCode::HTTP_VERSION_NOT_SUPPORTED;
        return Err(ConnectRejection::unsupported(http, None, message));
    }
    Ok(method)
}

/// Returns the codec that the content type declares. Fails if `method` does not support it.
fn resolve_codec(
    method: &MethodDescriptor,
    headers: &HeaderMap,
) -> Result<Codec, ConnectRejection> {
    let is_stream = is_streaming(method);
    if let Some(codec) = Codec::from_headers(headers, is_stream) {
        return Ok(codec);
    }

    let name = method.name();
    let json = Codec::Json.content_type(is_stream);
    let proto = Codec::Proto.content_type(is_stream);
    let kind = if is_stream { "streaming" } else { "unary" };
    let message = format!(
        "the content-type header for the {kind} RPC {name} must be {json} or {proto}, or \
         application/grpc over HTTP/2"
    );
    let header = Some((ACCEPT, json));
    Err(ConnectRejection::unsupported(StatusCode::UNSUPPORTED_MEDIA_TYPE, header, message))
}

/// Builds the response of a streaming call.
pub(super) fn stream_response(codec: Codec, body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(codec.content_type(true)));
    // By default, nginx holds back a response until its buffer is full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Returns the body of a stream that ends with `status` before its first message.
pub(super) fn stream_end_body(status: &Status) -> ResponseBody {
    ResponseBody::Plain { message: Some(end_of_stream(status)), status: false }
}

/// Returns the last message of a stream, which carries the call's status.
pub(super) fn end_of_stream(status: &Status) -> Bytes {
    let end = match status.code() {
        Code::Ok => serde_json::json!({}),
        _ => serde_json::json!({ "error": error_json(status) }),
    };
    frame(END_OF_STREAM, end.to_string().as_bytes())
}

/// Returns whether `method` uses the streaming variant of the protocol.
pub(super) fn is_streaming(method: &MethodDescriptor) -> bool {
    method.is_client_streaming() || method.is_server_streaming()
}

/// Replaces Connect headers with their gRPC equivalents.
fn translate_headers(headers: &mut HeaderMap) -> Result<(), Status> {
    if headers.get("connect-protocol-version").is_some_and(|version| version != "1") {
        return Err(Status::invalid_argument(
            "the connect-protocol-version header must be 1 or omitted",
        ));
    }

    if let Some(timeout) = headers.get("connect-timeout-ms") {
        let Some(timeout) = timeout::from_connect(timeout.to_str().unwrap_or_default()) else {
            return Err(Status::invalid_argument(
                "the connect-timeout-ms header must be a number of at most ten digits",
            ));
        };
        headers.insert("grpc-timeout", timeout);
    }

    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    // The translated messages are never compressed.
    headers.remove(GRPC_ENCODING);
    Ok(())
}

/// Reads the body of a unary request and decompresses it.
///
/// The body of a rejected request is read too. Many clients report a broken connection if the
/// response arrives while they are still sending.
pub(crate) async fn read_request<B>(
    method: Result<MethodDescriptor, ConnectRejection>,
    request: Request<B>,
) -> Result<(MethodDescriptor, Request<Bytes>), ConnectRejection>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    let compression = ConnectEncoding::of(&request).compression;
    let (head, body) = request.into_parts();
    let body = collect_body(body).await;
    let method = method?;
    let (data, _) = body?;

    Ok((method, Request::from_parts(head, compression.decompress(data)?)))
}

/// Converts the result of [`read_request`] to the equivalent gRPC request.
pub(super) fn translate_request(
    codec: Codec,
    method: &MethodDescriptor,
    request: Request<Bytes>,
) -> Result<Request<ResponseBody>, Status> {
    let message = Some(match codec {
        Codec::Json => framed(&json::parse(method.input(), request.body())?),
        Codec::Proto => frame(UNCOMPRESSED, request.body()),
    });
    Ok(request.map(|_| ResponseBody::Plain { message, status: false }))
}

/// Converts a unary gRPC response to a Connect response. Errors are always encoded as JSON, even
/// for a protobuf call.
///
/// Keeps the response's extensions, because dropping them would release a newly granted lock.
pub(super) async fn encode_response(
    codec: Codec,
    method: &MethodDescriptor,
    response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    let (head, body) = response.into_parts();
    let (framed, trailers) = match collect_body(body).await {
        Ok(collected) => collected,
        Err(status) => return error_response(&status),
    };

    // A response without a message has its status in the headers.
    let status = Status::from_header_map(trailers.as_ref().unwrap_or(&head.headers));
    if let Some(status) = status
        && status.code() != Code::Ok
    {
        return error_response(&status);
    }

    let message = framed.slice(FRAME_HEADER_LEN.min(framed.len())..);
    let mut response = match codec {
        Codec::Json => match json::print(method.output(), &message) {
            Ok(text) => json_response(StatusCode::OK, text),
            Err(status) => return error_response(&status),
        },
        Codec::Proto => unary_response(codec, message),
    };
    *response.extensions_mut() = head.extensions;
    response
}

/// Reads a body to its end and returns its data and trailers.
async fn collect_body<B>(mut body: B) -> Result<(Bytes, Option<HeaderMap>), Status>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    let mut buffer = BodyBuffer::default();
    let mut trailers = None;
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        match frame.map(Frame::into_data)? {
            Ok(data) => buffer.push(data),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    Ok((buffer.into_bytes(), trailers))
}

/// Builds a JSON response, with a trailing newline for curl users.
pub(super) fn json_response(status: StatusCode, mut text: Vec<u8>) -> Response<ResponseBody> {
    text.push(b'\n');
    let mut response = unary_response(Codec::Json, text.into());
    *response.status_mut() = status;
    response
}

fn unary_response(codec: Codec, message: Bytes) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Plain { message: Some(message), status: false });
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(codec.content_type(false)));
    response
}

/// Converts a gRPC status to a Connect error object.
pub(super) fn error_json(status: &Status) -> Value {
    let details = tonic_types::pb::Status::decode(status.details()).unwrap_or_default().details;
    let mut error = json!({ "code": code(status.code()).0, "message": status.message() });
    if !details.is_empty() {
        error["details"] = details.iter().map(detail).collect();
    }
    error
}

/// Converts a gRPC status to a Connect error response.
pub(super) fn error_response(status: &Status) -> Response<ResponseBody> {
    let (_, http) = code(status.code());
    let mut response = json_response(http, error_json(status).to_string().into());

    if let Some(delay) = status.get_details_retry_info().and_then(|info| info.retry_delay) {
        // `Retry-After` takes whole seconds, so round up.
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
    json!({
        "type": name,
        "value": STANDARD_NO_PAD.encode(&detail.value),
        "debug": json::value(name, &detail.value),
    })
}

/// Returns the Connect error name and the HTTP status for a gRPC code.
fn code(code: Code) -> (&'static str, StatusCode) {
    match code {
        // HTTP has no standard status for a cancelled request.
        Code::Cancelled => {
            ("canceled", StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT))
        }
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
