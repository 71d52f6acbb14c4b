//! Deterministic simulation tests of the locking guarantees.
//!
//! The real coordinator, operation queues and links run against in-memory servers on a paused
//! clock. A seed determines the whole run. `SIM_SEED=n` replays one seed and prints its history,
//! `SIM_SEEDS=n` sets the number of seeds, and `SIM_FIRST=n` sets the first seed.
#![allow(clippy::unwrap_used)]

mod memory;
mod oracle;

/// A faster allocator, because each short run makes millions of small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[path = "sim/client_responses.rs"]
mod client_responses;
#[path = "sim/counters.rs"]
mod counters;
#[path = "sim/deployments.rs"]
mod deployments;
#[path = "sim/distant.rs"]
mod distant;
#[path = "sim/faults.rs"]
mod faults;
#[path = "sim/holds.rs"]
mod holds;
#[path = "sim/jobs.rs"]
mod jobs;
#[path = "sim/leases.rs"]
mod leases;
#[path = "sim/membership.rs"]
mod membership;
#[path = "sim/migration.rs"]
mod migration;
#[path = "sim/migration_faults.rs"]
mod migration_faults;
#[path = "sim/partial.rs"]
mod partial;
#[path = "sim/random_runs.rs"]
mod random_runs;
#[path = "sim/reconfiguration.rs"]
mod reconfiguration;
#[path = "sim/run.rs"]
mod run;
#[path = "sim/scenarios.rs"]
mod scenarios;
#[path = "sim/scripted.rs"]
mod scripted;
#[path = "sim/sweep/mod.rs"]
mod sweep;
#[path = "sim/world/mod.rs"]
mod world;
