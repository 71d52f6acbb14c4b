//! Which web pages may call (CORS): none, unless they are listed. A page may be anybody's, and its reader's browser may reach what its author can not.

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD,
    ORIGIN, VARY,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use tonic::Status;

use crate::api::problem::shown;

use super::plain::Content;

/// For so many seconds a browser need not ask again. The origin of each call is looked at all the same.
const REMEMBERED_FOR: &str = "7200";

/// Those whose pages may call, as browsers write them.
#[derive(Clone, Default)]
pub struct Origins(Arc<[String]>);

/// One of them, from which a request comes.
pub struct Origin(HeaderValue);

impl Origins {
    /// These and no others.
    pub fn new(listed: &[String]) -> Self {
        Self(listed.into())
    }

    /// Where a request comes from; `None`: from no web page. Others are refused here and not by their browsers, which ask nobody if a page's own
    /// name leads to this proxy.
    pub fn admit(&self, headers: &HeaderMap) -> Result<Option<Origin>, Status> {
        let Some(origin) = headers.get(ORIGIN) else { return Ok(None) };
        if self.0.iter().any(|listed| origin == listed) {
            return Ok(Some(Origin(origin.clone())));
        }
        let origin = String::from_utf8_lossy(origin.as_bytes());
        Err(Status::permission_denied(format!(
            "web pages of {:?} may not call this service (header origin). If they are yours, add that to cors_origins in the proxy's configuration",
            shown(&origin)
        )))
    }
}

impl Origin {
    /// The answer, if this is a browser that asks whether it may call.
    pub fn preflight<B>(&self, request: &Request<B>) -> Option<Response<Content>> {
        if request.method() != Method::OPTIONS || !request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
            return None;
        }
        let mut response = Response::new(Content::Plain { message: None, status: false });
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST"));
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(REMEMBERED_FOR));
        // Whatever it likes, as every other caller.
        let wanted = request.headers().get(ACCESS_CONTROL_REQUEST_HEADERS);
        headers.extend(wanted.map(|wanted| (ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone())));
        self.may_read(headers);
        Some(response)
    }

    /// Lets the page read the answer that has these headers.
    pub fn may_read(&self, headers: &mut HeaderMap) {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, self.0.clone());
        // For a browser's client certificate.
        headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("retry-after, www-authenticate"));
        headers.insert(VARY, HeaderValue::from_static("origin"));
    }
}
