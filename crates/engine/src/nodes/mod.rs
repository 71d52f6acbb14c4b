//! Decides what the nodes' stored records and clock readings mean.
//!
//! [`membership_record`] and `node_identity` define what a node stores about itself.
//! [`key_prefixes`] and [`operator_overrides`] are parts of the membership record.
//! [`reconfiguration`] compares node lists, and `primary_selection` chooses a node's server.
//! [`clock_step`] and [`cluster_clocks`] detect clock steps. [`membership`](crate::membership) uses
//! the records and the clocks to decide which nodes vote.

pub mod clock_step;
pub mod cluster_clocks;
pub mod key_prefixes;
pub mod membership_record;
pub mod node_identity;
pub mod operator_overrides;
pub mod primary_selection;
pub mod reconfiguration;
