//! Tests the nodes on a real Redis Cluster and behind real Sentinels
//! (`docs/design/protocol/topologies.md`).
//!
//! These tests have their own binary, so that `make prove-cluster` can build them quickly with
//! mutants. `TOPOLOGY_SERVER` selects another server program than `redis-server`.
#![allow(clippy::unwrap_used)]

#[path = "../../support/mod.rs"]
mod support;

mod batches;
mod failover;
mod features;
mod fixture;
mod migration;
#[cfg(feature = "mutants")]
mod mutants;
mod outages;
mod refusals;
mod restarts;
mod sentinel;
mod setup;
mod soak;
