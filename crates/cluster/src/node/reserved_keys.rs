//! The Redis keys that hold a node's own state.

/// The Redis key of a node's membership record, which proxies read to decide whether the node may
/// vote (see `redlockd_engine::membership`).
pub const RECORD_KEY: &str = "redlockd:member";

/// The Redis key that stores the highest fencing token reserved so far.
///
/// Every lock node stores it. Tokens are reserved in blocks for the counter server, which issues
/// them.
pub const BLOCK_KEY: &str = "redlockd:fence:ceiling";

/// The key of the Redis hash in which a node stores its fencing token counters.
pub const COUNTERS_KEY: &str = "redlockd:fence:buckets";

/// The Redis key of a server's cluster ID and node name (see `redlockd_engine::node_identity`).
pub(super) const IDENTITY_KEY: &str = "redlockd:identity";
