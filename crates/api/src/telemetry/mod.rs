//! The audit log, trace export, log rate limiting and the rankings of locks and callers. Metrics are
//! in [`redlockd_cluster::metrics`].

pub(crate) mod activity;
pub mod audit;
pub mod log_throttle;
pub mod otlp;
