//! Decides which keys a request locks, and which group of nodes stores them.
//!
//! [`multi_key`] expands several names or a path into keys, and `semaphore_slot_names` does so for
//! a semaphore. [`routing_table`] assigns each key to a group.

pub mod multi_key;
pub mod routing_table;
pub(crate) mod semaphore_slot_names;
