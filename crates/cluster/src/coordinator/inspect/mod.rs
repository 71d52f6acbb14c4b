//! Shows the state of locks: their holders, metadata, history and events.

pub mod background_scan;
pub mod hierarchical_locks;
pub mod history;
pub mod holder_queries;
pub(super) mod lease_metadata;
pub mod listing;
pub(crate) mod metadata_cleanup;
mod reservation_notes;
pub(super) mod started_releases;
pub mod watch;
pub(super) mod young_readers;
