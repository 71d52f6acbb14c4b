//! What has to hold on real servers and with the real program: one program for all of it, because each would link the whole
//! library again. `cargo test --release --test servers grpc::` runs a part.
#![allow(clippy::unwrap_used)]

mod memory;
mod oracle;
mod support;

mod access;
mod check;
mod cli;
mod client;
mod clients;
mod cluster;
mod contract;
mod examples;
mod faults;
mod fencing;
mod groups;
mod grpc;
mod interop;
mod json;
mod membership;
mod ops;
mod promise;
mod restarts;
mod rolling;
mod session;
mod tidy;
mod waiting;
mod wire;
