//! CORS for the JSON API. Browser requests are rejected unless their origin is configured.
//!
//! An untrusted web page could otherwise use a visitor's browser to reach a proxy on a private
//! network.

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use tonic::Status;

use redlockd_api::api::field_error::abbreviate;

use super::unary_fast_path::ResponseBody;

/// How long a browser may cache a preflight response, in seconds. The origin of each request is
/// still checked.
const PREFLIGHT_MAX_AGE_SECS: &str = "7200";

/// The origins whose web pages may call the API, in the format of the HTTP Origin header.
#[derive(Clone, Default)]
pub struct AllowedOrigins(Arc<[String]>);

/// The value of the HTTP Origin header of a request that passed the CORS allowlist.
pub(crate) struct AllowedOrigin(HeaderValue);

impl AllowedOrigins {
    /// Creates an allowlist of exactly these origins.
    pub fn new(listed: &[String]) -> Self {
        Self(listed.into())
    }

    /// Checks the request's HTTP Origin header against the allowlist. Returns `None` if there is no
    /// such header.
    ///
    /// The proxy rejects other origins itself, because a browser skips CORS checks if the page's
    /// own hostname resolves to this proxy (DNS rebinding).
    pub(crate) fn admit(&self, headers: &HeaderMap) -> Result<Option<AllowedOrigin>, Status> {
        let Some(origin) = headers.get(ORIGIN) else { return Ok(None) };
        if self.0.iter().any(|listed| origin == listed) {
            return Ok(Some(AllowedOrigin(origin.clone())));
        }

        let origin = String::from_utf8_lossy(origin.as_bytes());
        Err(Status::permission_denied(format!(
            "browser requests from origin {:?} are not allowed; to allow them, add the origin to \
             cors_origins in the proxy's configuration",
            abbreviate(&origin)
        )))
    }
}

impl AllowedOrigin {
    /// Returns the response to a CORS preflight request, or `None` for any other request.
    pub(crate) fn preflight<B>(&self, request: &Request<B>) -> Option<Response<ResponseBody>> {
        if request.method() != Method::OPTIONS
            || !request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD)
        {
            return None;
        }

        let mut response = Response::new(ResponseBody::Plain { message: None, status: false });
        *response.status_mut() = StatusCode::NO_CONTENT;

        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST"));
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_MAX_AGE_SECS));
        // Allow all requested headers, as for clients that are not browsers.
        if let Some(requested) = request.headers().get(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.append(ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
        }

        self.add_cors_headers(headers);
        Some(response)
    }

    /// Adds the CORS headers that allow the calling page to read the response.
    pub(crate) fn add_cors_headers(&self, headers: &mut HeaderMap) {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, self.0.clone());
        // Required for browsers to use a client certificate.
        headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        headers.insert(
            ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("retry-after, www-authenticate"),
        );
        headers.insert(VARY, HeaderValue::from_static("origin"));
    }
}
