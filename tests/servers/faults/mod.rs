//! Tests the guarantees under continuous load, while proxies and nodes fail or restart.

mod jobs;
pub mod random;
mod restarts;
mod rolling;
