//! Counts and logs denied requests.

use std::sync::Arc;

use redlockd_redis::metrics::Metrics;
use redlockd_redis::node::time_and_random::Env;
use tracing::warn;

use super::AccessDenied;
use crate::telemetry::log_throttle::LogThrottle;

/// The metric and the throttled log entry for denied requests.
pub(super) struct DenialLog {
    throttle: LogThrottle<AccessDenied>,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
}

impl DenialLog {
    pub(super) fn new(env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Self {
        Self { throttle: LogThrottle::default(), env, metrics }
    }

    /// Counts and logs a denial. Unless `is_enforced`, the proxy serves the request anyway.
    pub(super) fn record(&self, denied: &AccessDenied, is_enforced: bool) {
        self.metrics.access_refused(is_enforced);
        if !self.throttle.is_due(denied.clone(), self.env.now()) {
            return;
        }

        let what = if is_enforced {
            "access denied"
        } else {
            "this request lacks the required credentials or permission, but is served because \
             access.enforce is false"
        };
        warn!(why = %denied, "{what}; identical access denials will not be logged for the next \
            minute");
    }
}
