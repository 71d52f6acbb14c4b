//! The table of all configuration keys, with their defaults and help text.
//!
//! The help text also appears in the sample in `docs/configuration.md`, which a test compares with
//! the output of `serve --print-config`.

use redlock_types::text;

pub(crate) mod settings;

/// Definition of one configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// The key's dotted path in the TOML file, such as `nodes.timeout`.
    pub path: &'static str,
    /// The default value in text form, or empty if there is none.
    default: &'static str,
    pub(super) shape: ConfigValueKind,
    /// Description shown by `--help` and `--print-config`.
    pub help: &'static str,
    /// The check of a typed setting, or `None` if `resolve` parses the value into a `Config` field.
    pub(super) check: Option<ValueCheck>,
}

/// The validation of a typed setting's value.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValueCheck {
    pub is_valid: fn(&str) -> bool,
    /// The end of the error "the value must be ..".
    pub expected: &'static str,
}

/// The kind of value that a key holds, which determines how it is trimmed, printed and masked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigValueKind {
    Text,
    Number,
    List,
    /// Text in which whitespace is significant and the empty string is a valid value.
    Verbatim,
    /// A Redis URL, which may contain a password.
    Url,
    /// A list of Redis URLs, each of which may contain a password.
    Urls,
    /// The URL of a trace collector.
    ///
    /// The URL must not contain credentials. If it does, they are masked when it is printed.
    Collector,
    /// A secret, which has no command-line flag and is never printed.
    Secret,
}

impl ConfigValueKind {
    /// Trims the whitespace that editors, shells and platforms often add around a configuration
    /// value.
    ///
    /// For secrets and verbatim values, only the line ending is removed.
    pub(super) fn clean(self, text: &str) -> &str {
        match self {
            Self::Verbatim | Self::Secret => text::without_line_end(text),
            _ => text::without_margin(text),
        }
    }

    /// Returns whether the raw value might contain a secret and must be left out of error messages.
    pub(super) fn is_secret(self) -> bool {
        matches!(self, Self::Url | Self::Urls | Self::Collector | Self::Secret)
    }
}

const fn key(
    path: &'static str,
    default: &'static str,
    shape: ConfigValueKind,
    help: &'static str,
) -> Key {
    Key { path, default, shape, help, check: None }
}

/// All configuration keys, in the order in which `--print-config` prints them.
pub const KEYS: &[Key] = &[
    key(
        "listen",
        "127.0.0.1:50051",
        ConfigValueKind::Text,
        "Address and port for the gRPC and JSON APIs; port 0 picks a free port",
    ),
    key(
        "metrics_listen",
        "127.0.0.1:9464",
        ConfigValueKind::Text,
        "Address and port for the status page, /metrics, /livez and /readyz; port 0 picks a free port",
    ),
    key(
        "page",
        "true",
        ConfigValueKind::Number,
        "Serve the status page, which shows lock names and their holders",
    ),
    key(
        "page_hosts",
        "",
        ConfigValueKind::List,
        "Additional host names allowed for the status page, such as a reverse proxy's. IP addresses, local names \
         and this machine's host name are always allowed",
    ),
    key(
        "cors_origins",
        "",
        ConfigValueKind::List,
        "Web origins allowed to call the JSON API, such as https://app.example.com. All other origins are rejected",
    ),
    key(
        "socket",
        "",
        ConfigValueKind::Text,
        "Also serve the API on this Unix socket, created with mode 0660",
    ),
    key(
        "threads",
        "1",
        ConfigValueKind::Number,
        "Number of serving threads, 1 to 64, each with its own node connections. Adding proxies scales better \
         than adding threads",
    ),
    key(
        "drain_delay",
        "500ms",
        ConfigValueKind::Text,
        "How long to keep serving at shutdown while health checks already fail, so that load balancers \
         can stop sending requests, 0s to 10m",
    ),
    key(
        "drain_timeout",
        "2s",
        ConfigValueKind::Text,
        "How long to wait for in-flight requests and sessions at shutdown, after drain_delay. The port \
         is closed meanwhile, so with only one proxy, keep this below a third of the shortest TTL",
    ),
    key(
        "allow_unsafe",
        "",
        ConfigValueKind::List,
        "Safety checks that may fail without preventing startup. Use the names that `redlockd check` \
         prints, such as eviction",
    ),
    key(
        "tls.cert_file",
        "",
        ConfigValueKind::Text,
        "PEM file with the server certificate chain. Enables TLS on the gRPC port and is reloaded when it changes",
    ),
    key(
        "tls.key_file",
        "",
        ConfigValueKind::Text,
        "PEM file with the private key of the server certificate",
    ),
    key(
        "tls.client_ca_file",
        "",
        ConfigValueKind::Text,
        "PEM file with the CAs used to verify client certificates. Clients are asked for a certificate but can \
         connect without one",
    ),
    key(
        "tls.plaintext",
        "false",
        ConfigValueKind::Number,
        "Also accept plaintext connections on the gRPC port, for use while clients migrate to TLS",
    ),
    key(
        "tls.metrics",
        "false",
        ConfigValueKind::Number,
        "Also use TLS for the status page, /metrics, /livez and /readyz",
    ),
    key(
        "access.file",
        "",
        ConfigValueKind::Text,
        "TOML file that defines client identities and permissions, reloaded when it changes. Without it, every \
         client has full access",
    ),
    key(
        "access.enforce",
        "true",
        ConfigValueKind::Number,
        "Reject requests that access.file does not allow. If false, they are logged but still served",
    ),
    key(
        "access.protect_metrics",
        "false",
        ConfigValueKind::Number,
        "Require the `operate` permission for /metrics and /readyz?verbose",
    ),
    key(
        "audit.file",
        "",
        ConfigValueKind::Text,
        "Write an audit log of denied requests, revocations and file reloads to this file as JSON lines; `-` \
         means standard output. The file is recreated after rotation",
    ),
    key(
        "audit.leases",
        "false",
        ConfigValueKind::Number,
        "Also write an audit entry for every lease that is granted, moved to another session, released \
         or lost",
    ),
    key(
        "nodes.urls",
        "",
        ConfigValueKind::Urls,
        "URLs of an odd number of independent Redis servers (redis://, rediss://, redis+unix:// or \
         redis+sentinel://), or one redis+cluster:// URL",
    ),
    key(
        "nodes.timeout",
        "500ms",
        ConfigValueKind::Text,
        "Timeout for each call to a node, 1ms to 1m",
    ),
    key(
        "nodes.probe_interval",
        "1s",
        ConfigValueKind::Text,
        "How often to check an idle node for data loss and clock jumps, 10ms to 1h",
    ),
    settings::FAILOVER_MARGIN.key,
    settings::ON_DATA_LOSS.key,
    settings::CLUSTER_ID.key,
    key(
        "nodes.bootstrap",
        "wait",
        ConfigValueKind::Text,
        "When nodes without any data may start voting. `wait` assumes that they lost their data and \
         waits for limits.max_ttl. `now` declares the cluster new, and applies only if all nodes and the \
         fencing counter are empty. With fencing.counter = quorum, `now` must be given as a command-line \
         flag",
    ),
    key(
        "nodes.names",
        "",
        ConfigValueKind::List,
        "Node names, in the order of nodes.urls. A node keeps its place in the cluster when its \
         URL changes and its name does not; default: host:port",
    ),
    key(
        "nodes.key_prefix",
        "lock:",
        ConfigValueKind::Verbatim,
        "Prefix added to each lock name to form its Redis key",
    ),
    key(
        "nodes.drift_factor",
        "0.002",
        ConfigValueKind::Number,
        "Maximum clock drift rate to allow for, 0 to 0.1; 0.002 is 2 ms per second",
    ),
    key(
        "nodes.username",
        "",
        ConfigValueKind::Text,
        "Redis ACL user for node URLs that contain no user or password",
    ),
    key(
        "nodes.password",
        "",
        ConfigValueKind::Secret,
        "Redis password for node URLs that contain no password",
    ),
    key(
        "nodes.password_file",
        "",
        ConfigValueKind::Text,
        "File with the Redis password for node URLs that contain no password",
    ),
    key(
        "nodes.sentinel_username",
        "",
        ConfigValueKind::Text,
        "ACL user on the Sentinels of a redis+sentinel:// URL",
    ),
    key(
        "nodes.sentinel_password_file",
        "",
        ConfigValueKind::Text,
        "File with the password of the Sentinels",
    ),
    key(
        "nodes.tls_ca_file",
        "",
        ConfigValueKind::Text,
        "PEM file with the CAs used to verify rediss:// servers; default: the system's CAs",
    ),
    key(
        "nodes.tls_cert_file",
        "",
        ConfigValueKind::Text,
        "PEM file with the client certificate for rediss:// servers that require one",
    ),
    key(
        "nodes.tls_key_file",
        "",
        ConfigValueKind::Text,
        "PEM file with the private key for nodes.tls_cert_file",
    ),
    key(
        "fencing.counter",
        "quorum",
        ConfigValueKind::Text,
        "Source of fencing tokens: `quorum` uses the Redis nodes and has no single point of failure; \
         `designated` uses one dedicated Redis server, and is the default if fencing.url is set",
    ),
    key(
        "fencing.url",
        "",
        ConfigValueKind::Url,
        "URL of the dedicated Redis server that issues fencing tokens",
    ),
    key(
        "fencing.timeout",
        "500ms",
        ConfigValueKind::Text,
        "Timeout for each request to the Redis server that issues fencing tokens, 1ms to 1m",
    ),
    key(
        "fencing.username",
        "",
        ConfigValueKind::Text,
        "Redis ACL user if fencing.url contains no user or password",
    ),
    key(
        "fencing.password",
        "",
        ConfigValueKind::Secret,
        "Redis password if fencing.url contains no password",
    ),
    key(
        "fencing.password_file",
        "",
        ConfigValueKind::Text,
        "File with the Redis password if fencing.url contains no password",
    ),
    key(
        "limits.default_ttl",
        "10s",
        ConfigValueKind::Text,
        "Lease TTL for requests that do not specify one",
    ),
    key(
        "limits.max_ttl",
        "5m",
        ConfigValueKind::Text,
        "Maximum lease TTL that a request may specify, 10ms to 1h",
    ),
    settings::MAX_HOLD.key,
    key(
        "limits.max_inflight",
        "10000",
        ConfigValueKind::Number,
        "Maximum number of concurrent requests, not counting those waiting for a lock, 1 to 1000000. Further \
         requests fail with RESOURCE_EXHAUSTED",
    ),
    key(
        "limits.max_waiters_per_name",
        "10000",
        ConfigValueKind::Number,
        "Maximum number of waiters for one lock, 1 to 1000000. Further requests fail with RESOURCE_EXHAUSTED",
    ),
    key(
        "limits.max_waiters",
        "100000",
        ConfigValueKind::Number,
        "Maximum number of waiters for all locks combined, 1 to 1000000. Further requests fail with RESOURCE_EXHAUSTED",
    ),
    key(
        "limits.handover_limit",
        "16",
        ConfigValueKind::Number,
        "How many times in a row a released lock may pass directly to the next waiter at this proxy \
         before waiters at other proxies get a turn, 0 to 10000",
    ),
    key(
        "tracing.otlp_endpoint",
        "",
        ConfigValueKind::Collector,
        "Export traces to this OTLP/gRPC collector, such as http://collector:4317. Tracing is off unless this or \
         OTEL_EXPORTER_OTLP_ENDPOINT is set",
    ),
    key(
        "tracing.sample_ratio",
        "0.01",
        ConfigValueKind::Number,
        "Fraction of requests to trace when the client sends no sampling decision, 0 to 1",
    ),
    key(
        "log.level",
        "info",
        ConfigValueKind::Text,
        "Log level (error, warn, info, debug or trace), or filters in RUST_LOG syntax",
    ),
    key("log.format", "text", ConfigValueKind::Text, "Log format: text or json"),
];

impl Key {
    pub(super) const fn checked(
        path: &'static str,
        default: &'static str,
        help: &'static str,
        check: ValueCheck,
    ) -> Self {
        Self { check: Some(check), ..key(path, default, ConfigValueKind::Text, help) }
    }

    /// Returns the flag name without leading dashes, such as `nodes-timeout`. Secrets have no flag,
    /// because arguments are visible in `ps`.
    pub fn flag(&self) -> Option<String> {
        (self.shape != ConfigValueKind::Secret).then(|| self.path.replace(['.', '_'], "-"))
    }

    /// Returns the environment variable name, such as `REDLOCKD_NODES_TIMEOUT`.
    pub fn variable(&self) -> String {
        format!("REDLOCKD_{}", self.path.replace('.', "_").to_uppercase())
    }

    /// Returns whether `text` counts as a value for this key.
    ///
    /// An empty string is ignored if the key has a default, unless its kind is `Verbatim`.
    ///
    /// Platforms often set unused environment variables to the empty string, which must not
    /// override a value from the configuration file.
    pub(super) fn accepts(&self, text: &str) -> bool {
        !text.is_empty() || self.default.is_empty() || self.shape == ConfigValueKind::Verbatim
    }

    /// Returns the default value in text form, or an empty string if there is none.
    pub fn default(&self) -> &'static str {
        self.default
    }
}
