//! Decides when a proxy's waiters yield a busy lock to other proxies.
//!
//! See `docs/design/protocol/wait-queues.md`, "Fairness between proxies".
//!
//! A proxy's *turn* ends after one more grant than the handover limit. A proxy whose waiter was
//! refused stores a *turn request* on the nodes. At the end of its turn, a proxy reads these
//! requests, and its waiters make no attempt until all of them are gone.
//!
//! Times are durations since any fixed instant.

use std::sync::Arc;
use std::time::Duration;

/// The time that other proxies have to take the lock after a release.
const YIELD_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of releases that can restart `YIELD_TIMEOUT`. It ends a yield to a proxy that keeps
/// losing to callers without a wait.
const MAX_YIELDED_RELEASES: u32 = 256;

/// The shortest interval between two reads of the turn requests.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(10);

/// The shortest interval between two pauses for older proxies, which store no turn requests.
const PAUSE_INTERVAL: Duration = Duration::from_millis(500);

/// One proxy's turn at one lock.
#[derive(Debug, Default)]
pub struct Turn {
    phase: Phase,
    grants: u32,
    released_at: Duration,
    next_pause: Duration,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Running,
    /// The turn has ended, and the requests have not been read.
    Ended,
    /// The `requests` that existed at the end of the turn go first.
    Yielding { requests: Vec<Arc<str>>, next_read: Duration, releases: u32 },
}

/// The step that a yielding waiter takes before its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum YieldStep {
    /// Withdraw its own turn request, so that no two proxies yield to each other. Then read the
    /// other requests.
    Begin,
    /// Read the turn requests again.
    Read,
    /// Sleep until this time, or until the next release.
    SleepUntil(Duration),
}

impl Turn {
    /// Returns whether `grants` more grants would end the turn.
    pub fn ends_after(&self, grants: u32, handover_limit: u32) -> bool {
        self.grants + grants > handover_limit
    }

    /// Records a release after `grants` consecutive grants. Returns whether it ends the turn.
    pub fn on_own_release(&mut self, grants: u32, handover_limit: u32, now: Duration) -> bool {
        if !self.ends_after(grants, handover_limit) {
            self.grants += grants;
            self.on_release(now);
            return false;
        }

        self.end(now);
        true
    }

    /// Ends the turn after a release at `now`.
    pub fn end(&mut self, now: Duration) {
        self.grants = 0;
        self.released_at = now;
        self.phase = Phase::Ended;
    }

    /// Records a release through any proxy, which gives the next requester time to take the lock.
    pub fn on_release(&mut self, now: Duration) {
        self.released_at = now;
        if let Phase::Yielding { next_read, releases, .. } = &mut self.phase {
            *next_read = now;
            *releases += 1;
            if *releases > MAX_YIELDED_RELEASES {
                self.phase = Phase::Running;
            }
        }
    }

    /// Records that a waiter's own attempt has won the lock, which ends a yield.
    pub fn on_grant(&mut self) {
        if let Phase::Yielding { .. } = self.phase {
            self.phase = Phase::Running;
        }
    }

    /// Records the IDs of the turn requests that other proxies have stored.
    pub fn on_requests(&mut self, mut stored: Vec<Arc<str>>, now: Duration) {
        let releases = match &self.phase {
            Phase::Running => return,
            Phase::Ended => 0,
            Phase::Yielding { requests, releases, .. } => {
                // A later request is behind this proxy.
                stored.retain(|id| requests.contains(id));
                *releases
            }
        };

        if mutant!("turn-requests-are-ignored") {
            stored.clear();
        }
        if stored.is_empty() {
            self.phase = Phase::Running;
            return;
        }

        // A requester may cancel, which publishes nothing. The interval doubles with each read.
        let next_read = now + now.saturating_sub(self.released_at).max(MIN_READ_INTERVAL);
        self.phase = Phase::Yielding { requests: stored, next_read, releases };
    }

    /// Returns the next step of the yield, or `None` if a waiter may attempt the lock.
    pub fn yield_step(&self, now: Duration) -> Option<YieldStep> {
        // A requester can hang.
        let timeout = self.released_at + YIELD_TIMEOUT;
        if now >= timeout {
            return None;
        }

        match self.phase {
            Phase::Running => None,
            Phase::Ended => Some(YieldStep::Begin),
            Phase::Yielding { next_read, .. } if now >= next_read => Some(YieldStep::Read),
            Phase::Yielding { next_read, .. } => {
                Some(YieldStep::SleepUntil(next_read.min(timeout)))
            }
        }
    }

    /// Returns whether a pause for older proxies is due, and if so schedules the next one.
    pub fn take_pause(&mut self, now: Duration) -> bool {
        let is_due = now >= self.next_pause;
        if is_due {
            self.next_pause = now + PAUSE_INTERVAL;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn yielding_to(ids: &[&str]) -> Turn {
        let mut turn = Turn::default();
        turn.end(Duration::ZERO);
        turn.on_requests(ids.iter().map(|id| Arc::from(*id)).collect(), MS);
        turn
    }

    #[test]
    fn handovers_and_separate_grants_both_count() {
        let mut turn = Turn::default();
        assert!(!turn.on_own_release(15, 16, MS));
        assert!(!turn.on_own_release(1, 16, MS));
        assert_eq!(turn.yield_step(MS), None);

        assert!(turn.on_own_release(1, 16, MS));
        assert_eq!(turn.yield_step(MS), Some(YieldStep::Begin));
        assert!(!turn.ends_after(16, 16));
    }

    #[test]
    fn only_the_requests_at_the_end_of_the_turn_go_first() {
        assert_eq!(yielding_to(&[]).yield_step(MS), None);

        let mut turn = yielding_to(&["b", "c"]);
        turn.on_requests(vec!["c".into(), "later".into()], 20 * MS);
        assert_eq!(turn.yield_step(20 * MS), Some(YieldStep::SleepUntil(40 * MS)));
        turn.on_requests(vec!["later".into()], 40 * MS);
        assert_eq!(turn.yield_step(40 * MS), None);
    }

    #[test]
    fn a_yield_ends_if_the_requester_never_takes_the_lock() {
        let mut turn = yielding_to(&["b"]);
        assert_eq!(turn.yield_step(YIELD_TIMEOUT - MS), Some(YieldStep::Read));
        assert_eq!(turn.yield_step(YIELD_TIMEOUT), None);

        for _ in 0..MAX_YIELDED_RELEASES {
            turn.on_release(YIELD_TIMEOUT);
        }
        assert_eq!(turn.yield_step(YIELD_TIMEOUT), Some(YieldStep::Read));
        turn.on_release(YIELD_TIMEOUT);
        assert_eq!(turn.yield_step(YIELD_TIMEOUT), None);
    }
}
