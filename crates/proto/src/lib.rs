//! Protobuf messages and gRPC client stubs for the redlockd API. The `server` feature adds the
//! server traits.
//!
//! Messages may gain fields in later versions, so end struct literals with `..Default::default()`.
//!
//! The code is generated from the repository's `proto` directory and checked in, so that dependents
//! do not have to build a code generator.
#![allow(missing_docs, clippy::all, clippy::pedantic)]

include!("redlock.v1.rs");

#[cfg(feature = "json")]
mod json;

/// Encoded `FileDescriptorSet` of all messages and services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("redlock.descriptors");

/// The value of `AcquireRequest.further_wait` for a wait without a time limit: ten years.
pub const UNLIMITED_WAIT: std::time::Duration = std::time::Duration::from_secs(315_360_000);

/// Converts a duration to its protobuf form, saturating at the largest representable value.
pub fn proto_duration(duration: std::time::Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration)
        .unwrap_or(prost_types::Duration { seconds: i64::MAX, nanos: 0 })
}

/// Converts a protobuf duration field to a `Duration`. Returns zero if it is absent or negative.
pub fn duration(duration: Option<prost_types::Duration>) -> std::time::Duration {
    duration.and_then(|duration| duration.try_into().ok()).unwrap_or_default()
}

// Only the generator's test uses these crates, but Cargo has no optional dev-dependencies.
#[cfg(feature = "regenerate")]
use {pbjson_build as _, protox as _, tonic_prost_build as _};
