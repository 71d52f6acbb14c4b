//! Support code for measuring the CPU cost of redlockd's components without any servers.
//!
//! - [`memory_node`] and [`mod@env`] provide in-memory nodes, a fixed clock and fixed randomness.
//! - [`memory_cluster`] runs a coordinator on those nodes.
//! - [`samples`] provides sample batches and their Redis replies.
//! - [`work`] defines the workloads, and [`callgrind`] runs them under callgrind.
//! - [`baseline`] stores the baseline counts and compares new counts with them.

pub mod baseline;
pub mod callgrind;
pub mod env;
pub mod memory_cluster;
pub mod memory_node;
pub mod samples;
pub mod work;
