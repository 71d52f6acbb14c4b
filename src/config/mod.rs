//! File, environment and flags become one typed [`Config`]; the only place with defaults; reports every error at once.
//!
//! In two steps: [`Layers`] holds what people wrote and where, [`Layers::resolve`] turns it into values that can not be
//! wrong. A flag goes before a variable, a variable before the file, the file before the default.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tracing_subscriber::filter::Targets;

use crate::engine::lease::TtlBounds;
use crate::engine::membership::{ClusterConfig, CounterKind, GroupConfig};
use crate::engine::quorum::Quorum;
use crate::engine::validity::DriftFactor;
use crate::node::address::Address;
use crate::tls::TlsError;
use crate::tls::nodes::Tls;

mod collector;
mod groups;
mod keys;
mod layers;
mod opentelemetry;
mod read;

pub use groups::Group;
pub use keys::{KEYS, Key};
pub use layers::{ConfigError, Layers, Origin};

pub use crate::tls::nodes::TlsFiles;
pub use crate::tls::server::ServerFiles;

/// Everything that a proxy can be told.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where gRPC is served.
    pub listen: SocketAddr,
    /// Where metrics, `/livez` and `/readyz` are served.
    pub metrics_listen: SocketAddr,
    /// How else callers may come.
    pub faces: Faces,
    /// Who may do what.
    pub access: AccessRules,
    /// What is written down for later.
    pub audit: AuditRules,
    /// Threads that serve.
    pub threads: usize,
    /// How long a shutdown is told before it begins.
    pub drain_delay: Duration,
    /// How long a shutdown waits for what is under way.
    pub drain_timeout: Duration,
    /// Findings of the preflight with which it starts all the same.
    pub allow_unsafe: Vec<String>,
    /// Which group of nodes this is about; empty: the default one.
    pub group: Arc<str>,
    /// The lock nodes.
    pub nodes: Nodes,
    /// The designated counter.
    pub fencing: Fencing,
    /// Other groups of nodes.
    pub groups: Vec<Group>,
    /// Bounds.
    pub limits: Limits,
    /// Which calls are traced.
    pub tracing: Tracing,
    /// What is logged.
    pub log: Log,
}

/// How callers may come, besides plain TCP.
#[derive(Clone, Debug, Default)]
pub struct Faces {
    /// A unix socket on which gRPC is served too.
    pub socket: Option<PathBuf>,
    /// With these, `listen` takes TLS.
    pub tls: Option<ServerFiles>,
    /// And plain text besides.
    pub plaintext: bool,
    /// `metrics_listen` takes TLS, too.
    pub metrics_tls: bool,
    /// There is a page for operators.
    pub page: bool,
    /// Names by which browsers reach it.
    pub page_hosts: Vec<String>,
    /// Whose web pages may call by JSON, as browsers write it.
    pub cors_origins: Vec<String>,
}

/// Who may do what.
#[derive(Clone, Debug)]
pub struct AccessRules {
    /// `None`: every caller may do everything.
    pub file: Option<PathBuf>,
    /// Whether what it does not allow is refused.
    pub enforce: bool,
    /// Whether it is asked about those who read metrics, too.
    pub protect_metrics: bool,
}

/// What is written down for later.
#[derive(Clone, Debug)]
pub struct AuditRules {
    /// `None`: nothing.
    pub file: Option<PathBuf>,
    /// Also what becomes of each lease.
    pub leases: bool,
}

impl AccessRules {
    /// Whether callers are asked who they are, and refused.
    pub fn is_in_force(&self) -> bool {
        self.file.is_some() && self.enforce
    }
}

/// The lock nodes.
#[derive(Clone, Debug)]
pub struct Nodes {
    /// Where they are.
    pub addresses: Vec<Address>,
    /// Of the configured number of them.
    pub quorum: Quorum,
    /// A call that takes longer counts as unanswered.
    pub timeout: Duration,
    /// Stands before every name.
    pub key_prefix: String,
    /// How differently clocks may run.
    pub drift: DriftFactor,
    /// What the nodes are called in their records, if not by their addresses.
    pub names: Vec<Arc<str>>,
    /// People say that this cluster is new.
    pub bootstrap: bool,
    /// They have said so where it would outlive its moment, and it does not count.
    pub stale_bootstrap: Option<String>,
    /// A node without traffic is looked at so often.
    pub probe_interval: Duration,
    /// For `rediss://`.
    pub tls: TlsFiles,
}

/// Where tokens come from.
#[derive(Clone, Debug)]
pub struct Fencing {
    /// Which kind of counter.
    pub counter: CounterKind,
    /// Where the designated one is; `None` with the other kind.
    pub address: Option<Address>,
    /// A request for tokens that takes longer counts as unanswered.
    pub timeout: Duration,
}

/// How many may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineBounds {
    /// For one name.
    pub per_name: usize,
    /// For all names together.
    pub in_all: usize,
}

/// Bounds.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Which TTLs a request may name.
    pub ttl: TtlBounds,
    /// Requests served at a time, those aside that wait for a lock.
    pub max_inflight: usize,
    /// How many may wait for a lock.
    pub waiters: LineBounds,
    /// So often in a row a lock is handed over within a line before waiters at other proxies get their turn.
    pub handover_limit: u32,
}

/// Which calls are traced.
#[derive(Clone, Debug)]
pub struct Tracing {
    /// The collector; `None`: no call is.
    pub endpoint: Option<String>,
    /// Of those whose callers do not say.
    pub sample_ratio: f64,
    /// What others have set for all programs, and does not count here.
    pub ignored: Vec<String>,
}

/// What is logged.
#[derive(Clone, Debug)]
pub struct Log {
    /// In the form of `RUST_LOG`.
    pub level: String,
    /// How a line looks.
    pub format: LogFormat,
}

/// How a log line looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One object a line.
    Json,
}

impl Log {
    /// Which lines are logged.
    pub fn filter(&self) -> Targets {
        // Checked when the configuration was read.
        read::log_filter(&self.level).unwrap_or_else(|| Targets::new().with_default(tracing::Level::INFO))
    }
}

impl Config {
    /// What this proxy takes the cluster for.
    pub fn cluster(&self) -> ClusterConfig {
        ClusterConfig {
            nodes: self.nodes.names.clone(),
            counter: self.fencing.counter,
            max_ttl: self.limits.ttl.longest,
            drift: self.nodes.drift,
            bootstrap: self.nodes.bootstrap,
            teaches: !self.nodes.key_prefix.is_empty(),
            group: GroupConfig {
                name: self.group.clone(),
                first: self.first_routes().into(),
                key_prefix: self.nodes.key_prefix.as_str().into(),
            },
        }
    }

    /// How servers with `rediss://` URLs are spoken to; `None` if there are none.
    pub fn tls(&self) -> Result<Option<Arc<Tls>>, TlsError> {
        let encrypted = self.nodes.addresses.iter().chain(&self.fencing.address).any(Address::is_encrypted);
        encrypted.then(|| Tls::open(&self.nodes.tls).map(Arc::new)).transpose()
    }
}

#[cfg(test)]
mod tests;
