//! Renews all session leases early after a node has resumed, because it may have lost their keys.
//!
//! Such a renewal is a *check*. Without it, a holder would run beside its successor until its next
//! regular renewal.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use super::SessionManager;

const RESUMPTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The time between two checks, over all sessions of a proxy.
///
/// If all checks were due at once, the regular renewals of short leases would queue behind them.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_micros(50);

/// Starts a round of checks after each resumption. Never returns.
pub(crate) async fn run(sessions: Arc<SessionManager>) {
    let router = &sessions.router;
    loop {
        // Rounds do not overlap, because their rates would add up.
        let idle_at = if router.take_resumption() { start_round(&sessions) } else { router.now() };
        router.env().sleep_until(idle_at + RESUMPTION_POLL_INTERVAL).await;
    }
}

/// Assigns consecutive periods to the sessions for their checks. Returns the end of the last one.
fn start_round(sessions: &SessionManager) -> Instant {
    let states: Vec<_> = sessions.registry().states.values().cloned().collect();
    debug!(sessions = states.len(), "checking session leases after a node's recovery");

    let mut next = sessions.router.now();
    for state in states {
        next += CHECK_INTERVAL * state.request_checks(next);
    }
    next
}
