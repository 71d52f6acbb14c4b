//! Builds the status page's HTTP responses, with security headers.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use redlockd_api::api::error::{ApiError, ErrorCode};

use super::layout::CONTENT_SECURITY_POLICY;

/// Builds a response with headers that forbid caching, framing, content sniffing and sending a
/// referrer.
pub(super) fn with_security_headers(
    status: StatusCode,
    content_type: &'static str,
    body: String,
) -> Response {
    let mut response = (status, body).into_response();

    // The policy contains only characters that are valid in a header, so the fallback is not used.
    let policy = HeaderValue::from_str(&CONTENT_SECURITY_POLICY)
        .unwrap_or(HeaderValue::from_static("default-src 'none'"));
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(content_type)),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (header::VARY, HeaderValue::from_static("accept, authorization")),
    ];

    // `extend` would append to the `text/plain` content type that the body has set.
    for (name, value) in headers {
        response.headers_mut().insert(name, value);
    }
    response
}

/// Builds an HTML response.
pub(super) fn html(status: StatusCode, page: String) -> Response {
    with_security_headers(status, "text/html; charset=utf-8", page)
}

/// Builds a 303 redirect to `address`.
pub(super) fn redirect(address: &str) -> Response {
    let mut response = html(StatusCode::SEE_OTHER, String::new());
    // The URL is percent-encoded ASCII, so it is always a valid header value.
    if let Ok(address) = HeaderValue::from_str(address) {
        response.headers_mut().insert(header::LOCATION, address);
    }
    response
}

/// Builds a JSON response.
pub(super) fn json(status: StatusCode, value: &Value) -> Response {
    with_security_headers(status, "application/json", format!("{value}\n"))
}

/// Builds a JSON error response with the failure's code and message.
pub(super) fn failure(failure: &ApiError) -> Response {
    let error = json!({ "code": failure.outcome().as_str(), "message": failure.text() });
    json(status(failure), &error)
}

/// Maps an API failure to an HTTP status code.
pub(super) fn status(failure: &ApiError) -> StatusCode {
    match failure.code {
        ErrorCode::InvalidArgument => StatusCode::BAD_REQUEST,
        ErrorCode::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorCode::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorCode::NotFound => StatusCode::NOT_FOUND,
        ErrorCode::FailedPrecondition | ErrorCode::Aborted => StatusCode::CONFLICT,
        ErrorCode::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        ErrorCode::Cancelled | ErrorCode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorCode::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
