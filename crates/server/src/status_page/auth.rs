//! Extracts credentials from status page requests, and detects whether a request asks for JSON.
//!
//! A credential is a client certificate, a bearer token, or a token sent as the HTTP Basic
//! password.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use redlockd_api::access::PeerCredentials;
use redlockd_api::access::authorization::Credentials;

/// Combines the connection's credentials with the request's `Authorization` header. A Basic
/// password is treated as a bearer token.
pub fn credentials(peer: &Arc<PeerCredentials>, headers: &HeaderMap) -> Credentials {
    let authorization = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    let token =
        authorization.and_then(basic_auth_password).map(|token| [b"Bearer ", &*token].concat());
    Credentials::new(peer.clone(), token.as_deref().or(authorization))
}

/// Returns the password from an HTTP Basic `Authorization` header, ignoring the user name.
fn basic_auth_password(authorization: &[u8]) -> Option<Vec<u8>> {
    let (scheme, rest) = authorization.split_at_checked("basic ".len())?;
    if !scheme.eq_ignore_ascii_case(b"basic ") {
        return None;
    }

    let text = STANDARD.decode(rest.trim_ascii()).ok()?;
    let colon = text.iter().position(|byte| *byte == b':')?;
    Some(text[colon + 1..].to_vec())
}

/// Returns whether the request asks for JSON, by a `.json` path or by its `Accept` header.
pub(crate) fn wants_json(path: &str, headers: &HeaderMap) -> bool {
    if path.ends_with(".json") {
        return true;
    }

    let Some(accept) = headers.get(header::ACCEPT) else { return false };
    let accept = accept.to_str().unwrap_or_default();
    accept.contains("application/json") && !accept.contains("text/html")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basic_auth_password_is_extracted() {
        let header = format!("basic {}", STANDARD.encode("ann:rlt_a:b"));
        assert_eq!(basic_auth_password(header.as_bytes()).as_deref(), Some(&b"rlt_a:b"[..]));
        for other in ["Bearer rlt_a", "Basic", "Basic ?", "Basic YQ==", ""] {
            assert_eq!(basic_auth_password(other.as_bytes()), None, "{other}");
        }
    }
}
