//! Decides what a valid lease is, how long its holder may rely on it, and when to renew it.
//!
//! The types at this level validate input. [`validity`] and [`renewal_schedule`] compute the times.
//! The other modules define what a node stores about a lease: its [`identity`], its [`metadata`],
//! the [`tombstone`] of an ended lease, and the [`resync_guard`] that blocks a lock on a recovering
//! node.

pub mod identity;
pub mod metadata;
pub mod renewal_schedule;
pub mod resync_guard;
pub mod tombstone;
mod types;
pub mod validity;

pub use types::{
    AcquireAttemptId, HoldMode, InvalidName, LeaseId, LockName, LockSelector, LockValue,
    NamePrefix, OwnerLabel, RESERVED_PREFIX, Ttl, TtlBounds,
};
pub(crate) use types::{is_hex, is_secret, split_label, strip_subtree_prefix};
