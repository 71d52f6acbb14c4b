//! Determines whether a group can grant locks, and the cause if it cannot.

pub mod node_observer;
pub(super) mod outage;
pub(super) mod quarantine_advice;
pub(super) mod readiness;
mod replica_removal;
pub(super) mod server_condition;
