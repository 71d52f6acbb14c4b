//! Derives from the configuration what other machines may do, and describes that to the operator.

use std::net::SocketAddr;

use redlockd_api::access::default_policy::DefaultRules;

use crate::config::{PageMode, ProxyConfig};

/// Returns the rules that apply if there is no access file.
pub(super) fn default_rules(config: &ProxyConfig) -> DefaultRules {
    DefaultRules {
        requires_certificate: config.faces.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()),
        restricts_remote_peers: config.access.enforce,
    }
}

/// Returns whether the status page serves other machines. An access file still decides what they
/// see.
pub(super) fn page_admits_remote_visitors(config: &ProxyConfig) -> bool {
    config.faces.page == PageMode::Public
        || config.access.file.is_some()
        || !config.faces.page_hosts.is_empty()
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

/// Returns a note for each kind of client that a proxy refuses because it has no access file.
///
/// A restriction that no client can meet, as on a loopback port, has no note.
pub(crate) fn restrictions(config: &ProxyConfig) -> Vec<String> {
    if config.access.file.is_some() {
        return Vec::new();
    }

    let mut notes = Vec::new();
    let rules = default_rules(config);
    if rules.requires_certificate {
        notes.push(format!(
            "note: clients of {} need a certificate, because tls.client_ca_file is set without \
             access.file. If some have none, remove that key or set access.file",
            config.listen
        ));
    } else if rules.restricts_remote_peers && !is_loopback(config.listen) {
        notes.push(
            "note: without access.file, other machines can lock, but cannot use `revoke --now`, \
             `unhold`, `run --force` or a release by name or token, nor change a hold or the \
             cluster. If they need to, set access.file"
                .to_owned(),
        );
    }

    let has_local_page = config.faces.page == PageMode::On && !page_admits_remote_visitors(config);
    if has_local_page && !is_loopback(config.metrics_listen) {
        notes.push(format!(
            "note: other machines get metrics and health checks from {}, but not the status page. \
             If they need it, set access.file or page = \"public\"",
            config.metrics_listen
        ));
    }
    notes
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}
