//! Decides when a proxy's waiters yield a busy lock to other proxies.
//!
//! See `docs/design/protocol/wait-queues.md`, "Fairness between proxies".
//!
//! A proxy's *turn* ends after one more grant than the handover limit, or after a slow job. The head
//! of each queue stores a *turn request* with its age on the nodes. At the end of its turn, a proxy
//! reads these requests, and its waiters make no attempt while an older one exists.
//!
//! Times are durations since any fixed instant.

use std::time::Duration;

/// The time that other proxies have to take the lock after a release.
const YIELD_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of releases that can restart `YIELD_TIMEOUT`. It ends a yield to a proxy that keeps
/// losing to callers without a wait.
const MAX_YIELDED_RELEASES: u32 = 256;

/// The shortest interval between two reads of the turn requests.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the hold time from which a job is slow, so that the oldest waiter must follow it.
///
/// The jobs of a semaphore overlap. Passing each slot to another proxy would leave many idle.
pub(crate) fn slow_job(is_semaphore: bool) -> Duration {
    if is_semaphore { Duration::from_secs(1) } else { Duration::from_millis(50) }
}

/// Returns whether a proxy must read the turn requests after `grants` grants to its waiters, during
/// which no other proxy received a wake-up. A proxy that cannot subscribe may be waiting.
///
/// The count exceeds a turn on each slot, so that subscribed proxies cause no such read.
pub fn is_read_overdue(grants: u32, slots: u32, handover_limit: u32) -> bool {
    grants > (handover_limit + 1).saturating_mul(slots)
}

/// A release without a handover.
#[derive(Clone, Copy, Debug)]
pub struct OwnRelease {
    /// The number of consecutive grants that the release ends.
    pub grants: u32,
    /// The time for which the last of them was held.
    pub held: Duration,
}

/// One proxy's turn at one lock.
#[derive(Debug, Default)]
pub struct Turn {
    phase: Phase,
    grants: u32,
    released_at: Duration,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Running,
    /// An overdue read has found an older waiter, so the next release ends the turn.
    Requested,
    /// The turn has ended, and the requests have not been read.
    Ended,
    /// An older waiter at another proxy goes first, for `YIELD_TIMEOUT` after each release.
    Yielding { next_read: Duration, releases: u32 },
}

/// The step that a yielding waiter takes before its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum YieldStep {
    /// Read the turn requests of the other proxies.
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

    /// Returns whether a release at `now` must go to an older waiter at another proxy.
    pub fn is_owed_elsewhere(&self, is_semaphore: bool, now: Duration) -> bool {
        let is_after_slow_job = now >= self.released_at + slow_job(is_semaphore);
        self.is_requested() || (is_after_slow_job && self.has_requester())
    }

    /// Returns whether the last read has found an older waiter at another proxy.
    pub fn has_requester(&self) -> bool {
        matches!(self.phase, Phase::Requested | Phase::Yielding { .. })
    }

    /// Returns whether the next release ends the turn, whatever its number of grants.
    pub fn is_requested(&self) -> bool {
        matches!(self.phase, Phase::Requested)
    }

    /// Records that an [overdue read](is_read_overdue) has found an older waiter.
    pub fn request(&mut self, now: Duration) {
        if self.yield_step(now).is_none() {
            self.phase = Phase::Requested;
        }
    }

    /// Records a release through this proxy. Returns whether it ends the turn.
    pub fn on_own_release(
        &mut self,
        OwnRelease { grants, held }: OwnRelease,
        is_semaphore: bool,
        handover_limit: u32,
        now: Duration,
    ) -> bool {
        let was_slow = held >= slow_job(is_semaphore);
        if !was_slow && !self.is_requested() && !self.ends_after(grants, handover_limit) {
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

    /// Records whether another proxy has stored the turn request of an older waiter.
    pub fn on_requests(&mut self, has_older: bool, now: Duration) {
        if !has_older {
            self.phase = Phase::Running;
            return;
        }

        let releases = match self.phase {
            Phase::Running | Phase::Requested | Phase::Ended => 0,
            Phase::Yielding { releases, .. } => releases,
        };

        // A requester may cancel, which publishes nothing. The interval doubles with each read.
        let next_read = now + now.saturating_sub(self.released_at).max(MIN_READ_INTERVAL);
        self.phase = Phase::Yielding { next_read, releases };
    }

    /// Returns the next step of the yield, or `None` if a waiter may attempt the lock.
    pub fn yield_step(&self, now: Duration) -> Option<YieldStep> {
        // A requester can hang.
        let timeout = self.released_at + YIELD_TIMEOUT;
        if now >= timeout {
            return None;
        }

        match self.phase {
            Phase::Running | Phase::Requested => None,
            Phase::Ended => Some(YieldStep::Begin),
            Phase::Yielding { next_read, .. } if now >= next_read => Some(YieldStep::Read),
            Phase::Yielding { next_read, .. } => {
                Some(YieldStep::SleepUntil(next_read.min(timeout)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MINUTE: Duration = Duration::from_secs(60);
    const LIMIT: u32 = 16;

    fn after_read(has_older: bool) -> Turn {
        let mut turn = Turn::default();
        turn.end(Duration::ZERO);
        turn.on_requests(has_older, MS);
        turn
    }

    #[test]
    fn handovers_and_separate_grants_both_count() {
        let quick = |grants| OwnRelease { grants, held: MS };
        let mut turn = Turn::default();
        assert!(!turn.on_own_release(quick(15), false, LIMIT, MS));
        assert!(!turn.on_own_release(quick(1), false, LIMIT, MS));
        assert_eq!(turn.yield_step(MS), None);

        assert!(turn.on_own_release(quick(1), false, LIMIT, MS));
        assert_eq!(turn.yield_step(MS), Some(YieldStep::Begin));
        assert!(!turn.ends_after(16, LIMIT));
    }

    #[test]
    fn one_slow_job_ends_the_turn() {
        let ends_turn = |held_ms, is_semaphore| {
            let release = OwnRelease { grants: 1, held: held_ms * MS };
            Turn::default().on_own_release(release, is_semaphore, LIMIT, MINUTE)
        };
        assert_eq!([ends_turn(49, false), ends_turn(50, false)], [false, true]);
        assert_eq!([ends_turn(999, true), ends_turn(1_000, true)], [false, true]);
    }

    #[test]
    fn only_older_waiters_go_first() {
        assert_eq!(after_read(false).yield_step(MS), None);

        let mut turn = after_read(true);
        turn.on_requests(true, 20 * MS);
        assert_eq!(turn.yield_step(20 * MS), Some(YieldStep::SleepUntil(40 * MS)));
        turn.on_requests(false, 40 * MS);
        assert_eq!(turn.yield_step(40 * MS), None);
    }

    #[test]
    fn a_read_during_a_slow_job_decides_about_its_release() {
        let mut turn = Turn::default();
        turn.on_requests(true, MINUTE);
        assert_eq!(turn.yield_step(MINUTE), None, "the head keeps polling");
        assert!(turn.is_owed_elsewhere(false, 2 * MINUTE));

        turn.on_release(2 * MINUTE);
        assert_eq!(turn.yield_step(2 * MINUTE), Some(YieldStep::Read));
        assert!(!turn.is_owed_elsewhere(true, 2 * MINUTE + 500 * MS), "slots change hands often");

        turn.on_requests(false, 2 * MINUTE);
        assert!(!turn.is_owed_elsewhere(false, 3 * MINUTE));
    }

    #[test]
    fn a_yield_ends_if_the_requester_never_takes_the_lock() {
        let mut turn = after_read(true);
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
