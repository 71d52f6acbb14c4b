//! Reduces the number of seeds and cases that each test runs.

use crate::random_runs::env_number;

/// The share of the runs that an unoptimized build finishes in about a minute.
const DEFAULT_PERCENT: u64 = 4;

/// Returns `SIM_PERCENT`, the share of the runs to execute. `make test-sim` sets it to 100.
pub fn percent() -> u64 {
    env_number("SIM_PERCENT").unwrap_or(DEFAULT_PERCENT).max(1)
}

/// Returns how many of `runs` to execute, which is at least one.
pub fn sample_of(runs: u64) -> u64 {
    (runs * percent()).div_ceil(100)
}
