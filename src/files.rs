//! The files that a proxy goes by while it runs: certificates, the access file, the audit file.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use tokio::sync::Notify;

use crate::access::Access;
use crate::access::claim::Rules;
use crate::access::file::AccessFile;
use crate::audit::{Audit, Facts};
use crate::config::Config;
use crate::engine::preflight::PLAINTEXT_TOKENS;
use crate::groups::Groups;
use crate::node::env::{Env, SystemEnv};
use crate::tls::server::ServerTls;

/// Files are compared so often, by what they hold: Kubernetes swaps links, which no watch of a file sees.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Opens what the configuration names.
pub fn rules(config: &Config, coordinator: &Groups) -> Result<Rules, String> {
    let audit = config.audit.file.as_deref().map(|path| {
        let (env, metrics) = (coordinator.env().clone(), coordinator.metrics().clone());
        let opened = Audit::open(path, config.audit.leases, coordinator.name(), env, metrics);
        opened.map(Arc::new).map_err(|error| format!("audit.file {}: {error}", path.display()))
    });
    Ok(Rules { file: access(config, coordinator)?, audit: audit.transpose()? })
}

/// Tokens are not for wires on which all can read them.
pub fn may_take_tokens(config: &Config, access: &Access) -> Result<(), String> {
    let is_plain = config.faces.tls.is_none() || config.faces.plaintext;
    let for_metrics = config.access.protect_metrics && !config.faces.metrics_tls;
    let ports = [(config.listen, is_plain), (config.metrics_listen, for_metrics)];
    let open = ports.into_iter().find(|(address, is_plain)| *is_plain && !address.ip().is_loopback());
    let is_allowed = config.allow_unsafe.iter().any(|name| name == PLAINTEXT_TOKENS);
    let Some((address, _)) = open.filter(|_| access.has_tokens() && !is_allowed) else { return Ok(()) };
    Err(format!(
        "the access file knows callers by tokens, and {address} takes plain text: set tls.cert_file (and tls.metrics), or allow_unsafe = [\"{PLAINTEXT_TOKENS}\"] where \
         something else encrypts"
    ))
}

fn access(config: &Config, coordinator: &Groups) -> Result<Option<Arc<AccessFile>>, String> {
    let Some(path) = &config.access.file else { return Ok(None) };
    let (env, metrics) = (coordinator.env().clone(), coordinator.metrics().clone());
    let suits = {
        let config = config.clone();
        Box::new(move |access: &Access| may_take_tokens(&config, access))
    };
    let file = AccessFile::open(path, config.access.enforce, suits, env, metrics)?;
    Ok(Some(Arc::new(file)))
}

/// Certificates that end so soon are told of.
const SOON: Duration = Duration::from_secs(30 * 24 * 3_600);

/// What people should know of a certificate that ends soon, or has ended.
pub fn ends_soon(tls: &ServerTls) -> Option<String> {
    let left = tls.ends()?.checked_sub(SystemEnv.wall_clock().duration_since(UNIX_EPOCH).ok()?);
    match left.map(|left| left.as_secs() / 24 / 3_600) {
        None => Some("tls.cert_file: the certificate, or one that vouches for it, has ended: no caller trusts it".to_owned()),
        Some(days) if days < SOON.as_secs() / 24 / 3_600 => Some(format!("tls.cert_file: it ends in {days} days")),
        Some(_) => None,
    }
}

/// Writes down what the proxy itself did.
pub fn tell(rules: &Rules, event: &'static str, facts: Facts) {
    rules.audit.iter().for_each(|audit| audit.tell(event, facts.clone()));
}

/// The last line.
pub async fn tell_of_the_end(rules: &Rules) {
    if let Some(audit) = &rules.audit {
        // There is no other moment for it.
        let _ = audit.ensure("end", Vec::new()).await;
    }
}

/// Looks for changed files now and then, and when it is asked to.
pub async fn read_again(tls: [Option<Arc<ServerTls>>; 2], rules: Rules, reload: Arc<Notify>, coordinator: Arc<Groups>) {
    while tls[0].is_some() || rules.ask_who_calls() {
        let ends = tls.iter().flatten().find_map(|tls| tls.ends());
        ends.iter().for_each(|at| coordinator.metrics().certificate_ends(*at));
        // Asked or not, it is time to look.
        let _ = tokio::time::timeout(LOOK_EVERY, reload.notified()).await;
        rules.audit.iter().for_each(|audit| audit.look());
        // Both ports have the same.
        let certificates = tls.iter().flatten().filter_map(|tls| Some(("tls.cert_file", tls.look()?))).take(1);
        let access = rules.file.iter().filter_map(|access| Some(("access.file", access.look()?)));
        for (file, outcome) in certificates.chain(access) {
            let outcome = outcome.err().unwrap_or_else(|| "in force".to_owned());
            tell(&rules, "reload", vec![("file", json!(file)), ("outcome", json!(outcome))]);
        }
    }
}
