//! The benchmark targets: the lock implementations that can be measured, each with its own client.
//!
//! [`client`] defines the interface that those clients implement, and [`permissions`] tests
//! whether Redis allows their commands.

pub mod bare;
pub mod client;
pub mod direct;
pub mod etcd;
pub mod permissions;
pub mod rslock;
pub mod set_nx;
pub mod stream;
pub mod unary;

use std::time::Duration;

use clap::ValueEnum;

/// The default lock TTL. It equals the proxy's default and outlasts the slowest expected cycle.
pub const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// A lock implementation to measure, together with the client used to call it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum BenchTarget {
    /// redlockd with one gRPC call per request, from a minimal HTTP/2 client
    Unary,
    /// redlockd with unary JSON calls over HTTP/2, to measure the proxy's JSON overhead
    Json,
    /// redlockd with one gRPC call per request, from tonic, the usual gRPC library for Rust
    Tonic,
    /// redlockd with a session: all clients share one gRPC stream per proxy
    Stream,
    /// redlockd's coordinator inside the load generator, to measure the protocol without gRPC
    Direct,
    /// redlockd's Redis commands without the coordinator, as an upper bound on performance
    Bare,
    /// The rslock library: standard Redlock without fencing tokens
    Rslock,
    /// The usual single-key lock with SET NX PX, on a Redis Cluster or on the first node
    SetNx,
    /// etcd's lock service with unary gRPC calls
    Etcd,
}

impl BenchTarget {
    /// Returns the name used on the command line and in `results.json`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::Json => "json",
            Self::Tonic => "tonic",
            Self::Stream => "stream",
            Self::Direct => "direct",
            Self::Bare => "bare",
            Self::Rslock => "rslock",
            Self::SetNx => "set-nx",
            Self::Etcd => "etcd",
        }
    }

    /// Returns whether the target's requests go through a redlockd proxy.
    pub fn uses_proxy(self) -> bool {
        matches!(self, Self::Unary | Self::Json | Self::Tonic | Self::Stream)
    }

    /// Returns whether the target's clients connect directly to the Redis lock nodes.
    pub fn connects_to_nodes(self) -> bool {
        matches!(self, Self::Direct | Self::Bare | Self::Rslock | Self::SetNx)
    }

    /// Returns whether the target can run on a Redis Cluster.
    pub fn supports_cluster(self) -> bool {
        self.uses_proxy() || self == Self::SetNx
    }
}
