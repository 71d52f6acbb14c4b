//! Validates raw configuration values and converts them to a typed `Config`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use redlock_types::text;
use redlockd_engine::lease::{Ttl, TtlBounds};
use redlockd_engine::preflight::UNSAFE_FINDINGS;
use redlockd_engine::validity::ceil_millis;

use super::keys::KEYS;
use super::layers::{ConfigError, Layers, Origin, RawConfigValue};
use super::log_filter;
use super::trace_export::{ENDPOINT, RATIO, check_endpoint, ratio};
use super::{
    AccessRules, AuditRules, Config, FrontEndConfig, Limits, Log, LogFormat, ServerTlsFiles,
    Tracing, WaitQueueLimits,
};

mod servers;

impl Layers {
    /// Validates the values and returns the typed configuration, or all errors found.
    pub fn resolve(&self) -> Result<Config, Vec<ConfigError>> {
        if self.file_unreadable {
            return Err(self.errors.clone());
        }
        config(self, self.errors.clone())
    }

    /// Returns a warning if `limits.max_hold` uses the unit `M`, which means months, not minutes.
    ///
    /// Other keys need no such warning, because they reject durations of a month or more.
    pub(crate) fn max_hold_warning(&self) -> Option<String> {
        let value = ConfigValidator { layers: self, errors: Vec::new() }.text("limits.max_hold");
        redlock_types::text::month_unit_warning(&value)
            .map(|warning| format!("limits.max_hold: {warning}"))
    }
}

/// Validates the raw values in `layers` and builds a `Config`.
///
/// `errors` holds the errors from loading those values. Validation errors are appended to it.
fn config(layers: &Layers, errors: Vec<ConfigError>) -> Result<Config, Vec<ConfigError>> {
    let mut reader = ConfigValidator { layers, errors };
    match reader.config() {
        Some(config) if reader.errors.is_empty() => Ok(config),
        _ => Err(reader.errors),
    }
}

/// Normalises a web origin as browsers send it: lowercase, Punycode, and without a default port or
/// trailing slash. Returns `None` if `text` is not an HTTP or HTTPS origin.
fn web_origin(text: &str) -> Option<String> {
    let url = url::Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
    let origin = url.origin().ascii_serialization();
    (url.as_str().strip_suffix('/') == Some(&origin) && !origin.contains('*')).then_some(origin)
}

/// A parser for typed configuration values that collects errors instead of stopping at the first.
pub(super) struct ConfigValidator<'a> {
    pub(super) layers: &'a Layers,
    pub(super) errors: Vec<ConfigError>,
}

impl ConfigValidator<'_> {
    fn config(&mut self) -> Option<Config> {
        let listen = self.socket("listen");
        let metrics_listen = self.socket("metrics_listen");
        let faces = self.front_ends();
        let access = self.access();
        let audit = self.audit();
        let threads = self.number("threads", 1, 64);
        let drain_delay = self.duration("drain_delay", Duration::ZERO, Duration::from_secs(600));
        let drain_timeout =
            self.duration("drain_timeout", Duration::ZERO, Duration::from_secs(600));
        let allow_unsafe = self.allow_unsafe();
        let nodes = self.nodes();
        let fencing = self.fencing();
        self.check_settings();
        let limits = self.limits();
        let tracing = self.tracing();
        let log = self.log();
        let groups = self.groups(nodes.as_ref());
        Some(Config {
            group: Arc::default(),
            groups: groups?,
            listen: listen?,
            metrics_listen: metrics_listen?,
            faces: faces?,
            access: access?,
            audit: audit?,
            threads: threads?,
            drain_delay: drain_delay?,
            drain_timeout: drain_timeout?,
            allow_unsafe: allow_unsafe?,
            nodes: nodes?,
            fencing: fencing?,
            limits: limits?,
            tracing: tracing?,
            log: log?,
        })
    }

    fn front_ends(&mut self) -> Option<FrontEndConfig> {
        let socket = self.text("socket");
        let [cert, key, client_ca] =
            ["cert", "key", "client_ca"].map(|file| self.path(&format!("tls.{file}_file")));
        let [plaintext, metrics_tls, page] =
            ["tls.plaintext", "tls.metrics", "page"].map(|path| self.boolean(path));
        let is_set = |path: &str| self.layers.value(path).is_some_and(|text| !text.is_empty());
        let tls = match (cert, key) {
            (Some(cert), Some(key)) => Some(ServerTlsFiles { cert, key, client_ca }),
            (None, None) if client_ca.is_none() && metrics_tls != Some(true) => None,
            _ => {
                let missing =
                    ["tls.cert_file", "tls.key_file"].into_iter().find(|path| !is_set(path))?;
                let problem = format!(
                    "{missing} is not set; TLS requires both a certificate and its private key"
                );
                return self.invalid(missing, &problem);
            }
        };
        let socket = (!socket.is_empty()).then(|| PathBuf::from(socket));
        let (page_hosts, cors_origins) = self.page_hosts().zip(self.cors_origins())?;
        Some(FrontEndConfig {
            socket,
            tls,
            plaintext: plaintext?,
            metrics_tls: metrics_tls?,
            page: page?,
            page_hosts,
            cors_origins,
        })
    }

    fn page_hosts(&mut self) -> Option<Vec<String>> {
        let names = self.list("page_hosts");
        let is_name = |name: &String| {
            name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter))
        };
        match names.iter().find(|name| !is_name(name)) {
            Some(name) => self.invalid(
                "page_hosts",
                &format!("{name:?} is not a host name; expected a name such as locks.example.com, without a scheme or port"),
            ),
            None => Some(names),
        }
    }

    fn cors_origins(&mut self) -> Option<Vec<String>> {
        let origins = self
            .list("cors_origins")
            .into_iter()
            .zip(1..)
            .map(|(text, number)| web_origin(&text).ok_or(number));
        origins.collect::<Result<_, usize>>().map(Some).unwrap_or_else(|number| {
            let wanted = "each entry must be an origin such as https://app.example.com or http://localhost:3000, without \
                 a user, path or `*`";
            self.invalid("cors_origins", &format!("entry {number} is invalid; {wanted}"))
        })
    }

    fn access(&mut self) -> Option<AccessRules> {
        let (file, enforce) = (self.path("access.file"), self.boolean("access.enforce"));
        let protect_metrics = self.boolean("access.protect_metrics")?;
        if protect_metrics && self.text("access.file").is_empty() {
            return self.invalid(
                "access.file",
                "access.file is not set, but access.protect_metrics requires an access file to authenticate clients",
            );
        }
        Some(AccessRules { file, enforce: enforce?, protect_metrics })
    }

    fn audit(&mut self) -> Option<AuditRules> {
        let (file, leases) = (self.text("audit.file"), self.boolean("audit.leases")?);
        // The file need not exist yet.
        let file = (!file.is_empty()).then(|| PathBuf::from(file));
        if leases && file.is_none() {
            return self.invalid(
                "audit.file",
                "audit.file is not set, but audit.leases requires an audit log file",
            );
        }
        Some(AuditRules { file, leases })
    }

    fn boolean(&mut self, path: &str) -> Option<bool> {
        self.choice(path, &[("true", true), ("false", false)])
    }

    fn allow_unsafe(&mut self) -> Option<Vec<String>> {
        let names = self.list("allow_unsafe");
        match names.iter().find(|name| !UNSAFE_FINDINGS.contains(&name.as_str())) {
            Some(name) => self.invalid(
                "allow_unsafe",
                &format!(
                    "{name:?} is not a known safety check; expected one of {}",
                    UNSAFE_FINDINGS.join(", ")
                ),
            ),
            None => Some(names),
        }
    }

    /// Records an error for each typed setting that has an invalid value.
    pub(super) fn check_settings(&mut self) {
        for key in KEYS {
            if let Some(check) = key.check.filter(|it| !(it.is_valid)(self.text(key.path).trim())) {
                self.invalid::<()>(key.path, &format!("the value must be {}", check.expected));
            }
        }
    }

    fn limits(&mut self) -> Option<Limits> {
        let max_ttl = self.ttl("limits.max_ttl", Ttl::LONGEST);
        // If `default_ttl` is unset, cap it at `max_ttl` instead of reporting an error.
        let default_ttl = match self.raw_value("limits.default_ttl").1 {
            Origin::Default => self
                .ttl("limits.default_ttl", Ttl::LONGEST)
                .zip(max_ttl)
                .map(|(default, longest)| default.min(longest)),
            _ => self.ttl("limits.default_ttl", max_ttl.unwrap_or(Ttl::LONGEST)),
        };
        let max_inflight = self.number("limits.max_inflight", 1, 1_000_000);
        let per_name = self.number("limits.max_waiters_per_name", 1, 1_000_000);
        let in_all = self.number("limits.max_waiters", 1, 1_000_000);
        let ttl = TtlBounds { default: default_ttl?, longest: max_ttl? };
        let handover_limit = self.number("limits.handover_limit", 0, 10_000);
        let waiters = WaitQueueLimits { per_name: per_name?, in_all: in_all? };
        // The cast is lossless: the value is at most 10,000.
        Some(Limits {
            ttl,
            max_inflight: max_inflight?,
            waiters,
            handover_limit: handover_limit? as u32,
        })
    }

    fn tracing(&mut self) -> Option<Tracing> {
        let sample_ratio = ratio(&self.text(RATIO)).or_else(|| {
            self.invalid(RATIO, "the trace sample ratio must be a number from 0 to 1, such as 0.01")
        });
        let endpoint = Some(self.text(ENDPOINT)).filter(|endpoint| !endpoint.is_empty());
        if let Some(Err(why)) = endpoint.as_deref().map(check_endpoint) {
            return self.invalid(ENDPOINT, why);
        }
        Some(Tracing {
            endpoint,
            sample_ratio: sample_ratio?,
            ignored: self.layers.ignored.clone(),
        })
    }

    fn log(&mut self) -> Option<Log> {
        let level = Some(self.text("log.level")).filter(|level| log_filter::parse(level).is_some());
        let level = level.or_else(|| {
            self.invalid(
                "log.level",
                "the log level must be error, warn, info, debug, trace or off, or filters in RUST_LOG syntax, \
                 such as info,redlockd=debug",
            )
        });
        let format =
            self.choice("log.format", &[("text", LogFormat::Text), ("json", LogFormat::Json)]);
        Some(Log { level: level?, format: format? })
    }

    fn raw_value(&self, path: &str) -> (RawConfigValue, Origin) {
        // Every path used in this file is in `KEYS`; the tests resolve all of them.
        self.layers.raw_value(
            KEYS.iter()
                .find(|key| key.path == path)
                .expect("configuration key should be listed in KEYS"),
        )
    }

    fn text(&self, path: &str) -> String {
        self.raw_value(path).0.text().into_owned()
    }

    fn list(&self, path: &str) -> Vec<String> {
        self.raw_value(path).0.entries().into_iter().map(str::to_owned).collect()
    }

    /// Records an error for the configuration key `path` and returns `None`.
    ///
    /// If the key is set, the message `what` is prefixed with the key's name, value and source. For
    /// an unset key, `what` must name the key itself.
    fn invalid<T>(&mut self, path: &str, what: &str) -> Option<T> {
        let (written, origin) = self.raw_value(path);
        let text = written.text();
        let is_secret = KEYS.iter().any(|key| key.path == path && key.shape.is_secret());
        let text = match &*text {
            "" if origin == Origin::Default => what.to_owned(),
            _ if is_secret => format!("{path} ({origin}): {what}"),
            text => format!("{path} = {:?} ({origin}): {what}", text::without_credentials(text)),
        };
        self.errors.push(ConfigError(text));
        None
    }

    fn choice<T: Copy>(&mut self, path: &str, choices: &[(&str, T)]) -> Option<T> {
        let text = self.text(path);
        let chosen = choices
            .iter()
            .find(|(name, _)| text.eq_ignore_ascii_case(name))
            .map(|(_, choice)| *choice);
        chosen.or_else(|| {
            let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
            self.invalid(path, &format!("expected {}", names.join(" or ")))
        })
    }

    fn socket(&mut self, path: &str) -> Option<SocketAddr> {
        let value = self.text(path);
        value.parse().ok().or_else(|| {
            self.invalid(
                path,
                "the value must be an address and a port such as 127.0.0.1:50051 or [::1]:50051",
            )
        })
    }

    fn number(&mut self, path: &str, min: usize, max: usize) -> Option<usize> {
        let value = self.text(path);
        let number = value.parse().ok().filter(|number| (min..=max).contains(number));
        number.or_else(|| {
            self.invalid(path, &format!("the value must be a whole number from {min} to {max}"))
        })
    }

    fn duration(&mut self, path: &str, min: Duration, max: Duration) -> Option<Duration> {
        let value = self.text(path);
        let duration = humantime::parse_duration(&value)
            .ok()
            .filter(|duration| (min..=max).contains(duration));
        duration.or_else(|| {
            let (min, max) = (humantime::format_duration(min), humantime::format_duration(max));
            self.invalid(
                path,
                &format!(
                    "the value must be a duration such as 250ms, 10s or 1h, from {min} to {max}"
                ),
            )
        })
    }

    fn timeout(&mut self, path: &str) -> Option<Duration> {
        self.duration(path, Duration::from_millis(1), Duration::from_secs(60))
    }

    fn ttl(&mut self, path: &str, longest: Ttl) -> Option<Ttl> {
        let shortest = Duration::from_millis(Ttl::SHORTEST_MS);
        let duration = self.duration(path, shortest, longest.as_duration())?;
        Ttl::from_millis(ceil_millis(duration), Ttl::LONGEST)
    }

    fn path(&mut self, path: &str) -> Option<PathBuf> {
        let value = self.text(path);
        if value.is_empty() {
            return None;
        }
        if let Err(error) = std::fs::metadata(&value) {
            return self.invalid(path, &format!("cannot read the file: {error}"));
        }
        Some(PathBuf::from(value))
    }
}
