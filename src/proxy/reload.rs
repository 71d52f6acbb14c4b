//! Opens and periodically reloads the files that a running proxy uses: TLS certificates, the access
//! file and the audit log.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::membership::preflight::PLAINTEXT_TOKENS;
use redlockd_redis::file_access::off_thread;
use redlockd_redis::tls::server::ServerTls;
use serde_json::json;
use tokio::sync::Notify;

use super::exposure;
use crate::config::ProxyConfig;
use redlockd_api::access::AccessPolicy;
use redlockd_api::access::authorization::AccessRules;
use redlockd_api::access::default_policy::DefaultPolicy;
use redlockd_api::access::file::AccessFile;
use redlockd_api::telemetry::audit::{AuditFields, AuditLog};

/// Interval for checking the TLS, access and audit files for changes.
///
/// Contents are polled because Kubernetes swaps symlinks, which a file watch would miss.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Opens the access file and the audit log named in the configuration.
pub(crate) fn load_rules(
    config: &ProxyConfig,
    router: &NodeGroupRouter,
) -> Result<AccessRules, String> {
    let audit = config.audit.file.as_deref().map(|path| {
        let env = router.env().clone();
        let metrics = router.metrics().clone();
        let opened = AuditLog::open(path, config.audit.leases, router.name(), env, metrics);
        opened.map(Arc::new).map_err(|error| format!("audit.file {}: {error}", path.display()))
    });
    let default = DefaultPolicy::new(
        exposure::default_rules(config),
        router.env().clone(),
        router.metrics().clone(),
    );
    Ok(AccessRules { file: access(config, router)?, default, audit: audit.transpose()? })
}

/// Fails if clients would send bearer tokens in plaintext to a non-loopback port, unless
/// `allow_unsafe` permits that.
pub(crate) fn check_token_transport(
    config: &ProxyConfig,
    access: &AccessPolicy,
) -> Result<(), String> {
    let is_plain = config.front_ends.tls.is_none() || config.front_ends.plaintext;
    let for_metrics = config.access.protect_metrics && !config.front_ends.metrics_tls;
    let ports = [(config.listen, is_plain), (config.metrics_listen, for_metrics)];
    let open =
        ports.into_iter().find(|(address, is_plain)| *is_plain && !address.ip().is_loopback());
    let Some((address, _)) = open else { return Ok(()) };

    let is_allowed = config.allow_unsafe.iter().any(|name| name == PLAINTEXT_TOKENS);
    if !access.has_tokens() || is_allowed {
        return Ok(());
    }

    Err(format!(
        "the access file has tokens, but {address} accepts plaintext connections; set \
         tls.cert_file (and tls.metrics), or set allow_unsafe = [\"{PLAINTEXT_TOKENS}\"] if \
         another layer encrypts the traffic"
    ))
}

fn access(
    config: &ProxyConfig,
    router: &NodeGroupRouter,
) -> Result<Option<Arc<AccessFile>>, String> {
    let Some(path) = &config.access.file else { return Ok(None) };

    let env = router.env().clone();
    let metrics = router.metrics().clone();
    let validate = {
        let config = config.clone();
        Box::new(move |access: &AccessPolicy| check_token_transport(&config, access))
    };
    let file = AccessFile::open(path, config.access.enforce, validate, env, metrics)?;
    Ok(Some(Arc::new(file)))
}

/// Returns a warning if the certificate chain has expired, or its renewal is overdue.
pub(crate) fn certificate_expiry_warning(tls: &ServerTls) -> Option<String> {
    super::certificate_expiry::warning("tls.cert_file", tls.validity()?, "clients")
}

/// Queues an audit entry for an event of the proxy itself, such as a start or a reload.
pub(crate) fn audit_proxy_event(rules: &AccessRules, event: &'static str, fields: AuditFields) {
    if let Some(audit) = &rules.audit {
        audit.log(event, fields);
    }
}

/// Writes an `end` entry to the audit log at shutdown, and waits until the entry has been written.
pub(crate) async fn audit_shutdown(rules: &AccessRules) {
    if let Some(audit) = &rules.audit {
        audit.log_all_renewals().await;
        // The proxy is exiting, so a failed write cannot be retried.
        let _ = audit.log_confirmed("end", Vec::new()).await;
    }
}

/// Reloads changed certificates and the access file, and reopens the audit log after rotation. Runs
/// periodically and whenever `reload` is notified.
pub(crate) async fn run_reloader(
    tls: [Option<Arc<ServerTls>>; 2],
    rules: AccessRules,
    reload: Arc<Notify>,
    router: Arc<NodeGroupRouter>,
) {
    if tls[0].is_none() && !rules.needs_credentials() {
        return;
    }

    let metrics = router.metrics();
    let report = |file: &str, outcome: Option<Result<(), String>>| {
        if let Some(outcome) = outcome {
            audit_reload(&rules, file, outcome.err().as_deref());
        }
        let is_access_rejected = rules.file.as_ref().is_some_and(|access| access.is_rejected());
        let is_tls_rejected = tls.iter().flatten().any(|tls| tls.is_rejected());
        metrics.files_rejected(is_access_rejected, is_tls_rejected);
    };

    // Each kind of file has its own loop, so that a stalled one does not delay the others.
    let [tls_due, access_due] = [Notify::new(), Notify::new()];
    let schedule = async {
        loop {
            // Both a notification and the timeout trigger a check.
            let _ = tokio::time::timeout(RELOAD_INTERVAL, reload.notified()).await;
            if let Some(audit) = &rules.audit {
                audit.reopen_if_rotated();
            }
            tls_due.notify_one();
            access_due.notify_one();
        }
    };
    let reload_tls = async {
        while let Some(api_tls) = &tls[0] {
            if let Some(period) = api_tls.validity() {
                metrics.certificate_start(period.start);
                metrics.certificate_expiry(period.end);
            }

            tls_due.notified().await;
            let ports = tls.clone();
            // Both ports use the same files, so only one result is reported.
            let reload = move || {
                let [api, admin] = ports.map(|tls| tls?.reload());
                api.or(admin)
            };
            report("tls.cert_file", off_thread("the TLS files", reload).await);
        }
    };
    let reload_access = async {
        while let Some(access) = rules.file.clone() {
            access_due.notified().await;
            report("access.file", off_thread("the access file", move || access.reload()).await);
        }
    };
    tokio::join!(schedule, reload_tls, reload_access);
}

/// Queues the audit entry for a reload of `file`. `error` is `None` if the file was accepted.
pub(super) fn audit_reload(rules: &AccessRules, file: &str, error: Option<&str>) {
    let outcome = error.unwrap_or("in force");
    audit_proxy_event(rules, "reload", vec![("file", json!(file)), ("outcome", json!(outcome))]);
}
