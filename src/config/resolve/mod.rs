//! Validates raw configuration values and converts them to a typed `ProxyConfig`.

use std::sync::Arc;

use redlock_types::text;
use redlockd_engine::lease::{Ttl, TtlBounds};

use super::keys::parse::{self, InvalidValue};
use super::keys::{Key, Setting, settings};
use super::layers::{ConfigError, Layers, Origin};
use super::{
    AccessRules, AuditRules, FrontEndConfig, Limits, Log, ProxyConfig, ServerTlsFiles, Tracing,
    WaitQueueLimits,
};

mod servers;

impl Layers {
    /// Validates the values and returns the typed configuration, or all errors found.
    pub fn resolve(&self) -> Result<ProxyConfig, Vec<ConfigError>> {
        if self.file_unreadable {
            return Err(self.errors.clone());
        }

        let mut validator = ConfigValidator { layers: self, errors: self.errors.clone() };
        match validator.config() {
            Some(config) if validator.errors.is_empty() => Ok(config),
            _ => Err(validator.errors),
        }
    }

    /// Returns a warning if `limits.max_hold` uses the unit `M`, which means months, not minutes.
    ///
    /// Other keys need no such warning, because they reject durations of a month or more.
    pub(crate) fn max_hold_warning(&self) -> Option<String> {
        let warning = text::month_unit_warning(&self.text(&settings::MAX_HOLD))?;
        Some(format!("limits.max_hold: {warning}"))
    }
}

/// A parser for typed configuration values that collects errors instead of stopping at the first.
///
/// Its methods therefore read their settings first, and apply `?` to the results afterwards.
pub(super) struct ConfigValidator<'a> {
    pub(super) layers: &'a Layers,
    pub(super) errors: Vec<ConfigError>,
}

impl ConfigValidator<'_> {
    fn config(&mut self) -> Option<ProxyConfig> {
        let listen = self.read(&settings::LISTEN);
        let metrics_listen = self.read(&settings::METRICS_LISTEN);
        let front_ends = self.front_ends();
        let access = self.access();
        let audit = self.audit();

        let threads = self.read(&settings::THREADS);
        let drain_delay = self.read(&settings::DRAIN_DELAY);
        let drain_timeout = self.read(&settings::DRAIN_TIMEOUT);
        let allow_unsafe = self.read(&settings::ALLOW_UNSAFE);

        let nodes = self.nodes();
        let fencing = self.fencing();

        let limits = self.limits();
        let metric_prefixes = self.metric_prefixes();
        let tracing = self.tracing();
        let log = self.log();
        let groups = self.groups(nodes.as_ref());

        Some(ProxyConfig {
            group: Arc::default(),
            groups: groups?,
            listen: listen?,
            metrics_listen: metrics_listen?,
            front_ends: front_ends?,
            access: access?,
            audit: audit?,
            metric_prefixes: metric_prefixes?,
            threads: threads?,
            drain_delay: drain_delay?,
            drain_timeout: drain_timeout?,
            allow_unsafe: allow_unsafe?,
            nodes: nodes?,
            fencing: fencing?,
            limits: limits?,
            tracing: tracing?,
            log: log?,
            is_bootstrap_command: false,
        })
    }

    fn front_ends(&mut self) -> Option<FrontEndConfig> {
        let socket = self.read(&settings::SOCKET);
        let cert = self.read(&settings::TLS_CERT_FILE).flatten();
        let key = self.read(&settings::TLS_KEY_FILE).flatten();
        let client_ca = self.read(&settings::TLS_CLIENT_CA_FILE).flatten();
        let plaintext = self.read(&settings::TLS_PLAINTEXT);
        let metrics_tls = self.read(&settings::TLS_METRICS);
        let page = self.read(&settings::PAGE);

        let tls = match (cert, key) {
            (Some(cert), Some(key)) => Some(ServerTlsFiles { cert, key, client_ca }),
            (None, None) if client_ca.is_none() && metrics_tls != Some(true) => None,
            _ => {
                // A file that is set but unreadable already has an error.
                let required = [settings::TLS_CERT_FILE, settings::TLS_KEY_FILE];
                let missing = required.iter().find(|file| !self.layers.is_set(file.path))?;
                let problem = format!(
                    "{} is not set; TLS requires both a certificate and its private key",
                    missing.path
                );
                return self.invalid(missing, &problem);
            }
        };

        let page_hosts = self.read(&settings::PAGE_HOSTS);
        let cors_origins = self.read(&settings::CORS_ORIGINS);
        Some(FrontEndConfig {
            socket: socket?,
            tls,
            plaintext: plaintext?,
            metrics_tls: metrics_tls?,
            page: page?,
            page_hosts: page_hosts?,
            cors_origins: cors_origins?,
        })
    }

    fn access(&mut self) -> Option<AccessRules> {
        let file = self.read(&settings::ACCESS_FILE).flatten();
        let enforce = self.read(&settings::ACCESS_ENFORCE);
        let protect_metrics = self.read(&settings::ACCESS_PROTECT_METRICS)?;

        if protect_metrics && !self.layers.is_set(settings::ACCESS_FILE.path) {
            return self.invalid(
                &settings::ACCESS_FILE,
                "access.file is not set, but access.protect_metrics requires an access file to \
                 authenticate clients",
            );
        }
        Some(AccessRules { file, enforce: enforce?, protect_metrics })
    }

    fn audit(&mut self) -> Option<AuditRules> {
        let file = self.read(&settings::AUDIT_FILE)?;
        let leases = self.read(&settings::AUDIT_LEASES)?;

        if leases && file.is_none() {
            return self.invalid(
                &settings::AUDIT_FILE,
                "audit.file is not set, but audit.leases requires an audit log file",
            );
        }
        Some(AuditRules { file, leases })
    }

    fn limits(&mut self) -> Option<Limits> {
        let max_ttl = self.read(&settings::MAX_TTL);
        let default_ttl = self.default_ttl(max_ttl.unwrap_or(Ttl::LONGEST));
        let max_hold = self.read(&settings::MAX_HOLD);
        let max_inflight = self.read(&settings::MAX_INFLIGHT);
        let per_name = self.read(&settings::MAX_WAITERS_PER_NAME);
        let in_all = self.read(&settings::MAX_WAITERS);
        let ttl = TtlBounds { default: default_ttl?, longest: max_ttl? };
        let handover_limit = self.read(&settings::HANDOVER_LIMIT);

        Some(Limits {
            ttl,
            max_hold: max_hold?,
            max_inflight: max_inflight?,
            waiters: WaitQueueLimits { per_name: per_name?, total: in_all? },
            // The cast is lossless: the value is at most 10,000.
            handover_limit: handover_limit? as u32,
        })
    }

    fn default_ttl(&mut self, max_ttl: Ttl) -> Option<Ttl> {
        let setting = &settings::DEFAULT_TTL;
        let (value, origin) = self.layers.raw_value(setting);

        // Only an explicit value above `max_ttl` is an error. The built-in default is capped.
        if origin == Origin::Default {
            return Some(self.read(setting)?.min(max_ttl));
        }
        self.ok_or_report(setting, parse::ttl(&value.text(), max_ttl))
    }

    fn metric_prefixes(&mut self) -> Option<Vec<Arc<str>>> {
        let setting = &settings::METRICS_PREFIXES;
        let (value, origin) = self.layers.raw_value(setting);
        // TOML has its own list syntax, so punctuation in a file's entry belongs to the prefix.
        if !matches!(origin, Origin::File(_)) {
            self.ok_or_report(setting, parse::check_prefix_list(&value.entries()))?;
        }
        self.read(setting)
    }

    fn tracing(&mut self) -> Option<Tracing> {
        let sample_ratio = self.read(&settings::SAMPLE_RATIO);
        let endpoint = self.read(&settings::OTLP_ENDPOINT);
        Some(Tracing {
            endpoint: endpoint?,
            sample_ratio: sample_ratio?,
            ignored: self.layers.ignored.clone(),
        })
    }

    fn log(&mut self) -> Option<Log> {
        let level = self.read(&settings::LOG_LEVEL);
        let format = self.read(&settings::LOG_FORMAT);
        Some(Log { level: level?, format: format? })
    }

    /// Returns the value of `setting`. Records an error and returns `None` if it is invalid.
    fn read<T>(&mut self, setting: &Setting<T>) -> Option<T> {
        self.ok_or_report(setting, self.layers.read(setting))
    }

    fn ok_or_report<T>(&mut self, key: &Key, parsed: Result<T, InvalidValue>) -> Option<T> {
        match parsed {
            Ok(value) => Some(value),
            Err(error) => self.invalid(key, &error.to_string()),
        }
    }

    /// Records an error for `key` and returns `None`.
    fn invalid<T>(&mut self, key: &Key, problem: &str) -> Option<T> {
        self.report(key, problem);
        None
    }

    /// Records an error for `key`.
    ///
    /// If the key is set, `problem` is prefixed with the key's name, value and source. For an unset
    /// key, `problem` must name the key itself.
    fn report(&mut self, key: &Key, problem: &str) {
        let (value, origin) = self.layers.raw_value(key);
        let value = value.text();
        let path = key.path;

        let message = if value.is_empty() && origin == Origin::Default {
            problem.to_owned()
        } else if key.shape.is_secret() {
            format!("{path} ({origin}): {problem}")
        } else {
            format!("{path} = {:?} ({origin}): {problem}", text::without_credentials(&value))
        };
        self.errors.push(ConfigError(message));
    }
}
