//! The table of all that can be configured.

use crate::text;

/// One thing that can be configured.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// `table.key` in the file.
    pub path: &'static str,
    /// In the form of a file's value; empty: none.
    default: &'static str,
    pub(super) shape: Shape,
    /// For `--help` and the sample.
    pub help: &'static str,
}

/// What kind of value it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Text,
    Number,
    List,
    /// Blanks belong to it, and to be empty says something.
    Verbatim,
    /// It may hold a password.
    Url,
    /// Each may.
    Urls,
    /// Of a collector of traces. It may not, but somebody may try.
    Collector,
    /// Never on the command line, never shown.
    Secret,
}

impl Shape {
    /// Without what editors, shells and platforms add.
    pub(super) fn clean(self, text: &str) -> &str {
        match self {
            Self::Verbatim | Self::Secret => text::without_line_end(text),
            _ => text::without_margin(text),
        }
    }

    /// Whether what was written may not be shown.
    pub(super) fn is_secret(self) -> bool {
        matches!(self, Self::Url | Self::Urls | Self::Collector | Self::Secret)
    }
}

const fn key(path: &'static str, default: &'static str, shape: Shape, help: &'static str) -> Key {
    Key { path, default, shape, help }
}

/// All of them, in the order of the sample.
pub const KEYS: &[Key] = &[
    key("listen", "127.0.0.1:50051", Shape::Text, "Address and port for gRPC and JSON; port 0 picks a free one"),
    key(
        "metrics_listen",
        "127.0.0.1:9464",
        Shape::Text,
        "Address and port of the page for operators, /metrics, /livez and /readyz; port 0 picks a free one",
    ),
    key("page", "true", Shape::Number, "false: no page there. It shows the names of locks, and who holds them"),
    key(
        "page_hosts",
        "",
        Shape::List,
        "Names by which browsers reach the page, such as that of a reverse proxy. IP addresses, local names and the machine's own need not be listed",
    ),
    key(
        "cors_origins",
        "",
        Shape::List,
        "Origins whose web pages may call by JSON, such as https://app.example.com. All others are refused",
    ),
    key("socket", "", Shape::Text, "Unix socket on which the same is served, for callers of this machine: mode 0660"),
    key(
        "threads",
        "1",
        Shape::Number,
        "Threads that serve, 1 to 64, each with connections of its own to the nodes. More proxies scale better than more threads",
    ),
    key(
        "drain_delay",
        "500ms",
        Shape::Text,
        "How long a shutdown goes on serving after /readyz and health say so, for load balancers to see it, 0s to 10m",
    ),
    key("drain_timeout", "10s", Shape::Text, "How long a shutdown waits for requests under way then"),
    key(
        "allow_unsafe",
        "",
        Shape::List,
        "What the servers may be like although locks are not safe then: names of what `redlockd check` finds, such as eviction",
    ),
    key(
        "tls.cert_file",
        "",
        Shape::Text,
        "PEM file with our certificate and those between it and its CA; with it, gRPC speaks TLS. Changed files are read again",
    ),
    key("tls.key_file", "", Shape::Text, "PEM file with the key of that certificate"),
    key(
        "tls.client_ca_file",
        "",
        Shape::Text,
        "PEM file with the CAs of callers' certificates. They are asked for, and not demanded",
    ),
    key("tls.plaintext", "false", Shape::Number, "true: the gRPC port takes both, while callers move over to TLS"),
    key("tls.metrics", "false", Shape::Number, "true: /metrics, /livez and /readyz speak TLS too"),
    key(
        "access.file",
        "",
        Shape::Text,
        "TOML file that says who callers are and what they may do; without it every caller may do everything. Read again when it changes",
    ),
    key("access.enforce", "true", Shape::Number, "false: what that file does not allow is done all the same, and logged"),
    key("access.protect_metrics", "false", Shape::Number, "true: /metrics and /readyz?verbose are for those who may `operate`"),
    key(
        "audit.file",
        "",
        Shape::Text,
        "Who was refused, locks that were taken away, and changed files, as JSON lines; `-` is standard output. A new file is made when \
         this one is moved away",
    ),
    key("audit.leases", "false", Shape::Number, "true: also each lease that was granted, adopted, released or lost"),
    key(
        "nodes.urls",
        "",
        Shape::Urls,
        "The independent Redis servers, an odd number of them: redis://, rediss:// or redis+unix:// URLs",
    ),
    key("nodes.timeout", "50ms", Shape::Text, "A call to a node that takes longer counts as unanswered, 1ms to 1m"),
    key(
        "nodes.probe_interval",
        "1s",
        Shape::Text,
        "A node without traffic is looked at so often, 10ms to 1h: its record, its clock",
    ),
    key(
        "nodes.bootstrap",
        "wait",
        Shape::Text,
        "`now` says that the cluster is new: its nodes vote at once if all of them and the counter are empty. `wait`: like nodes \
         that lost their data, after limits.max_ttl. With fencing.counter = quorum only the flag counts",
    ),
    key(
        "nodes.names",
        "",
        Shape::List,
        "What the nodes are called, in the order of nodes.urls, where proxies reach them by different addresses; default: host:port",
    ),
    key("nodes.key_prefix", "lock:", Shape::Verbatim, "Stands before every lock name on the nodes"),
    key(
        "nodes.drift_factor",
        "0.002",
        Shape::Number,
        "How much the clocks of nodes may run apart, 0 to 0.1; 0.002 is 2 ms a second",
    ),
    key("nodes.username", "", Shape::Text, "ACL user, for URLs that name none"),
    key("nodes.password", "", Shape::Secret, "Password, for URLs that hold none"),
    key("nodes.password_file", "", Shape::Text, "File with the password, for URLs that hold none"),
    key("nodes.tls_ca_file", "", Shape::Text, "PEM file with the CA of rediss:// servers; default: the system's CAs"),
    key("nodes.tls_cert_file", "", Shape::Text, "PEM file with our certificate, for rediss:// servers that ask for one"),
    key("nodes.tls_key_file", "", Shape::Text, "PEM file with the key of that certificate"),
    key(
        "fencing.counter",
        "designated",
        Shape::Text,
        "Where tokens come from: `designated`, a Redis server of its own; or `quorum`, the nodes themselves, without a single server that \
         all depends on",
    ),
    key("fencing.url", "", Shape::Url, "The Redis server that keeps the designated counter"),
    key("fencing.timeout", "100ms", Shape::Text, "A request for tokens that takes longer counts as unanswered, 1ms to 1m"),
    key("fencing.username", "", Shape::Text, "ACL user, if the URL names none"),
    key("fencing.password", "", Shape::Secret, "Password, if the URL holds none"),
    key("fencing.password_file", "", Shape::Text, "File with the password, if the URL holds none"),
    key("limits.default_ttl", "10s", Shape::Text, "The TTL of requests that name none"),
    key("limits.max_ttl", "5m", Shape::Text, "The longest TTL that a request may name, 10ms to 1h"),
    key(
        "limits.max_inflight",
        "10000",
        Shape::Number,
        "Requests served at a time, those that wait for a lock aside, 1 to 1000000; more are RESOURCE_EXHAUSTED",
    ),
    key(
        "limits.max_waiters_per_name",
        "10000",
        Shape::Number,
        "Callers in line for one lock, 1 to 1000000; more are RESOURCE_EXHAUSTED",
    ),
    key(
        "limits.max_waiters",
        "100000",
        Shape::Number,
        "Callers in line for all locks together, 1 to 1000000; more are RESOURCE_EXHAUSTED",
    ),
    key(
        "limits.handover_limit",
        "16",
        Shape::Number,
        "So often in a row a lock goes from hand to hand within a line, 0 to 10000, before waiters at other proxies get their turn",
    ),
    key(
        "tracing.otlp_endpoint",
        "",
        Shape::Collector,
        "Where traces of calls go, by OTLP over gRPC: http://collector:4317. Without it, and without OTEL_EXPORTER_OTLP_ENDPOINT, there are none",
    ),
    key(
        "tracing.sample_ratio",
        "0.01",
        Shape::Number,
        "How many of the calls are traced whose callers do not say whether they are, 0 to 1",
    ),
    key("log.level", "info", Shape::Text, "error, warn, info, debug or trace; or filters as in RUST_LOG"),
    key("log.format", "text", Shape::Text, "text or json"),
];

impl Key {
    /// `--nodes-timeout`; none for secrets, because arguments show in `ps`.
    pub fn flag(&self) -> Option<String> {
        (self.shape != Shape::Secret).then(|| self.path.replace(['.', '_'], "-"))
    }

    /// `REDLOCKD_NODES_TIMEOUT`.
    pub fn variable(&self) -> String {
        format!("REDLOCKD_{}", self.path.replace('.', "_").to_uppercase())
    }

    /// Platforms set variables to nothing where they mean nothing: a key that can not be empty keeps what it was then.
    pub(super) fn takes(&self, text: &str) -> bool {
        !text.is_empty() || self.default.is_empty() || self.shape == Shape::Verbatim
    }

    /// For `--help`: empty if there is none.
    pub fn default(&self) -> &'static str {
        self.default
    }
}
