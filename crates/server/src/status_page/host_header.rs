//! Validates the `Host` header to protect the status page against DNS rebinding.
//!
//! Any website can point its own host name at an address in a visitor's network. The browser would
//! then treat the status page as part of that site and let the site read it.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, header};

use redlockd_api::api::error::{ApiError, ErrorCode};

/// Domain suffixes that cannot be registered on the public internet.
const LOCAL_SUFFIXES: [&str; 6] = ["localhost", "local", "internal", "lan", "home.arpa", "svc"];

/// Host names under which the status page may be requested, besides IP addresses and local names.
pub(super) struct HostAllowlist(Vec<String>);

impl HostAllowlist {
    /// Creates an allowlist from the configured `page_hosts` and the machine's own host name.
    pub(super) fn new(names: impl IntoIterator<Item = String>) -> Self {
        Self(names.into_iter().map(|name| normalize(&name)).collect())
    }

    /// Rejects a request for a host name that is not in the allowlist.
    ///
    /// The name comes from the `Host` header or the URI authority. A request with neither passes,
    /// because browsers always send one.
    pub(super) fn check(&self, request: &Parts) -> Result<(), ApiError> {
        let authority = request.uri.authority().map(|authority| authority.as_str().as_bytes());
        let headers = request.headers.get_all(header::HOST).iter().map(HeaderValue::as_bytes);
        match authority.into_iter().chain(headers).find(|host| !self.is_allowed(host)) {
            Some(host) => Err(refusal(&String::from_utf8_lossy(host))),
            None => Ok(()),
        }
    }

    fn is_allowed(&self, host: &[u8]) -> bool {
        let Ok(authority) = Authority::try_from(host) else { return host.is_empty() };
        let name = normalize(authority.host());
        !name.contains('.')
            || is_ip_address(&name)
            || has_local_suffix(&name)
            || self.0.contains(&name)
    }
}

fn is_ip_address(name: &str) -> bool {
    name.starts_with('[') || name.parse::<IpAddr>().is_ok()
}

fn has_local_suffix(name: &str) -> bool {
    LOCAL_SUFFIXES
        .iter()
        .any(|suffix| name.strip_suffix(suffix).is_some_and(|rest| rest.ends_with('.')))
}

/// Lowercases a host name and strips its trailing dot, for comparison.
fn normalize(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

fn refusal(host: &str) -> ApiError {
    let message = format!(
        "the host name {host:?} is not allowed for the status page\nThis check prevents DNS \
         rebinding, in which another website reads the page through your browser.\nIf the name is \
         yours, add it to page_hosts in the proxy's configuration and restart the proxy. That also \
         opens the page to other machines.\nOtherwise, use the IP address, or localhost through \
         `ssh -L`."
    );
    ApiError::new(ErrorCode::PermissionDenied, message)
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn check(uri: &str, hosts: &[&str]) -> Result<(), ApiError> {
        let ours =
            HostAllowlist::new(["Locks.Example.com", "web-1.prod.example"].map(str::to_owned));
        let request = hosts
            .iter()
            .fold(Request::get(uri), |request, host| request.header(header::HOST, *host));
        ours.check(&request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn addresses_local_names_and_listed_hosts_are_allowed() {
        for host in [
            "127.0.0.1:9464",
            "10.0.0.7",
            "[::1]:9464",
            "[fe80::1]",
            "localhost:8080",
            "LOCALHOST",
            "page.localhost",
            "lock-1:9464",
            "my_project-redlockd-1",
            "redlockd.locks.svc:9464",
            "redlockd.locks.svc.cluster.local",
            "ip-10-0-0-7.ec2.internal",
            "locks.example.com",
            "LOCKS.example.COM.:443",
            "web-1.prod.example:9464",
            "",
        ] {
            assert!(check("/", &[host]).is_ok(), "{host}");
        }
        assert!(check("/", &[]).is_ok(), "browsers always send a Host header");
    }

    #[test]
    fn other_hosts_are_rejected() {
        for host in [
            "evil.example",
            "EVIL.example.:9464",
            "locks.example.com.evil.example",
            "evil-locks.example.com",
            "127.0.0.1.evil.example",
            "10.0.0.7.nip.io",
            "notlocalhost.evil",
            "evillocal.com",
            "1.2.3.4.in-addr.arpa",
            "localhost@evil.example",
            "evil.example/localhost",
            "a b",
        ] {
            let refused = check("/", &[host]).expect_err(host);
            assert!(
                refused.message.contains(host) && refused.message.contains("page_hosts"),
                "{}",
                refused.message
            );
        }
        assert!(check("/", &["localhost", "evil.example"]).is_err());
    }

    #[test]
    fn http2_authority_is_checked() {
        assert!(check("http://localhost:9464/lock", &[]).is_ok());
        assert!(check("http://evil.example:9464/lock", &[]).is_err());
        assert!(check("http://evil.example/", &["localhost"]).is_err());
    }
}
