//! Aliases and forwarders that keep the names of earlier releases compiling.
#![allow(missing_docs)]

mod acquire;
pub(crate) mod aliases;
mod renamed_methods;
mod session_input;
