//! Aliases that keep the public Rust paths and names of earlier releases compiling.
//!
//! Everything here is hidden from rustdoc, and the proxy itself uses only `config_addresses` and
//! `log_targets`. `tests/compatibility/api` fails to compile if a released item disappears.
//! Forwarders for renamed methods must be in the crate that defines the type, so each internal
//! crate has its own `compat` module.
#![allow(missing_docs)]

#[cfg(feature = "server")]
pub(crate) mod aliases;
#[cfg(feature = "server")]
pub(crate) mod command_enums;
#[cfg(feature = "server")]
mod config_addresses;
pub(crate) mod first_release;
pub(crate) mod legacy_modules;
#[cfg(feature = "server")]
pub(crate) mod log_targets;
