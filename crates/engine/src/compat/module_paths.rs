//! The released paths of the modules that are now in folders. The crate root re-exports them.

pub use crate::admission::{attempt_backlog, permissions, rate_limit};
pub use crate::inspection::{
    listing_progress, lock_history, lock_listing, lock_summary, lock_summary_builder,
};
pub use crate::keyspace::{multi_key, routing_table};
pub use crate::lease::{
    identity as lease_identity, metadata as lease_metadata, renewal_schedule, resync_guard,
    tombstone, validity,
};
pub use crate::membership::preflight;
pub use crate::nodes::{
    clock_step, cluster_clocks, membership_record, node_identity, primary_selection,
    reconfiguration,
};
pub use crate::operations::{lease_machine, long_hold, migration, semaphore};
pub use crate::quorum::{node_incarnation, vote_tally};
pub use crate::recovery::{foreign_value, resync_writes};
pub use crate::voting::{late_reply, reply, round};
pub use crate::waiting::{backoff, deadlock, semaphore_slot_cache, turn, wait_queue, wait_report};
