//! Decides which locks a resync restores on a node that has lost its data.
//!
//! `key_recovery_plan` decides for one key, and [`resync_writes`] turns those plans into writes.
//! `foreign_value` recognizes the data of other programs. [`membership`](crate::membership) decides
//! when a resync starts and ends.

pub mod foreign_value;
pub(crate) mod key_recovery_plan;
pub mod resync_writes;
