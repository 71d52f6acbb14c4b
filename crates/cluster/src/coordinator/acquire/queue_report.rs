//! Builds reports of this proxy's wait queues, and fails waiters to break deadlocks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlockd_engine::lease::{LockName, OwnerLabel};
use redlockd_engine::waiting::deadlock::{DeadlockCycle, DeadlockParticipant};
use redlockd_engine::waiting::wait_queue;
use redlockd_engine::waiting::wait_report::{self, MAX_REPORTED_WAITERS};
use tokio::time::Instant;

use super::request::{AcquireRequest, whole_millis};
use super::wait_queue::{LocalWaitQueues, Waiter};

/// How long a caller must wait before its wait queue is reported to other proxies. Shorter waits
/// cause no writes to the nodes.
const REPORT_THRESHOLD: Duration = Duration::from_secs(1);

/// How long a caller that holds other locks must wait before other proxies are notified of its
/// wait.
///
/// The caller's whole wait queue is reported. The time is short because the caller could be
/// deadlocked.
const HOLDER_REPORT_THRESHOLD: Duration = Duration::from_millis(100);

/// The maximum number of waiters that one report lists individually, across all wait queues.
const MAX_TOTAL_REPORTED_WAITERS: usize = 10_000;

/// A snapshot of one wait queue: the lock name, the queue length and the waiters to report.
type QueueSnapshot = (LockName, usize, Vec<Arc<Waiter>>);

impl LocalWaitQueues {
    /// Returns the queues with long-waiting callers, and whether any of those callers could be
    /// deadlocked. `wall_ms` is the current time in Unix milliseconds.
    pub(crate) fn long_waits(
        &self,
        now: Instant,
        wall_ms: u64,
    ) -> (Vec<wait_report::ReportedQueue>, bool) {
        let any_holds_locks = self.holding.load(Ordering::Relaxed) > 0;
        let mut may_deadlock = false;

        let queues = self.snapshot(|first, all| {
            let blocks_others =
                any_holds_locks && all.iter().any(|waiter| may_block_others(&waiter.wakes, now));
            may_deadlock |= blocks_others;
            blocks_others || first.spec.total_wait(now) >= REPORT_THRESHOLD
        });
        (build_report(queues, now, wall_ms), may_deadlock)
    }

    /// Returns a report of all wait queues.
    pub(crate) fn all_waits(&self, now: Instant, wall_ms: u64) -> Vec<wait_report::ReportedQueue> {
        build_report(self.snapshot(|_, _| true), now, wall_ms)
    }

    /// Returns the key and the length of every wait queue.
    pub(crate) fn lengths(&self) -> Vec<(LockName, usize)> {
        self.queues().all().map(|(name, waiters)| (name.clone(), waiters.len())).collect()
    }

    /// Copies the wait queues that `is_wanted` selects, so that a report can be built without
    /// holding the mutex.
    fn snapshot(
        &self,
        mut is_wanted: impl FnMut(&Waiter, &VecDeque<wait_queue::QueuedWaiter<Arc<Waiter>>>) -> bool,
    ) -> Vec<QueueSnapshot> {
        let queues = self.queues();
        let mut left = MAX_TOTAL_REPORTED_WAITERS;
        let mut found = Vec::new();

        for (name, waiters) in queues.all() {
            let Some(first) = waiters.front() else { continue };
            if left > 0 && is_wanted(&first.wakes, waiters) {
                let all = waiters.iter().map(|waiter| &waiter.wakes).enumerate();
                let reported: Vec<_> = all
                    .filter(|(at, waiter)| *at < MAX_REPORTED_WAITERS || holds_locks(waiter))
                    .map(|(_, waiter)| waiter.clone())
                    .collect();
                left = left.saturating_sub(reported.len());
                found.push((name.clone(), waiters.len(), reported));
            }
        }

        // The map's iteration order is arbitrary. Sort to keep simulations reproducible.
        found.sort_unstable_by(|(one, ..), (other, ..)| one.cmp(other));
        found
    }

    /// Fails the waiter that was chosen to break the deadlock `cycle`.
    pub(crate) fn refuse(&self, victim: &DeadlockParticipant, cycle: &Arc<DeadlockCycle>) {
        let waiters: Vec<_> = self
            .snapshot(|_, _| true)
            .into_iter()
            .filter(|(name, _, _)| *name == victim.wants)
            .flat_map(|(_, _, waiters)| waiters)
            .collect();

        for waiter in &waiters {
            let caller = &waiter.spec.caller;
            let is_victim = caller.holds.contains(&victim.holds) && caller.aborts_on_deadlock;
            if !is_victim {
                continue;
            }

            // A caller who may not see all locks gets only its own part of the cycle.
            let visible_cycle = if caller.sees_all {
                cycle.clone()
            } else {
                Arc::new(DeadlockCycle(vec![victim.clone()]))
            };
            waiter.refuse(visible_cycle);
        }
    }
}

fn holds_locks(waiter: &Waiter) -> bool {
    !waiter.spec.caller.holds.is_empty()
}

fn may_block_others(waiter: &Waiter, now: Instant) -> bool {
    holds_locks(waiter) && waiter.spec.total_wait(now) >= HOLDER_REPORT_THRESHOLD
}

fn build_report(
    queues: Vec<QueueSnapshot>,
    now: Instant,
    wall_ms: u64,
) -> Vec<wait_report::ReportedQueue> {
    queues
        .into_iter()
        .map(|(name, length, reported)| wait_report::ReportedQueue {
            name,
            waiters: u32::try_from(length).unwrap_or(u32::MAX),
            first: reported.iter().map(|waiter| report_waiter(waiter, now, wall_ms)).collect(),
        })
        .collect()
}

fn report_waiter(waiter: &Waiter, now: Instant, wall_ms: u64) -> wait_report::ReportedWaiter {
    let AcquireRequest { owner, received, wait, mode, slots, caller, .. } = &waiter.spec;
    let waited = waiter.spec.total_wait(now);
    let wait_left = wait.saturating_sub(now.saturating_duration_since(*received));

    wait_report::ReportedWaiter {
        owner: owner.as_ref().map_or("", OwnerLabel::as_str).to_owned(),
        since_ms: wall_ms.saturating_sub(whole_millis(waited)),
        waited_ms: whole_millis(waited),
        wait_left_ms: whole_millis(wait_left + waiter.spec.options.further_wait),
        mode: *mode,
        any_slot: *slots > 1,
        aborts_on_deadlock: caller.aborts_on_deadlock,
        holds: caller.holds.clone(),
    }
}
