//! Tests waiting on real servers: wake-ups, cancellation, lock types, watches, history and deadlock
//! detection.
mod cancellation;
mod continuation;
mod diagnostics;
mod history;
mod multi_key;
mod semaphores;
mod shared_locks;
mod wakeups;
mod watching;
