//! Finds real Redis servers, and opens the connections to them. The simulation replaces this layer.
//!
//! [`redis`] implements [`super::Node`], and [`socket`] implements [`super::Connection`].

mod accepted_passwords;
pub mod certificates;
mod current_server;
pub(super) mod discovered_primary;
pub mod discovery;
mod dns_watch;
pub(super) mod gateway_slot;
pub(crate) mod link_error;
mod password_reads;
mod platform;
pub mod redis;
pub mod socket;
mod socket_state;
pub(crate) mod stream;
pub mod tcp_connect;
