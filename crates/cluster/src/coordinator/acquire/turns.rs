//! Tracks this proxy's [`Turn`] at each lock for which other proxies may wait.

use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use redlockd_engine::lease::LockName;
use redlockd_engine::operations::semaphore::slot_of;
use redlockd_engine::waiting::turn::{OwnRelease, Turn, YieldStep, is_read_overdue};
use rustc_hash::FxBuildHasher;
use tokio::time::Instant;

/// The maximum number of tracked locks. The least recently released one starts a new turn.
const MAX_LOCKS: NonZeroUsize = NonZeroUsize::new(16_384).expect("the capacity is non-zero");

/// The maximum number of locks whose unannounced grants are counted. They have their own cache, so
/// that many uncontended names displace no turn.
const MAX_COUNTED_LOCKS: NonZeroUsize = NonZeroUsize::new(1_024).expect("the capacity is non-zero");

/// The turns by lock name. A lock without an entry is at the start of a turn.
pub(crate) struct Turns {
    turns: Mutex<LruCache<LockName, Turn, FxBuildHasher>>,
    /// The grants to waiters since another proxy received a wake-up, or since an overdue read.
    unannounced: Mutex<LruCache<LockName, u32, FxBuildHasher>>,
    handover_limit: u32,
    /// The instant from which the times in a [`Turn`] count.
    pub(super) epoch: Instant,
}

impl Turns {
    pub(crate) fn new(handover_limit: u32, now: Instant) -> Self {
        // A cache created with a bound would allocate its full capacity up front.
        let mut turns = LruCache::unbounded_with_hasher(FxBuildHasher);
        turns.resize(MAX_LOCKS);
        let unannounced = Mutex::new(LruCache::with_hasher(MAX_COUNTED_LOCKS, FxBuildHasher));
        Self { turns: Mutex::new(turns), unannounced, handover_limit, epoch: now }
    }

    /// Returns whether a release at `now`, after `grants` consecutive grants, must be no handover.
    pub(crate) fn ends_after(&self, name: &LockName, grants: u32, now: Instant) -> bool {
        let turns = self.turns.lock();
        if turns.is_empty() {
            return grants > self.handover_limit;
        }

        let now = now - self.epoch;
        let has_ended = match turns.peek(name) {
            Some(turn) => {
                turn.ends_after(grants, self.handover_limit) || turn.is_owed_elsewhere(false, now)
            }
            None => grants > self.handover_limit,
        };
        let semaphore = semaphore_of(name).and_then(|semaphore| turns.peek(&semaphore));
        has_ended || semaphore.is_some_and(|turn| turn.is_owed_elsewhere(true, now))
    }

    /// Returns whether another proxy has an older waiter for `name` or its semaphore.
    pub(crate) fn has_requester(&self, name: &LockName) -> bool {
        let turns = self.turns.lock();
        let has_requester = |name: &LockName| turns.peek(name).is_some_and(Turn::has_requester);
        has_requester(name) || semaphore_of(name).as_ref().is_some_and(has_requester)
    }

    /// Counts an exclusive grant to a waiter. Returns whether to read the turn requests now.
    pub(super) fn count_grant(&self, name: &LockName, slots: u32) -> bool {
        let mut unannounced = self.unannounced.lock();
        let grants = unannounced.get_or_insert_mut(name.clone(), || 0);
        let is_overdue = is_read_overdue(*grants + 1, slots, self.handover_limit);
        *grants = if is_overdue { 0 } else { *grants + 1 };
        is_overdue
    }

    /// Ends the turn at the next release, because an overdue read has found an older waiter.
    pub(super) fn request(&self, name: &LockName, now: Instant) {
        self.turns.lock().get_or_insert_mut(name.clone(), Turn::default).request(now - self.epoch);
    }

    /// Records a release for which another proxy may be waiting.
    pub(crate) fn on_own_release(&self, name: &LockName, release: OwnRelease, now: Instant) {
        let now = now - self.epoch;
        let semaphore = semaphore_of(name);
        self.unannounced.lock().pop(semaphore.as_ref().unwrap_or(name));

        let mut turns = self.turns.lock();
        let turn = turns.get_or_insert_mut(name.clone(), Turn::default);
        let has_ended = turn.on_own_release(release, semaphore.is_some(), self.handover_limit, now);

        // Each slot counts its own grants, but its waiters queue under the semaphore's name.
        if let Some(semaphore) = semaphore
            && (has_ended || turns.peek(&semaphore).is_some_and(Turn::is_requested))
        {
            turns.get_or_insert_mut(semaphore, Turn::default).end(now);
        }
    }

    /// Records whether a waiter at another proxy is older than the head of the queue for `name`.
    pub(super) fn on_requests(&self, name: &LockName, has_older: bool, now: Instant) {
        let mut turns = self.turns.lock();
        if has_older || turns.contains(name) {
            let turn = turns.get_or_insert_mut(name.clone(), Turn::default);
            turn.on_requests(has_older, now - self.epoch);
        }
    }

    /// Stops tracking a lock whose release has reached no other proxy, unless an overdue read has
    /// just found an older waiter.
    pub(crate) fn forget(&self, name: &LockName) {
        let mut turns = self.turns.lock();
        if !turns.peek(name).is_some_and(Turn::is_requested) {
            turns.pop(name);
        }
    }

    /// Calls `update` with the lock's turn and the time, if the lock is tracked.
    pub(crate) fn update<T>(
        &self,
        name: &LockName,
        now: Instant,
        update: impl FnOnce(&mut Turn, Duration) -> T,
    ) -> Option<T> {
        self.turns.lock().peek_mut(name).map(|turn| update(turn, now - self.epoch))
    }

    /// Returns what a waiter for `name` must do before its next attempt, if anything.
    pub(super) fn yield_step(&self, name: &LockName, now: Instant) -> Option<YieldStep> {
        self.turns.lock().peek(name)?.yield_step(now - self.epoch)
    }
}

/// Returns the name of the semaphore, if `name` is one of its slots above 0.
fn semaphore_of(name: &LockName) -> Option<LockName> {
    let (semaphore, _) = slot_of(name.as_str())?;
    LockName::new(semaphore).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_is_found_during_an_unheard_release_ends_the_next_turn() {
        let (name, now) = (LockName::new("a").unwrap(), Instant::now());
        let turns = Turns::new(16, now);
        turns.request(&name, now);
        turns.forget(&name);
        assert!(turns.ends_after(&name, 1, now));
    }
}
