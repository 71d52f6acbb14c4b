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

/// The Redis key of a server's cluster ID and node name (see
/// `redlockd_engine::nodes::node_identity`).
pub(crate) const IDENTITY_KEY: &str = "redlockd:identity";

/// The Redis key that stores the `run_id` of a server that a replica has followed (see
/// `redlockd_engine::membership::ReplicaFlag`).
pub const REPLICA_FLAG_KEY: &str = "redlockd:replicated";

/// The Redis key that stores a baseline for the server's `evicted_keys` statistic, as
/// `RUN_ID COUNT`. A count above the baseline means new data loss.
///
/// The baseline is the count at the start of the node's last recovery.
pub const EVICTIONS_KEY: &str = "redlockd:evictions";

/// The key of the sorted set in which a node stores tombstones (see
/// `redlockd_engine::lease::tombstone`).
pub(crate) const TOMBSTONE_KEY: &str = "redlockd:ended";

/// The key that stores the decision to commit or abort the migration of a lock name prefix.
///
/// See `redlockd_engine::operations::migration`.
pub(crate) const BALLOT_KEY: &str = "redlockd:migration";

/// The key of the hold index (see `redlockd_engine::operations::long_hold`).
pub(crate) const HOLD_INDEX_KEY: &str = "redlockd:holds";

/// The Redis key that the proxy writes to test whether a server accepts writes. No lock can use it,
/// because the `redlockd:` prefix is reserved.
pub const PROBE_KEY: &str = "redlockd:trial";

/// The start of the keys of turn requests and their indexes.
pub const TURN_PREFIX: &str = "redlockd:turn:";
