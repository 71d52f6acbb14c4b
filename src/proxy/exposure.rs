//! Derives from the configuration what other machines may do, and describes that to the operator.

use std::net::SocketAddr;

use redlockd_api::access::default_policy::DefaultRules;

use crate::config::{PageMode, ProxyConfig};

/// Returns the rules that apply if there is no access file.
pub(super) fn default_rules(config: &ProxyConfig) -> DefaultRules {
    DefaultRules {
        requires_certificate: config
            .front_ends
            .tls
            .as_ref()
            .is_some_and(|tls| tls.client_ca.is_some()),
        restricts_remote_peers: config.access.enforce,
    }
}

/// Returns whether the status page serves visitors on other machines who have no credentials.
///
/// An access file is no such setting, because the `lock` permission of `anybody` includes `see`.
pub(super) fn page_admits_remote_visitors(config: &ProxyConfig) -> bool {
    config.front_ends.page == PageMode::Public || !config.front_ends.page_hosts.is_empty()
}

/// Returns a warning if other machines can call the API without credentials.
pub(crate) fn open_api_warning(config: &ProxyConfig) -> Option<&'static str> {
    let is_authenticated = match config.access.file {
        Some(_) => config.access.enforce,
        None => default_rules(config).requires_certificate,
    };
    if is_authenticated || is_loopback(config.listen) {
        return None;
    }

    Some(if config.access.enforce {
        "no authentication is enforced: any client that can reach this address can acquire, \
         inspect and revoke every lock; use a private network, or set access.file"
    } else {
        "no authentication is enforced, and access.enforce is false: any client that can reach \
         this address can free every lock at once and change the cluster; set access.file and \
         leave access.enforce on"
    })
}

/// Returns a note for each kind of client that a proxy refuses by default.
///
/// A restriction that no client can meet, as on a loopback port, has no note.
pub(crate) fn restrictions(config: &ProxyConfig) -> Vec<String> {
    [api_note(config), page_note(config)].into_iter().flatten().collect()
}

fn api_note(config: &ProxyConfig) -> Option<String> {
    if config.access.file.is_some() {
        return None;
    }

    let rules = default_rules(config);
    if rules.requires_certificate {
        return Some(format!(
            "note: clients of {} need a certificate, because tls.client_ca_file is set without \
             access.file. If some have none, remove that key or set access.file",
            config.listen
        ));
    }

    (rules.restricts_remote_peers && !is_loopback(config.listen)).then(|| {
        "note: without access.file, other machines can lock, but cannot use `revoke --now`, \
         `unhold` or a release by name or token, replace a marker after `run --force`, or change \
         a hold or the cluster. If they need to, set access.file"
            .to_owned()
    })
}

fn page_note(config: &ProxyConfig) -> Option<String> {
    let has_local_page =
        config.front_ends.page == PageMode::On && !page_admits_remote_visitors(config);
    if !has_local_page || is_loopback(config.metrics_listen) {
        return None;
    }

    let address = config.metrics_listen;
    Some(match config.access.file {
        Some(_) => format!(
            "note: other machines get the status page from {address} only after a login. To \
             serve it to `anybody` too, set page = \"public\""
        ),
        None => format!(
            "note: other machines get metrics and health checks from {address}, but not the \
             status page. If they need it, set access.file for a login, or page = \"public\""
        ),
    })
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}
