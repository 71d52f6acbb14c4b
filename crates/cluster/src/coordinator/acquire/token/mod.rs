//! Gets the fencing token for an attempt that has reached its quorum, from either counter.
//!
//! [`crate::coordinator::token`] has the state that all attempts share.

mod counter_server;
pub(super) mod quorum_counter;
