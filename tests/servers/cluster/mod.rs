//! Tests how a proxy connects to its nodes, which of them may vote, and how it handles failures.

mod foreign_keys;
pub mod groups;
mod membership;
pub mod node_connections;
mod node_failures;
mod secret_masking;
mod subscriptions;
