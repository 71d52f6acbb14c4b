//! Integration tests that use real servers and the real `redlockd` binary.
//!
//! All of them form one test binary, because each binary would link the whole library again.
//! `cargo test --test servers api::grpc::` runs one directory.
#![allow(clippy::unwrap_used)]

#[path = "../support/fake_redis/mod.rs"]
mod fake_redis;
#[path = "../support/oracle/mod.rs"]
mod oracle;
#[path = "../support/mod.rs"]
mod support;

mod api;
mod cli;
mod cluster;
#[path = "../compatibility/mod.rs"]
mod compatibility;
mod examples;
mod faults;
mod monitoring;
mod node_operations;
mod repository;
mod rust_client;
