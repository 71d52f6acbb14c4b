//! The HTTP headers that keep a client with an earlier DNS answer from using another cluster.
//!
//! See `docs/design/protocol/clients.md`, "11. Hostnames".

/// The response header with the cluster ID of each node group that has one, separated by commas.
pub const CLUSTER: &str = "redlock-cluster";

/// The request header with an earlier value of [`CLUSTER`].
pub const IF_CLUSTER: &str = "redlock-if-cluster";

/// The response header that marks the refusal of a request for another cluster. Unlike other
/// `UNAVAILABLE` calls, that request has had no effect.
pub const OTHER_CLUSTER: &str = "redlock-other-cluster";
