//! redlockd: a stateless Redlock coordinator proxy in front of N independent Redis nodes.
//!
//! # Reading order
//!
//! 1. [`engine`]: the decisions, pure. Its page lists the laws.
//! 2. [`node`]: one server: the wire, its mailbox, and the link that keeps a connection.
//! 3. [`coordinator`]: carries the protocol out over all nodes.
//! 4. [`session`]: leases that are kept for a client. [`api`]: what every face does, once; [`admission`]: who gets in; [`trace`]: who follows a call.
//!    [`grpc`], [`admin`] and [`page`]: the faces. [`proxy`]: wires all of it up.
//! 5. [`config`], [`args`], [`cli`], [`preflight`], [`dev`]: what people type.
//! 6. [`client`], a crate of its own for programs that take locks: leases, a resource that checks tokens ([`fenced`]), and the
//!    [`clock`] by which all count leases. The command line uses it too. [`proto`]: the contract, also a crate.
//!
//! `docs/architecture.md` says how an acquire flows through them, and which may use which.
//!
//! # Features
//!
//! `server` (default): all of it. Without it, [`engine`] and the two crates are left.

// What is printed goes through `out`, which survives a full disk and a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

#[macro_use]
pub mod mutants;

#[cfg(feature = "server")]
pub mod access;
#[cfg(feature = "server")]
pub mod admin;
#[cfg(feature = "server")]
pub mod admission;
#[cfg(feature = "server")]
pub mod api;
#[cfg(feature = "server")]
pub mod args;
#[cfg(feature = "server")]
pub mod audit;
#[cfg(feature = "server")]
pub mod cli;
#[cfg(feature = "server")]
pub mod commands;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "server")]
pub mod contract;
#[cfg(feature = "server")]
pub mod coordinator;
#[cfg(feature = "server")]
pub mod dev;
pub mod engine;
#[cfg(feature = "server")]
pub mod files;
#[cfg(feature = "server")]
pub mod groups;
#[cfg(feature = "server")]
pub mod grpc;
#[cfg(feature = "server")]
pub mod markup;
#[cfg(feature = "server")]
pub mod metrics;
#[cfg(feature = "server")]
pub mod node;
#[cfg(feature = "server")]
pub mod otlp;
#[cfg(feature = "server")]
pub mod out;
#[cfg(feature = "server")]
pub mod page;
#[cfg(feature = "server")]
pub mod people;
#[cfg(feature = "server")]
pub mod preflight;
#[cfg(feature = "server")]
pub mod proxy;
#[cfg(feature = "server")]
pub mod seldom;
#[cfg(feature = "server")]
pub mod session;
#[cfg(feature = "server")]
mod threads;
#[cfg(feature = "server")]
pub mod tls;
#[cfg(feature = "server")]
pub mod trace;
#[cfg(feature = "server")]
pub mod transport;

/// As [`proxy`] was called.
#[cfg(feature = "server")]
pub use proxy as run;
pub use redlock_client as client;
pub use redlock_client::{clock, fenced, text};
pub use redlock_proto as proto;
