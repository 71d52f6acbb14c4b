//! Declares every configuration key, with its type, parser, default and help.
//!
//! A parser checks one value. The rules that involve several keys are in `config::resolve`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::Ttl;
use redlockd_engine::lease::validity::DriftFactor;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_engine::nodes::node_identity::{ClusterId, DataLossPolicy};

use super::Parser::{Entries, Text};
use super::{ConfigValueKind, GroupRule, Key, Setting, parse};
use crate::config::{LogFormat, PageMode};

/// Defines a [`Setting`] constant for each declaration, and lists all of them in [`KEYS`].
///
/// The fields after `parser` are those of [`Key`]. Omitted fields come from [`Key::DEFAULTS`].
macro_rules! settings {
    ($(
        $name:ident: $type:ty {
            path: $path:literal,
            parser: $parser:expr,
            $($field:ident: $value:expr,)+
        }
    )+) => {
        $(
            pub(crate) const $name: Setting<$type> = Setting {
                key: Key { path: $path, $($field: $value,)+ ..Key::DEFAULTS },
                parser: $parser,
            };
        )+

        /// All configuration keys, in the order in which `--print-config` prints them.
        pub const KEYS: &[Key] = &[$($name.key),+];

        /// Returns the paths of the settings whose parser rejects `text`.
        #[cfg(test)]
        pub(crate) fn paths_rejecting(text: &str) -> Vec<&'static str> {
            let mut paths = Vec::new();
            $(
                let parsed = match $name.parser {
                    Text(parse) => parse(text),
                    Entries(parse) => parse(&[text]),
                };
                if parsed.is_err() {
                    paths.push($path);
                }
            )+
            paths
        }
    };
}

settings! {
    LISTEN: SocketAddr {
        path: "listen",
        parser: Text(parse::socket_address),
        default: "127.0.0.1:50051",
        help: "Address and port for the gRPC and JSON APIs; port 0 picks a free port",
    }

    METRICS_LISTEN: SocketAddr {
        path: "metrics_listen",
        parser: Text(parse::socket_address),
        default: "127.0.0.1:9464",
        help: "Address and port for the status page, /metrics, /livez and /readyz; port 0 picks a \
               free port",
    }

    PAGE: PageMode {
        path: "page",
        parser: Text(|text| parse::choice(text, &PageMode::CHOICES)),
        default: "true",
        shape: ConfigValueKind::Number,
        help: "Serve the status page, which shows lock names and their holders: true, false or \
               public. Other machines get it without a login only with public or page_hosts",
    }

    PAGE_HOSTS: Vec<String> {
        path: "page_hosts",
        parser: Entries(parse::host_names),
        shape: ConfigValueKind::List,
        help: "Additional host names allowed for the status page, such as a reverse proxy's. IP \
               addresses, local names and this machine's host name are always allowed. Setting \
               it opens the page to other machines",
    }

    CORS_ORIGINS: Vec<String> {
        path: "cors_origins",
        parser: Entries(parse::web_origins),
        shape: ConfigValueKind::List,
        help: "Web origins allowed to call the JSON API, such as https://app.example.com. All \
               other origins are rejected",
    }

    SOCKET: Option<PathBuf> {
        path: "socket",
        parser: Text(parse::optional),
        help: "Also serve the API on this Unix socket, created with mode 0660",
    }

    THREADS: usize {
        path: "threads",
        parser: Text(|text| parse::number(text, 1, 64)),
        default: "1",
        shape: ConfigValueKind::Number,
        help: "Number of serving threads, 1 to 64, each with its own node connections. Adding \
               proxies scales better than adding threads",
    }

    DRAIN_DELAY: Duration {
        path: "drain_delay",
        parser: Text(|text| parse::duration(text, Duration::ZERO, Duration::from_secs(600))),
        default: "500ms",
        help: "How long to keep serving at shutdown while health checks already fail, so that load \
               balancers can stop sending requests, 0s to 10m",
    }

    DRAIN_TIMEOUT: Duration {
        path: "drain_timeout",
        parser: Text(|text| parse::duration(text, Duration::ZERO, Duration::from_secs(600))),
        default: "2s",
        help: "How long to wait for in-flight requests and sessions at shutdown, after \
               drain_delay. The port is closed meanwhile, so with only one proxy, keep this below \
               a third of the shortest TTL",
    }

    ALLOW_UNSAFE: Vec<String> {
        path: "allow_unsafe",
        parser: Entries(parse::safety_checks),
        shape: ConfigValueKind::List,
        help: "Safety checks that may fail without preventing startup. Use the names that \
               `redlockd check` prints, such as eviction",
    }

    TLS_CERT_FILE: Option<PathBuf> {
        path: "tls.cert_file",
        parser: Text(parse::existing_file),
        help: "PEM file with the server certificate chain. Enables TLS on the gRPC port and is \
               reloaded when it changes",
    }

    TLS_KEY_FILE: Option<PathBuf> {
        path: "tls.key_file",
        parser: Text(parse::existing_file),
        help: "PEM file with the private key of the server certificate",
    }

    TLS_CLIENT_CA_FILE: Option<PathBuf> {
        path: "tls.client_ca_file",
        parser: Text(parse::existing_file),
        help: "PEM file with the CAs used to verify client certificates. Without access.file, \
               every client over TCP needs a certificate",
    }

    TLS_PLAINTEXT: bool {
        path: "tls.plaintext",
        parser: Text(parse::boolean),
        default: "false",
        shape: ConfigValueKind::Number,
        help: "Also accept plaintext connections on the gRPC port, for use while clients migrate \
               to TLS",
    }

    TLS_METRICS: bool {
        path: "tls.metrics",
        parser: Text(parse::boolean),
        default: "false",
        shape: ConfigValueKind::Number,
        help: "Also use TLS for the status page, /metrics, /livez and /readyz",
    }

    ACCESS_FILE: Option<PathBuf> {
        path: "access.file",
        parser: Text(parse::existing_file),
        help: "TOML file that defines client identities and permissions, reloaded when it changes. \
               Without it, only this machine may free a lock at once or change the cluster",
    }

    ACCESS_ENFORCE: bool {
        path: "access.enforce",
        parser: Text(parse::boolean),
        default: "true",
        shape: ConfigValueKind::Number,
        help: "Reject requests that access.file does not allow. If false, they are logged but \
               still served. Without access.file, false gives other machines full access, \
               unless tls.client_ca_file is set",
    }

    ACCESS_PROTECT_METRICS: bool {
        path: "access.protect_metrics",
        parser: Text(parse::boolean),
        default: "false",
        shape: ConfigValueKind::Number,
        help: "Require the `operate` permission for /metrics and /readyz?verbose",
    }

    AUDIT_FILE: Option<PathBuf> {
        path: "audit.file",
        parser: Text(parse::optional),
        help: "Write an audit log of denied requests, revocations and file reloads to this file as \
               JSON lines; `-` means standard output. The file is recreated after rotation",
    }

    AUDIT_LEASES: bool {
        path: "audit.leases",
        parser: Text(parse::boolean),
        default: "false",
        shape: ConfigValueKind::Number,
        help: "Also write an audit entry for every lease that is granted, moved to another \
               session, released or lost, or whose renewals stop",
    }

    NODES_URLS: Vec<String> {
        path: "nodes.urls",
        parser: Entries(parse::list),
        shape: ConfigValueKind::Urls,
        group_rule: GroupRule::NotInherited,
        is_reloadable: true,
        help: "URLs of an odd number of independent Redis servers (redis://, rediss://, \
               redis+unix:// or redis+sentinel://), or one redis+cluster:// URL",
    }

    NODES_TIMEOUT: Duration {
        path: "nodes.timeout",
        parser: Text(parse::timeout),
        default: "500ms",
        help: "Timeout for each call to a node, 1ms to 1m. A request whose quorum needs the node \
               waits up to 3.5 times as long. Connecting gets four times as long, and at least 1s",
    }

    PROBE_INTERVAL: Duration {
        path: "nodes.probe_interval",
        parser: Text(|text| {
            parse::duration(text, Duration::from_millis(10), Duration::from_secs(3_600))
        }),
        default: "1s",
        help: "How often to check an idle node for data loss and clock jumps, 10ms to 1h",
    }

    FAILOVER_MARGIN: Duration {
        path: "nodes.failover_margin",
        parser: Text(parse::failover_margin),
        default: "30s",
        help: "How long an old primary may stay writable after a failover, 0s to 1h. It delays the \
               quarantine of a promoted replica. Locking stops if every node is without its \
               replicas for two thirds of it. A value of 30s or more is raised to twice the \
               cluster-node-timeout",
    }

    ON_DATA_LOSS: DataLossPolicy {
        path: "nodes.on_data_loss",
        parser: Text(parse::data_loss_policy),
        default: "wait",
        help: "Policy for a node that may have lost locks and cannot be resynced. `wait` stops \
               locking for limits.max_ttl. `resume` continues at once, and can grant a lost lock \
               twice. A proxy with `wait` grants no locks while other proxies have stored `resume`",
    }

    CLUSTER_ID: Option<ClusterId> {
        path: "nodes.cluster_id",
        parser: Text(parse::cluster_id),
        group_rule: GroupRule::NotInherited,
        help: "Refuse every server with another cluster ID than this one, which `redlockd nodes` \
               shows. By default, the proxy learns the ID when it starts",
    }

    BOOTSTRAP: bool {
        path: "nodes.bootstrap",
        parser: Text(|text| parse::choice(text, &[("wait", false), ("now", true)])),
        default: "wait",
        help: "When nodes without any data may start voting. `wait` assumes that they lost their \
               data and waits for limits.max_ttl. `now` declares the cluster new, and applies only \
               if all nodes and any counter server are empty. With fencing.counter = quorum, \
               `now` must be given as a command-line flag",
    }

    NODES_NAMES: Vec<String> {
        path: "nodes.names",
        parser: Entries(parse::list),
        shape: ConfigValueKind::List,
        group_rule: GroupRule::NotInherited,
        is_reloadable: true,
        help: "Node names, in the order of nodes.urls. A node keeps its place in the cluster when \
               its URL changes and its name does not; default: host:port",
    }

    KEY_PREFIX: String {
        path: "nodes.key_prefix",
        parser: Text(parse::key_prefix),
        default: "lock:",
        shape: ConfigValueKind::Verbatim,
        group_rule: GroupRule::Global,
        help: "Prefix added to each lock name to form its Redis key",
    }

    DRIFT_FACTOR: DriftFactor {
        path: "nodes.drift_factor",
        parser: Text(parse::drift_factor),
        default: "0.002",
        shape: ConfigValueKind::Number,
        group_rule: GroupRule::Global,
        help: "Maximum clock drift rate to allow for, 0 to 0.1; 0.002 is 2 ms per second",
    }

    NODES_USERNAME: Option<String> {
        path: "nodes.username",
        parser: Text(parse::optional),
        is_reloadable: true,
        help: "Redis ACL user for node URLs that contain no user or password",
    }

    NODES_PASSWORD: Option<String> {
        path: "nodes.password",
        parser: Text(parse::optional),
        shape: ConfigValueKind::Secret,
        is_reloadable: true,
        help: "Redis password for node URLs that contain no password",
    }

    NODES_PASSWORD_FILE: Option<PathBuf> {
        path: "nodes.password_file",
        parser: Text(parse::existing_file),
        is_reloadable: true,
        help: "File with the Redis password for node URLs that contain no password",
    }

    SENTINEL_USERNAME: Option<String> {
        path: "nodes.sentinel_username",
        parser: Text(parse::optional),
        is_reloadable: true,
        help: "ACL user on the Sentinels of a redis+sentinel:// URL",
    }

    SENTINEL_PASSWORD_FILE: Option<PathBuf> {
        path: "nodes.sentinel_password_file",
        parser: Text(parse::existing_file),
        is_reloadable: true,
        help: "File with the password of the Sentinels",
    }

    NODES_TLS_CA_FILE: Option<PathBuf> {
        path: "nodes.tls_ca_file",
        parser: Text(parse::existing_file),
        is_reloadable: true,
        help: "PEM file with the CAs used to verify rediss:// servers; default: the system's CAs",
    }

    NODES_TLS_CERT_FILE: Option<PathBuf> {
        path: "nodes.tls_cert_file",
        parser: Text(parse::existing_file),
        is_reloadable: true,
        help: "PEM file with the client certificate for rediss:// servers that require one",
    }

    NODES_TLS_KEY_FILE: Option<PathBuf> {
        path: "nodes.tls_key_file",
        parser: Text(parse::existing_file),
        is_reloadable: true,
        help: "PEM file with the private key for nodes.tls_cert_file",
    }

    FENCING_COUNTER: FencingCounterKind {
        path: "fencing.counter",
        parser: Text(parse::counter_kind),
        default: "quorum",
        help: "Source of fencing tokens: `quorum` uses the Redis nodes and has no single point of \
               failure; `designated` uses the counter server, and is the default if fencing.url is \
               set",
    }

    FENCING_URL: Option<String> {
        path: "fencing.url",
        parser: Text(parse::optional),
        shape: ConfigValueKind::Url,
        group_rule: GroupRule::NotInherited,
        is_reloadable: true,
        help: "URL of the counter server, a separate Redis server that issues the fencing tokens",
    }

    FENCING_TIMEOUT: Duration {
        path: "fencing.timeout",
        parser: Text(parse::timeout),
        default: "500ms",
        help: "Timeout for each request to the counter server, 1ms to 1m. An acquire waits up to \
               3.5 times as long. Connecting gets four times as long, and at least 1s",
    }

    FENCING_USERNAME: Option<String> {
        path: "fencing.username",
        parser: Text(parse::optional),
        is_reloadable: true,
        help: "Redis ACL user if fencing.url contains no user or password",
    }

    FENCING_PASSWORD: Option<String> {
        path: "fencing.password",
        parser: Text(parse::optional),
        shape: ConfigValueKind::Secret,
        is_reloadable: true,
        help: "Redis password if fencing.url contains no password",
    }

    FENCING_PASSWORD_FILE: Option<PathBuf> {
        path: "fencing.password_file",
        parser: Text(parse::existing_file),
        is_reloadable: true,
        help: "File with the Redis password if fencing.url contains no password",
    }

    DEFAULT_TTL: Ttl {
        path: "limits.default_ttl",
        parser: Text(|text| parse::ttl(text, Ttl::LONGEST)),
        default: "10s",
        help: "Lease TTL for an acquire that does not specify one. A renewal without a TTL uses \
               the longer of this and the TTL of the grant",
    }

    MAX_TTL: Ttl {
        path: "limits.max_ttl",
        parser: Text(|text| parse::ttl(text, Ttl::LONGEST)),
        default: "5m",
        help: "Maximum lease TTL that a request may specify, 10ms to 1h",
    }

    MAX_HOLD: Duration {
        path: "limits.max_hold",
        parser: Text(parse::max_hold),
        default: "35d",
        help: "Longest time for which a client can reserve a lock without renewing it (a long \
               hold), 0s to 400d. 0s disables long holds",
    }

    MAX_INFLIGHT: usize {
        path: "limits.max_inflight",
        parser: Text(|text| parse::number(text, 1, 1_000_000)),
        default: "10000",
        shape: ConfigValueKind::Number,
        help: "Maximum number of concurrent requests, not counting those waiting for a lock, 1 to \
               1000000. Further requests fail with RESOURCE_EXHAUSTED. Renewals, adoptions and \
               releases are counted separately",
    }

    MAX_WAITERS_PER_NAME: usize {
        path: "limits.max_waiters_per_name",
        parser: Text(|text| parse::number(text, 1, 1_000_000)),
        default: "10000",
        shape: ConfigValueKind::Number,
        help: "Maximum number of waiters for one lock, 1 to 1000000. Further requests fail with \
               RESOURCE_EXHAUSTED",
    }

    MAX_WAITERS: usize {
        path: "limits.max_waiters",
        parser: Text(|text| parse::number(text, 1, 1_000_000)),
        default: "100000",
        shape: ConfigValueKind::Number,
        help: "Maximum number of waiters for all locks combined, 1 to 1000000. Further requests \
               fail with RESOURCE_EXHAUSTED",
    }

    HANDOVER_LIMIT: usize {
        path: "limits.handover_limit",
        parser: Text(|text| parse::number(text, 0, 10_000)),
        default: "16",
        shape: ConfigValueKind::Number,
        help: "How many times in a row a released lock may pass directly to the next waiter at \
               this proxy before waiters at other proxies get a turn, 0 to 10000. After a job of \
               50 ms or more, an older waiter goes first anyway",
    }

    METRICS_PREFIXES: Vec<Arc<str>> {
        path: "metrics.prefixes",
        parser: Entries(parse::metric_prefixes),
        shape: ConfigValueKind::List,
        help: "Up to 64 lock name prefixes, such as orders/, that get their own series for \
               acquires, waiters and the oldest lease. They are visible on /metrics",
    }

    OTLP_ENDPOINT: Option<String> {
        path: "tracing.otlp_endpoint",
        parser: Text(parse::collector_url),
        shape: ConfigValueKind::Collector,
        help: "Export traces to this OTLP/gRPC collector, such as http://collector:4317. Tracing \
               is off unless this or OTEL_EXPORTER_OTLP_ENDPOINT is set",
    }

    SAMPLE_RATIO: f64 {
        path: "tracing.sample_ratio",
        parser: Text(parse::sample_ratio),
        default: "0.01",
        shape: ConfigValueKind::Number,
        help: "Fraction of requests to trace when the client sends no sampling decision, 0 to 1",
    }

    LOG_LEVEL: String {
        path: "log.level",
        parser: Text(parse::log_level),
        default: "info",
        is_reloadable: true,
        help: "Log level (error, warn, info, debug or trace), or filters in RUST_LOG syntax",
    }

    LOG_FORMAT: LogFormat {
        path: "log.format",
        parser: Text(|text| {
            parse::choice(text, &[("text", LogFormat::Text), ("json", LogFormat::Json)])
        }),
        default: "text",
        help: "Log format: text or json",
    }
}
