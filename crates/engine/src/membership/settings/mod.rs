//! Reconciles this proxy's configuration with the settings that the nodes store: `max_ttl`, the
//! data loss policy, the key prefixes and the routing table.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Stored settings".

pub(super) mod announcements;
mod data_loss_policy;
pub(super) mod key_prefixes;
pub(super) mod known_policy;
pub(super) mod known_settings;
pub(super) mod node_groups;
pub(super) mod operator_changes;
mod stored_max_ttl;
