//! How pages are sent.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::api::failure::{Code, Failure};

use super::frame::POLICY;

/// A page as HTML or JSON. Nobody keeps it, shows it inside of another one, or tells other sites where it was found.
pub fn answer(status: StatusCode, kind: &'static str, body: String) -> Response {
    let mut response = (status, body).into_response();
    // Of letters that a header may have.
    let policy = HeaderValue::from_str(&POLICY).unwrap_or(HeaderValue::from_static("default-src 'none'"));
    let of = HeaderValue::from_static;
    let headers = [
        (header::CONTENT_TYPE, of(kind)),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_FRAME_OPTIONS, of("DENY")),
        (header::X_CONTENT_TYPE_OPTIONS, of("nosniff")),
        (header::REFERRER_POLICY, of("no-referrer")),
        (header::CACHE_CONTROL, of("no-store")),
        (header::VARY, of("accept, authorization")),
    ];
    response.headers_mut().extend(headers);
    response
}

/// As HTML.
pub fn html(status: StatusCode, page: String) -> Response {
    answer(status, "text/html; charset=utf-8", page)
}

/// As JSON.
pub fn json(status: StatusCode, value: &Value) -> Response {
    answer(status, "application/json", format!("{value}\n"))
}

/// A failure as JSON.
pub fn failure(failure: &Failure) -> Response {
    let error = json!({ "code": failure.outcome().as_str(), "message": failure.text() });
    json(status(failure), &error)
}

/// What HTTP calls it.
pub fn status(failure: &Failure) -> StatusCode {
    match failure.code {
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Cancelled | Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
