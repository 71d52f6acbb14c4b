//! Decides whether the proxy accepts a request, before anything is sent to a node.
//!
//! The client needs [`permissions`] on the lock name and must stay within its [`rate_limit`].
//! [`attempt_backlog`] limits the acquire attempts of all clients together.

pub mod attempt_backlog;
pub mod permissions;
pub mod rate_limit;
