//! Decides the next step of the operations that can take several requests to the nodes.
//!
//! [`lease_machine`] handles every operation on a granted lease. [`semaphore`] finds free slots,
//! [`long_hold`] replicates the locks that outlast their lease, and [`migration`] moves a prefix
//! between groups of nodes.

pub mod lease_machine;
pub mod long_hold;
pub mod migration;
pub mod semaphore;
