//! Test fixtures that run real Redis servers and redlockd proxies on free loopback ports.
//!
//! Every process is killed when its handle is dropped, including when a test panics.
//! The test binaries include `fake_redis` and `oracle` directly, because not all need real servers.
#![allow(clippy::unwrap_used, dead_code, missing_docs, unsafe_code)]

pub mod background_load;
pub mod batches;
mod calls;
pub mod certificates;
pub mod clock;
mod cluster;
mod commands;
mod deployment;
pub mod fault_gate;
mod flags;
pub mod foreign_keys;
pub mod old_version;
mod platform;
mod ports;
mod preload;
pub mod private_network;
mod process;
mod proxy;
mod proxy_builder;
mod quarantine;
pub mod recorder;
mod redis;
mod redis_cli;
pub mod resolver;
pub mod slow_node;
pub mod toolchains;
mod wait;

pub use calls::*;
pub use cluster::*;
pub use commands::*;
pub use deployment::*;
pub use flags::*;
pub use platform::*;
pub use ports::*;
pub use process::*;
pub use proxy::*;
pub use proxy_builder::*;
#[allow(unused_imports, reason = "the client tests cause no quarantine")]
pub use quarantine::*;
pub use redis::*;
pub use wait::*;
