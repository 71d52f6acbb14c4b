//! Fault injection tests with real servers and proxies, checked by the same oracle as the
//! simulation, and by `lease_checks`.
//!
//! `FAULTS_SEED=7 cargo test --test servers faults::random::run:: -- --ignored` repeats the fault
//! schedule of an earlier run, although its timing is never identical. `make soak DURATION=30m`
//! runs for longer and prints its progress.
mod calls;
mod client_pitfalls;
mod clients;
mod deployment;
mod inspection;
mod lease;
mod lease_checks;
mod lease_history;
mod migrations;
mod plan;
pub mod recorder;
mod regressions;
mod report;
mod requests;
mod run;
mod sessions;
