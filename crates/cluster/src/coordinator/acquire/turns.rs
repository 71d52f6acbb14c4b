//! Tracks this proxy's [`Turn`] at each lock whose releases other proxies receive.

use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use redlockd_engine::lease::LockName;
use redlockd_engine::operations::semaphore::slot_of;
use redlockd_engine::waiting::turn::{Turn, YieldStep};
use rustc_hash::FxBuildHasher;
use tokio::time::Instant;

/// The maximum number of tracked locks. The least recently released one starts a new turn.
const MAX_LOCKS: NonZeroUsize = NonZeroUsize::new(16_384).expect("the capacity is non-zero");

/// The turns by lock name. A lock without an entry is at the start of a turn.
pub(crate) struct Turns {
    turns: Mutex<LruCache<LockName, Turn, FxBuildHasher>>,
    handover_limit: u32,
    /// The instant from which the times in a [`Turn`] count.
    pub(super) epoch: Instant,
}

impl Turns {
    pub(crate) fn new(handover_limit: u32, now: Instant) -> Self {
        // A cache created with a bound would allocate its full capacity up front.
        let mut turns = LruCache::unbounded_with_hasher(FxBuildHasher);
        turns.resize(MAX_LOCKS);
        Self { turns: Mutex::new(turns), handover_limit, epoch: now }
    }

    /// Returns whether a release after `grants` consecutive grants ends the turn.
    pub(crate) fn ends_after(&self, name: &LockName, grants: u32) -> bool {
        match self.turns.lock().peek(name) {
            Some(turn) => turn.ends_after(grants, self.handover_limit),
            None => grants > self.handover_limit,
        }
    }

    /// Records a release after `grants` consecutive grants, which another proxy has received.
    pub(crate) fn on_own_release(&self, name: &LockName, grants: u32, now: Instant) {
        let now = now - self.epoch;
        let mut turns = self.turns.lock();
        let turn = turns.get_or_insert_mut(name.clone(), Turn::default);
        let has_ended = turn.on_own_release(grants, self.handover_limit, now);

        // Each slot counts its own grants, but its waiters queue under the semaphore's name.
        if has_ended
            && let Some((semaphore, _)) = slot_of(name.as_str())
            && let Ok(semaphore) = LockName::new(semaphore)
        {
            turns.get_or_insert_mut(semaphore, Turn::default).end(now);
        }
    }

    /// Stops tracking a lock for which no other proxy waits.
    pub(crate) fn forget(&self, name: &LockName) {
        self.turns.lock().pop(name);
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
