//! Integration tests that use real servers and the real `redlockd` binary.
//!
//! All of them form one test binary, because each binary would link the whole library again.
//! `cargo test --test servers grpc::` runs one directory.
#![allow(clippy::unwrap_used)]

mod memory;
mod oracle;
mod support;

mod access;
mod check;
mod cli;
mod client;
mod cluster;
mod contract;
mod examples;
mod faults;
mod fencing;
mod groups;
mod grpc;
mod interop;
mod jobs;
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
