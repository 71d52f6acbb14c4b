//! Tests the gRPC API against real Redis servers.

mod bad_input;
mod call_batch;
mod connections;
mod framing;
mod leases;
mod lifecycle;
mod listing;
mod no_quorum;
mod nodes;
// These tests need thread priorities and 127.0.0.2.
#[cfg(target_os = "linux")]
mod noisy_neighbour;
mod proxies;
mod readiness;
mod renew_batch;
mod requests;
mod resent_requests;
pub mod resource_limits;
mod tokens;
