//! Decides the outcome of one request to all nodes, as their replies arrive.
//!
//! A [`round`] receives each node's [`reply`], and decides as soon as the outstanding replies
//! cannot change the outcome. `late_reply` decides whether to wait for a node whose call has timed
//! out.

pub mod late_reply;
pub mod reply;
pub mod round;
