//! The number of runs in each test.

use crate::random_runs::env_number;

/// The scale of `make test-sim`, which runs an optimized build.
pub const FULL_SCALE: u64 = 10;

/// Returns the factor from `SIM_SCALE` by which each test multiplies its seeds or cases. The
/// default of 1 suits an unoptimized build.
pub fn scale() -> u64 {
    env_number("SIM_SCALE").unwrap_or(1).max(1)
}
