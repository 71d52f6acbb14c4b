//! Deterministic simulation tests of the locking guarantees.
//!
//! The real coordinator, operation queues and links run against in-memory servers on a paused
//! clock. A seed determines the whole run. `SIM_SEED=n` replays one seed and prints its history,
//! `SIM_SEEDS=n` sets the number of seeds, and `SIM_FIRST=n` sets the first seed. `SIM_PERCENT=100`
//! runs all default seeds and cases instead of a sample.
#![allow(clippy::unwrap_used)]

#[path = "../support/fake_redis/mod.rs"]
mod fake_redis;
#[path = "../support/oracle/mod.rs"]
mod oracle;

/// A faster allocator, because each short run makes millions of small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

mod availability;
mod client_responses;
mod counters;
mod deployments;
mod distant;
mod ended_quarantines;
mod evictions;
mod fairness;
mod faults;
mod healing;
mod hold_pruning;
mod holds;
mod jobs;
mod late_replies;
mod late_tombstones;
mod leases;
mod list_change_faults;
mod long_jobs;
mod maintenance;
mod membership;
mod migration;
mod migration_faults;
#[cfg(feature = "mutants")]
mod mutants;
mod partial;
mod partial_leases;
mod random_runs;
mod reconfiguration;
mod repairs;
mod run;
mod sample_size;
mod scenarios;
mod scripted;
mod stray_proxy;
mod sweep;
mod task_panics;
mod world;
