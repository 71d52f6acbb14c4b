//! Keeps code that was written for the first release compiling.
//!
//! It restores the public items of that release (commit 362faa5) that were later moved, renamed or
//! removed.
//!
//! The modules in `compat::legacy_modules` re-export these. A module named `root` belongs to the
//! top of its subject: `node::root::node_connection` is public as
//! `redlockd::node::node_connection`.
//!
//! The proxy does not use these items. `tests/compatibility/api/commit_362faa5.exceptions` lists the
//! items that could not be restored.
#![allow(deprecated, reason = "the deprecated compatibility items in this module use each other")]

#[cfg(feature = "server")]
pub(crate) mod admin;
#[cfg(feature = "server")]
pub mod check;
#[cfg(feature = "server")]
mod config;
#[cfg(feature = "server")]
pub mod convert;
#[cfg(feature = "server")]
pub(crate) mod coordinator;
pub(crate) mod engine;
#[cfg(feature = "server")]
pub(crate) mod grpc;
#[cfg(feature = "server")]
pub(crate) mod node;
#[cfg(feature = "server")]
pub(crate) mod node_connection;
#[cfg(feature = "server")]
pub(crate) mod node_pipeline;
#[cfg(feature = "server")]
pub(crate) mod status;
#[cfg(feature = "server")]
pub mod tls;
