//! The audit log, trace export and log rate limiting. Metrics are in [`redlockd_redis::metrics`].

pub mod audit;
pub mod log_throttle;
pub mod otlp;
