//! Decides which waiter attempts a busy lock next, and when.
//!
//! [`wait_queue`] orders the waiters of one proxy, and [`backoff`] spaces their attempts. `turn`,
//! `standing` and `turn_request` share a lock between proxies. `split_wait` connects the requests of
//! one wait. Each proxy publishes a [`wait_report`], and [`deadlock`] finds the cycles in those
//! reports.

pub mod backoff;
pub mod deadlock;
pub mod reservations;
pub mod semaphore_slot_cache;
pub mod split_wait;
pub mod standing;
pub mod turn;
pub mod turn_request;
pub mod wait_queue;
pub mod wait_report;
