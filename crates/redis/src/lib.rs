//! The proxy's connections to Redis.
//!
//! - [`node`] manages one server: its connection, operation queue, batching and Lua scripts.
//! - [`tls`] loads the certificates for Redis and for the proxy's listeners.
//! - [`metrics`] defines every metric of the proxy.
//!
//! Time and randomness come from [`node::time_and_random::Env`], so that the simulation can control
//! both.
//!
//! This crate is internal to redlockd.

#![deny(clippy::print_stdout, clippy::print_stderr)]
#![warn(unreachable_pub)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod file_access;
pub mod hash;
pub mod metrics;
pub mod node;
pub mod task;
pub mod tls;
