//! The compiler settings of this build.

/// Whether the compiler optimized this crate. `make run` and the tests use an unoptimized build.
pub const IS_OPTIMIZED: bool = !matches!(env!("BUILD_OPT_LEVEL").as_bytes(), b"0");
