//! Tests the gRPC API against real Redis servers.
mod bad_input;
mod call_batch;
mod connections;
mod framing;
mod leases;
mod lifecycle;
mod listing;
mod nodes;
mod noisy_neighbour;
mod proxies;
mod renew_batch;
mod requests;
pub mod resource_limits;
mod tokens;
