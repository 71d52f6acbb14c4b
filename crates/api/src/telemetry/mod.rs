//! The audit log, trace export and log rate limiting. Metrics are in [`redlockd_cluster::metrics`].

pub mod audit;
pub mod log_throttle;
pub mod otlp;
