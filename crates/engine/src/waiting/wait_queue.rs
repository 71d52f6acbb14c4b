//! Per-lock FIFO wait queues of one proxy. A queue exists only while its lock has waiters.
//!
//! See `docs/design/protocol/wait-queues.md`, "Queueing at the proxy".
//!
//! Normally only the head of a queue may attempt the lock. If the head wants a shared lock, the
//! shared waiters directly behind it are allowed to attempt the lock too.
//!
//! See `docs/design/protocol/lock-types.md`, "Queueing readers and writers".
//!
//! A queue is soft state: it determines who may try next, never who holds a lock. Losing it loses
//! only queue positions.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::semaphore_slot_cache::SemaphoreSlotCache;
use crate::lease::{HoldMode, LockName};

/// The ID of a queued waiter. Tickets are ordered by the start of the wait, and then by arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WaiterTicket {
    since_us: i64,
    number: u64,
}

/// The error returned when a lock's wait queue has reached its maximum length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueFull {
    /// The maximum number of waiters per queue.
    pub waiters: usize,
    /// The estimated wait at the end of the queue. `None` if there is no estimate yet.
    pub expected: Option<Duration>,
}

/// The action to take for a wait queue when its lock is released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReleaseAction<W> {
    /// Pass the released lock directly to this waiter. The waiter now counts as having an attempt
    /// in flight.
    HandOver(W),
    /// Release the lock and wake this waiter. The lock cannot be passed to it directly, because it
    /// has an attempt in flight or wants a shared lock.
    Wake(W),
    /// Release the lock so that other proxies get a chance. This waiter retries unless a waiter at
    /// another proxy is older.
    Yield(W),
    /// Release the lock and wake these shared waiters, which each make their own attempt.
    WakeReaders(Vec<W>),
    /// No waiter wants the released lock or semaphore slot.
    Empty,
}

/// The state of a wait queue at the start of a read of its semaphore's free slots.
#[derive(Clone, Copy, Debug)]
pub struct SlotRead {
    grants: usize,
}

/// The smoothing factor for the moving average of a lock's hold time. The newest sample has a
/// weight of one eighth.
const HOLD_TIME_SMOOTHING: u32 = 8;

/// The maximum number of shared waiters that may attempt a lock together. This limits the burst of
/// requests.
const MAX_SHARED_BATCH: usize = 64;

/// One waiter in a wait queue.
#[derive(Debug)]
pub struct QueuedWaiter<W> {
    ticket: WaiterTicket,
    /// The handle that wakes the waiter.
    pub wakes: W,
    mode: HoldMode,
    /// The number of slots of the requested semaphore. The waiter accepts any one of them. 1 for a
    /// plain lock.
    slots: u32,
    /// Set while the waiter has an acquire attempt in flight, or a released lock is being passed to
    /// it.
    ///
    /// Shared waiters may have several attempts and do not use this flag.
    trying: bool,
    /// A free semaphore slot that the waiter attempts next, from any position in the queue.
    offered: Option<u32>,
}

impl<W> QueuedWaiter<W> {
    fn accepts(&self, slot: u32) -> bool {
        if mutant!("handover-beyond-the-slots") {
            return true;
        }
        slot < self.slots
    }
}

/// The wait queue of one lock.
#[derive(Debug)]
struct WaitQueue<W, N> {
    waiters: VecDeque<QueuedWaiter<W>>,
    /// The time of the last grant to a waiter in this queue.
    last_grant: Option<Duration>,
    /// The moving average of the time between grants.
    mean_hold_time: Option<Duration>,
    last_refusal: Option<N>,
    /// The number of grants to waiters in this queue.
    grants: usize,
}

/// All wait queues of a proxy, by lock name.
///
/// `W` is the handle that wakes a waiter. `N` is the cached reason why a lock is unavailable.
#[derive(Debug)]
pub struct WaitQueues<W, N> {
    /// The maximum number of waiters per queue.
    max_len: usize,
    queues: HashMap<LockName, WaitQueue<W, N>>,
    waiting: usize,
    next: u64,
    spares: SemaphoreSlotCache,
}

impl<W: Clone, N: Clone> WaitQueues<W, N> {
    /// Creates an empty set of queues, each limited to `max_len` waiters.
    pub fn new(max_len: usize) -> Self {
        Self {
            max_len,
            queues: HashMap::new(),
            waiting: 0,
            next: 0,
            spares: SemaphoreSlotCache::default(),
        }
    }

    /// Appends a waiter to the lock's queue. Fails if the queue is full.
    ///
    /// The waiter accepts any of `slots` semaphore slots, and may try immediately if it is the
    /// head.
    pub fn join(
        &mut self,
        name: &LockName,
        wakes: W,
        mode: HoldMode,
        slots: u32,
    ) -> Result<WaiterTicket, QueueFull> {
        self.join_since(name, wakes, (mode, slots), i64::MAX)
    }

    /// Inserts a waiter into the lock's queue, which is ordered by the start of each wait. Fails if
    /// the queue is full.
    ///
    /// `since_us` is the start of this waiter's wait, in microseconds on any monotonic clock. The
    /// waiter goes behind those with the same start time.
    pub fn join_since(
        &mut self,
        name: &LockName,
        wakes: W,
        (mode, slots): (HoldMode, u32),
        since_us: i64,
    ) -> Result<WaiterTicket, QueueFull> {
        if self.len(name) >= self.max_len {
            return Err(QueueFull {
                waiters: self.max_len,
                expected: self.expected_wait(name, self.max_len),
            });
        }

        let ticket = WaiterTicket { since_us, number: self.next };
        self.next += 1;
        self.waiting += 1;

        let queue = self.queues.entry(name.clone()).or_insert_with(|| WaitQueue {
            waiters: VecDeque::new(),
            last_grant: None,
            mean_hold_time: None,
            last_refusal: None,
            grants: 0,
        });
        let position = queue.waiters.partition_point(|waiter| waiter.ticket < ticket);
        // A continued wait must make an attempt, which restores its writer-intent marker.
        if position == 0 {
            queue.last_refusal = None;
        }
        let waiter = QueuedWaiter { ticket, wakes, mode, slots, trying: false, offered: None };
        queue.waiters.insert(position, waiter);
        debug_assert_eq!(queue.position(ticket), Some(position), "a queue is sorted by ticket");

        Ok(ticket)
    }

    /// Removes a waiter from the lock's queue, and returns the waiters to wake.
    ///
    /// These are the new head if the head left, and any others that may now attempt the lock.
    pub fn leave(&mut self, name: &LockName, ticket: WaiterTicket) -> (Option<W>, Vec<W>) {
        let Some(queue) = self.queues.get_mut(name) else { return (None, Vec::new()) };
        let Some(position) = queue.position(ticket) else { return (None, Vec::new()) };

        let was_eligible = queue.eligible_count();
        let was_pending = queue.waiters.remove(position).is_some_and(|waiter| waiter.trying);
        self.waiting -= 1;
        if queue.waiters.is_empty() {
            self.remove_queue(name);
            return (None, Vec::new());
        }

        // Skip waiters that were already eligible, and a new head, which is returned separately.
        let mut skipped = was_eligible;
        if position < was_eligible {
            skipped -= 1;
        }
        if position == 0 {
            skipped = skipped.max(1);
        }
        let others = queue.eligible_from(skipped);
        if position > 0 {
            return (None, others);
        }

        // The result of the head's attempt is unknown, so the cached refusal may be stale.
        if was_pending {
            queue.last_refusal = None;
        }
        (queue.waiters.front().map(|head| head.wakes.clone()), others)
    }

    fn remove_queue(&mut self, name: &LockName) {
        self.queues.remove(name);
        debug_assert_eq!(
            self.queues.is_empty(),
            self.waiting == 0,
            "every waiter is in a queue, and no queue is empty"
        );

        // Free the map's memory after a burst of many different names.
        if self.queues.capacity() > 4 * self.queues.len().max(256) {
            self.queues.shrink_to(2 * self.queues.len());
        }
    }

    /// Records that a waiter got the lock.
    ///
    /// Caches `last_refusal`, the reason why the lock is unavailable, for the waiters behind it.
    /// `now` can come from any monotonic clock.
    pub fn on_grant(
        &mut self,
        name: &LockName,
        ticket: WaiterTicket,
        last_refusal: Option<N>,
        now: Duration,
    ) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        if let Some(last) = queue.last_grant.replace(now) {
            let hold_time = now.saturating_sub(last);
            let mean = match queue.mean_hold_time {
                Some(mean) => (mean * (HOLD_TIME_SMOOTHING - 1) + hold_time) / HOLD_TIME_SMOOTHING,
                None => hold_time,
            };
            queue.mean_hold_time = Some(mean);
        }

        queue.grants += 1;
        queue.finish_attempt(ticket, last_refusal);
    }

    /// Marks the start of a waiter's acquire attempt. Returns `false` if the waiter already has an
    /// attempt in flight, or a released lock is being passed to it.
    pub fn on_try(&mut self, name: &LockName, ticket: WaiterTicket) -> bool {
        let Some(queue) = self.queues.get_mut(name) else { return false };
        // Shared waiters never get a handover, so they can always try.
        if queue.head_is_shared() {
            return true;
        }

        let Some(waiter) = queue.waiter(ticket) else { return false };
        if waiter.trying {
            return false;
        }
        waiter.trying = true;
        true
    }

    /// Records that a waiter's attempt failed, and caches the reason.
    pub fn on_failure(&mut self, name: &LockName, ticket: WaiterTicket, last_refusal: Option<N>) {
        if let Some(queue) = self.queues.get_mut(name) {
            queue.finish_attempt(ticket, last_refusal);
        }
    }

    /// Chooses the next waiter when this proxy releases a lock or semaphore slot.
    ///
    /// `limit_reached` means that this proxy's turn has ended, so other proxies must get a chance.
    pub fn on_release(
        &mut self,
        name: &LockName,
        slot: u32,
        limit_reached: bool,
    ) -> ReleaseAction<W> {
        let next = match self.queues.get_mut(name) {
            Some(queue) => queue.on_release(slot, limit_reached),
            None => ReleaseAction::Empty,
        };
        if matches!(next, ReleaseAction::Empty | ReleaseAction::Wake(_)) {
            self.spares.put(name, slot);
        }
        next
    }

    /// Takes a recently released slot of a semaphore that has `slots` slots, for a caller that is
    /// not queued.
    pub fn take_spare(&mut self, name: &LockName, slots: u32) -> Option<u32> {
        self.spares.take(name, slots)
    }

    /// Assigns an offered or recently released semaphore slot to a queued waiter, and marks the
    /// start of its acquire attempt.
    ///
    /// The waiter can be at any queue position.
    pub fn try_spare(&mut self, name: &LockName, ticket: WaiterTicket) -> Option<u32> {
        let waiter = self.queues.get_mut(name)?.waiter(ticket)?;
        if waiter.slots <= 1 || waiter.trying {
            return None;
        }

        let slot = waiter.offered.take().or_else(|| self.spares.take(name, waiter.slots))?;
        waiter.trying = true;
        Some(slot)
    }

    /// Begins a read of a semaphore's free slots. Returns `None` if no waiter behind the head
    /// could take an offer.
    pub fn begin_slot_read(&self, name: &LockName) -> Option<SlotRead> {
        let queue = self.queues.get(name)?;
        let is_idle = |waiter: &QueuedWaiter<W>| waiter.slots > 1 && !waiter.trying;
        queue.waiters.iter().skip(1).any(is_idle).then_some(SlotRead { grants: queue.grants })
    }

    /// Offers one of the `free` slots to each of the first waiters, and returns those to wake.
    ///
    /// No later waiter gets the share of one that makes its own attempt, or that was granted a slot
    /// during the `read`.
    pub fn offer_slots(&mut self, name: &LockName, read: SlotRead, mut free: Vec<u32>) -> Vec<W> {
        let Some(queue) = self.queues.get_mut(name) else { return Vec::new() };
        let still_free = free.len().saturating_sub(queue.grants.saturating_sub(read.grants));

        let mut woken = Vec::new();
        for waiter in queue.waiters.iter_mut().take(still_free) {
            let Some(index) = free.iter().position(|slot| waiter.accepts(*slot)) else { continue };
            let slot = free.swap_remove(index);
            if waiter.slots > 1 && !waiter.trying {
                waiter.offered = Some(slot);
                woken.push(waiter.wakes.clone());
            }
        }
        woken
    }

    /// Records that the lock might have expired or been released at another proxy. Returns the
    /// first waiter, which must retry.
    pub fn on_freed(&mut self, name: &LockName) -> Option<W> {
        let queue = self.queues.get_mut(name)?;
        queue.last_refusal = None;
        queue.waiters.front().map(|head| head.wakes.clone())
    }

    /// Returns the waiters that may attempt a shared lock together with the head of the queue.
    ///
    /// The head itself is not included.
    pub fn eligible_followers(&self, name: &LockName) -> Vec<W> {
        let Some(queue) = self.queues.get(name) else { return Vec::new() };
        queue.eligible_from(1)
    }

    /// Returns whether the waiter may attempt the lock now.
    pub fn is_eligible(&self, name: &LockName, ticket: WaiterTicket) -> bool {
        // A caller that has left the queue is not blocked by it.
        let Some(queue) = self.queues.get(name) else { return true };
        let Some(position) = queue.position(ticket) else { return true };
        position < queue.eligible_count()
    }

    /// Returns the wake handles of a lock's waiters, in queue order.
    pub fn waiters(&self, name: &LockName) -> impl Iterator<Item = &W> {
        self.queues
            .get(name)
            .into_iter()
            .flat_map(|queue| &queue.waiters)
            .map(|waiter| &waiter.wakes)
    }

    /// Returns the wake handle of the lock's first waiter, if there is one.
    pub fn head(&self, name: &LockName) -> Option<W> {
        self.queues.get(name)?.waiters.front().map(|head| head.wakes.clone())
    }

    /// Returns the cached reason why the lock is unavailable, or `None` if the lock might have
    /// changed since.
    pub fn last_refusal(&self, name: &LockName) -> Option<N> {
        self.queues.get(name)?.last_refusal.clone()
    }

    /// Returns the waiter's queue position, where 0 is the head, or `None` if it is not queued.
    pub fn position(&self, name: &LockName, ticket: WaiterTicket) -> Option<usize> {
        self.queues.get(name)?.position(ticket)
    }

    /// Estimates the wait behind `before` other waiters. Returns `None` until the queue has had two
    /// grants.
    pub fn expected_wait(&self, name: &LockName, before: usize) -> Option<Duration> {
        let hold = self.queues.get(name)?.mean_hold_time?;
        let holders = u32::try_from(before).unwrap_or(u32::MAX).saturating_add(1);
        Some(hold.saturating_mul(holders))
    }

    /// Returns the name and the queue of each lock that has waiters. Each queue is in arrival
    /// order.
    pub fn all(&self) -> impl Iterator<Item = (&LockName, &VecDeque<QueuedWaiter<W>>)> {
        self.queues.iter().map(|(name, queue)| (name, &queue.waiters))
    }

    /// Returns whether there are no waiters and no tracked semaphores.
    pub fn is_idle(&self) -> bool {
        self.waiting == 0 && self.spares.is_empty()
    }

    /// Returns the number of waiters for a lock.
    pub fn len(&self, name: &LockName) -> usize {
        self.queues.get(name).map_or(0, |queue| queue.waiters.len())
    }
}

impl<W: Clone, N> WaitQueue<W, N> {
    /// Returns the wake handles of the eligible waiters, from this queue position on.
    fn eligible_from(&self, position: usize) -> Vec<W> {
        let eligible = self.waiters.iter().take(self.eligible_count());
        eligible.skip(position).map(|waiter| waiter.wakes.clone()).collect()
    }

    fn on_release(&mut self, slot: u32, limit_reached: bool) -> ReleaseAction<W> {
        self.last_refusal = None;
        if slot == 0 && self.head_is_shared() {
            return ReleaseAction::WakeReaders(self.eligible_from(0));
        }

        let Some(successor) = self.successor(slot) else { return ReleaseAction::Empty };
        let wakes = successor.wakes.clone();

        // A handover and an attempt in flight have different values, which could split the nodes.
        // A shared waiter makes its own attempt once it is eligible.
        if successor.trying || successor.mode == HoldMode::Shared {
            return ReleaseAction::Wake(wakes);
        }
        if limit_reached {
            return ReleaseAction::Yield(wakes);
        }

        successor.trying = true;
        ReleaseAction::HandOver(wakes)
    }

    /// Returns the waiter that should get the released semaphore slot `slot`.
    ///
    /// This is the first waiter that accepts the slot and has no attempt in flight, or else the
    /// first that accepts it. A waiter that accepts only this slot is never skipped.
    fn successor(&mut self, slot: u32) -> Option<&mut QueuedWaiter<W>> {
        if mutant!("handover-to-the-last-waiter") {
            return self.waiters.back_mut();
        }

        let first = self.waiters.iter().position(|waiter| waiter.accepts(slot))?;
        let mut others =
            self.waiters.iter().enumerate().skip(first).filter(|(_, waiter)| waiter.accepts(slot));
        let successor = others.find(|(_, waiter)| !waiter.trying || waiter.slots == 1);
        let position = successor.map_or(first, |(position, _)| position);
        self.waiters.get_mut(position)
    }
}

impl<W, N> WaitQueue<W, N> {
    fn position(&self, ticket: WaiterTicket) -> Option<usize> {
        // The queue is sorted by ticket.
        self.waiters.binary_search_by_key(&ticket, |waiter| waiter.ticket).ok()
    }

    fn waiter(&mut self, ticket: WaiterTicket) -> Option<&mut QueuedWaiter<W>> {
        let position = self.position(ticket)?;
        self.waiters.get_mut(position)
    }

    fn finish_attempt(&mut self, ticket: WaiterTicket, last_refusal: Option<N>) {
        self.last_refusal = last_refusal;
        if let Some(waiter) = self.waiter(ticket) {
            waiter.trying = false;
        }
    }

    /// Returns whether the first waiter in the queue wants a shared lock.
    fn head_is_shared(&self) -> bool {
        self.waiters.front().is_some_and(|head| head.mode == HoldMode::Shared)
    }

    /// Returns the number of waiters at the front that may attempt the lock now.
    fn eligible_count(&self) -> usize {
        // Most queues have no shared waiters, so check the head first.
        if !self.head_is_shared() {
            return self.waiters.len().min(1);
        }

        let batch = self.waiters.iter().take(MAX_SHARED_BATCH);
        batch.take_while(|waiter| waiter.mode == HoldMode::Shared).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LONGEST: usize = 3;

    impl<W, N> WaitQueues<W, N> {
        fn is_empty(&self) -> bool {
            self.waiting == 0 && self.queues.is_empty()
        }
    }

    /// Returns the result of a `leave` that wakes no waiter.
    fn no_wakeups<W>() -> (Option<W>, Vec<W>) {
        (None, Vec::new())
    }

    fn name(text: &str) -> LockName {
        LockName::new(text).unwrap()
    }

    #[test]
    fn the_next_waiter_becomes_the_head() {
        let mut queues = WaitQueues::<_, ()>::new(LONGEST);
        let a = name("a");
        let [first, second, third] =
            [1, 2, 3].map(|who| queues.join(&a, who, HoldMode::Exclusive, 1).unwrap());
        assert_eq!(
            [first, second, third].map(|ticket| queues.position(&a, ticket)),
            [Some(0), Some(1), Some(2)]
        );
        assert_eq!(queues.leave(&a, second), no_wakeups(), "there is no new head");
        assert_eq!(queues.leave(&a, second), no_wakeups(), "the waiter has already left");
        assert_eq!(queues.leave(&a, first), (Some(3), vec![]));
        assert_eq!(queues.position(&a, third), Some(0));
        assert_eq!(queues.leave(&a, third), no_wakeups());
        assert!(queues.is_empty());
    }

    #[test]
    fn a_waiter_that_continues_an_earlier_wait_keeps_its_place() {
        let mut queues = WaitQueues::<_, ()>::new(4);
        let a = name("a");
        for (who, since_us) in [(1, 20), (2, 40), (3, -5), (4, 20)] {
            queues.join_since(&a, who, (HoldMode::Exclusive, 1), since_us).unwrap();
        }
        assert_eq!(Vec::from_iter(queues.waiters(&a).copied()), [3, 1, 4, 2]);
        assert_eq!(queues.on_release(&a, 0, false), ReleaseAction::HandOver(3));
    }

    #[test]
    fn queues_are_bounded() {
        let mut queues = WaitQueues::<_, ()>::new(LONGEST);
        let [a, b] = ["a", "b"].map(name);
        (0..3).for_each(|who| assert!(queues.join(&a, who, HoldMode::Exclusive, 1).is_ok()));
        assert_eq!(
            queues.join(&a, 9, HoldMode::Exclusive, 1),
            Err(QueueFull { waiters: 3, expected: None })
        );
        (0..2).for_each(|who| assert!(queues.join(&b, who, HoldMode::Exclusive, 1).is_ok()));
        assert_eq!((queues.len(&a), queues.len(&b), queues.waiting), (3, 2, 5));
    }

    #[test]
    fn the_last_refusal_is_cached_until_the_lock_changes() {
        let mut queues = WaitQueues::new(LONGEST);
        let a = name("a");
        let [first, second] =
            [1, 2].map(|who| queues.join(&a, who, HoldMode::Exclusive, 1).unwrap());
        assert_eq!(queues.last_refusal(&a), None);
        queues.on_failure(&a, first, Some("held"));
        assert_eq!(queues.last_refusal(&a), Some("held"));
        assert_eq!(queues.on_release(&a, 0, false), ReleaseAction::HandOver(1));
        assert_eq!(queues.last_refusal(&a), None);
        queues.on_grant(&a, first, Some("ours"), Duration::ZERO);
        assert_eq!(queues.leave(&a, first), (Some(2), vec![]));
        assert_eq!(queues.last_refusal(&a), Some("ours"), "for the new head");
        assert_eq!(queues.on_freed(&a), Some(2));
        assert_eq!(queues.last_refusal(&a), None);
        queues.on_failure(&a, second, None);
        assert_eq!(queues.last_refusal(&a), None);
        assert_eq!(queues.on_release(&name("b"), 0, false), ReleaseAction::Empty);
    }

    #[test]
    fn a_waiter_that_joins_at_the_head_clears_the_last_refusal() {
        let mut queues = WaitQueues::new(LONGEST);
        let a = name("a");
        let exclusive = (HoldMode::Exclusive, 1);
        let head = queues.join_since(&a, "head", exclusive, 20).unwrap();
        queues.on_failure(&a, head, Some("held"));

        queues.join_since(&a, "younger", exclusive, 30).unwrap();
        assert_eq!(queues.last_refusal(&a), Some("held"));
        queues.join_since(&a, "older", exclusive, 10).unwrap();
        assert_eq!(queues.last_refusal(&a), None);
    }

    #[test]
    fn the_head_yields_at_the_handover_limit() {
        let mut queues = WaitQueues::<_, ()>::new(LONGEST);
        let a = name("a");
        let head = queues.join(&a, 1, HoldMode::Exclusive, 1).unwrap();
        assert_eq!(queues.on_release(&a, 0, true), ReleaseAction::Yield(1));
        assert!(queues.on_try(&a, head), "the head makes its own attempt");
        assert_eq!(queues.on_release(&a, 0, true), ReleaseAction::Wake(1));
    }

    #[test]
    fn a_head_that_leaves_during_an_attempt_clears_the_last_refusal() {
        let mut queues = WaitQueues::new(LONGEST);
        let a = name("a");
        let [first, second, _] =
            [1, 2, 3].map(|who| queues.join(&a, who, HoldMode::Exclusive, 1).unwrap());
        queues.on_failure(&a, first, Some("held"));
        assert!(queues.on_try(&a, first));
        queues.leave(&a, first);
        assert_eq!(queues.last_refusal(&a), None);
        queues.on_grant(&a, second, Some("ours"), Duration::ZERO);
        queues.leave(&a, second);
        assert_eq!(queues.last_refusal(&a), Some("ours"));
    }

    #[test]
    fn a_slot_goes_to_the_first_idle_waiter_that_accepts_it() {
        let mut queues = WaitQueues::<_, ()>::new(LONGEST);
        let a = name("a");
        let [two, three, _] =
            [2, 3, 1].map(|slots| queues.join(&a, slots, HoldMode::Exclusive, slots).unwrap());
        assert_eq!(
            queues.on_release(&a, 3, false),
            ReleaseAction::Empty,
            "no waiter accepts slot 3"
        );
        assert_eq!(queues.on_release(&a, 2, false), ReleaseAction::HandOver(3));
        assert_eq!(
            [1, 1].map(|slot| queues.on_release(&a, slot, false)),
            [ReleaseAction::HandOver(2), ReleaseAction::Wake(2)]
        );
        assert_eq!(
            [0, 0].map(|slot| queues.on_release(&a, slot, false)),
            [ReleaseAction::HandOver(1), ReleaseAction::Wake(1)]
        );
        queues.on_failure(&a, two, None);
        queues.on_grant(&a, three, None, Duration::ZERO);
        assert_eq!(queues.on_release(&a, 1, true), ReleaseAction::Yield(2));
    }

    #[test]
    fn a_shared_waiter_behind_a_semaphore_waiter_gets_no_handover() {
        let mut queues = WaitQueues::<_, ()>::new(LONGEST);
        let a = name("a");
        let head = queues.join(&a, 1, HoldMode::Exclusive, 2).unwrap();
        queues.join(&a, 2, HoldMode::Shared, 1).unwrap();
        assert!(queues.on_try(&a, head));
        assert_eq!(queues.on_release(&a, 0, false), ReleaseAction::Wake(2));
    }

    /// Otherwise a burst of callers would enter a semaphore with free slots one at a time.
    #[test]
    fn the_next_caller_tries_a_spare_slot() {
        let mut queues = WaitQueues::<_, ()>::new(LONGEST);
        let a = name("a");
        assert_eq!(queues.take_spare(&a, 3), None, "the first request registers the semaphore");
        [1, 2]
            .into_iter()
            .for_each(|slot| assert_eq!(queues.on_release(&a, slot, false), ReleaseAction::Empty));
        let [first, second, plain] =
            [3, 3, 1].map(|slots| queues.join(&a, slots, HoldMode::Exclusive, slots).unwrap());
        assert_eq!(
            [second, first, first, plain].map(|who| queues.try_spare(&a, who)),
            [Some(1), Some(2), None, None]
        );
        assert!(!queues.on_try(&a, second), "the waiter has an attempt in flight");
        assert_eq!(queues.on_release(&a, 2, false), ReleaseAction::Wake(3));
        queues.on_failure(&a, first, None);
        assert_eq!(queues.try_spare(&a, first), Some(2));
        queues.on_failure(&a, second, None);
        queues.on_release(&a, 0, false);
        assert_eq!(queues.try_spare(&a, second), None, "slot 0 is never a spare");
    }

    #[test]
    fn free_slots_are_offered_only_to_the_waiters_whose_turn_it_is() {
        let mut queues = WaitQueues::<_, ()>::new(10);
        let a = name("a");
        let [granted, trying, plain, few, many, late] = [9, 8, 1, 3, 7, 6]
            .map(|slots| queues.join(&a, slots, HoldMode::Exclusive, slots).unwrap());
        let read = queues.begin_slot_read(&a).unwrap();
        queues.on_grant(&a, granted, None, Duration::ZERO);
        queues.leave(&a, granted);
        assert!(queues.on_try(&a, trying));

        assert_eq!(queues.offer_slots(&a, read, vec![5, 0, 2, 4, 3]), [3, 7]);
        assert_eq!(
            [plain, few, many, late].map(|who| queues.try_spare(&a, who)),
            [None, Some(2), Some(3), None]
        );
    }

    #[test]
    fn shared_waiters_try_together_but_do_not_overtake_an_exclusive_waiter() {
        use HoldMode::Shared;
        let mut queues = WaitQueues::<_, ()>::new(200);
        let a = name("a");
        let modes = [HoldMode::Exclusive, Shared, Shared, HoldMode::Exclusive, Shared];
        let tickets: Vec<WaiterTicket> =
            (0..).zip(modes).map(|(who, mode)| queues.join(&a, who, mode, 1).unwrap()).collect();
        let eligible_count = |queues: &WaitQueues<_, ()>| -> Vec<usize> {
            (0..5).filter(|who| queues.is_eligible(&a, tickets[*who])).collect()
        };
        assert_eq!(eligible_count(&queues), [0]);
        assert_eq!(queues.leave(&a, tickets[0]), (Some(1), vec![2]));
        assert_eq!(
            (eligible_count(&queues), queues.eligible_followers(&a)),
            (vec![0, 1, 2], vec![2]),
            "a caller that has left is eligible"
        );
        assert_eq!(queues.on_release(&a, 0, false), ReleaseAction::WakeReaders(vec![1, 2]));
        assert!(
            [1, 1, 2].into_iter().all(|who| queues.on_try(&a, tickets[who])),
            "each shared waiter makes its own attempt"
        );
        assert_eq!(
            queues.leave(&a, tickets[3]),
            (None, vec![4]),
            "the exclusive waiter ahead has left"
        );
        assert_eq!(queues.leave(&a, tickets[1]), (Some(2), vec![]));
        assert_eq!(queues.leave(&a, tickets[2]), (Some(4), vec![]));
        assert_eq!(queues.leave(&a, tickets[4]), no_wakeups());
        (0..100).for_each(|who| assert!(queues.join(&a, who, Shared, 1).is_ok()));
        assert_eq!(queues.eligible_followers(&a).len(), MAX_SHARED_BATCH - 1);
    }

    /// A waiter with an attempt in flight never gets a handover.
    ///
    /// See `docs/design/protocol/wait-queues.md`, "Handover".
    #[test]
    fn a_waiter_with_an_attempt_in_flight_gets_no_handover() {
        let mut queues = WaitQueues::<_, ()>::new(LONGEST);
        let a = name("a");
        let first = queues.join(&a, 1, HoldMode::Exclusive, 1).unwrap();
        assert!(queues.on_try(&a, first));
        assert!(!queues.on_try(&a, first));
        assert_eq!(queues.on_release(&a, 0, false), ReleaseAction::Wake(1));
        queues.on_failure(&a, first, None);
        assert_eq!(queues.on_release(&a, 0, false), ReleaseAction::HandOver(1));
        assert_eq!(
            queues.on_release(&a, 0, false),
            ReleaseAction::Wake(1),
            "the handover counts as an attempt"
        );
        queues.join(&a, 2, HoldMode::Exclusive, 1).unwrap();
        assert_eq!(queues.leave(&a, first), (Some(2), vec![]));
        assert_eq!(queues.on_release(&a, 0, false), ReleaseAction::HandOver(2));
    }

    #[test]
    fn the_expected_wait_is_a_mean_of_the_last_hold_times() {
        let mut queues = WaitQueues::<_, ()>::new(100);
        let a = name("a");
        let head = queues.join(&a, 0, HoldMode::Exclusive, 1).unwrap();
        (1..50).for_each(|who| assert!(queues.join(&a, who, HoldMode::Exclusive, 1).is_ok()));
        assert_eq!(queues.expected_wait(&a, 0), None);
        (0..=10).for_each(|grant| {
            queues.on_grant(&a, head, Some(()), Duration::from_millis(20 * grant))
        });
        assert_eq!(queues.expected_wait(&a, 0), Some(Duration::from_millis(20)));
        assert_eq!(queues.expected_wait(&a, 9), Some(Duration::from_millis(200)));
        queues.on_grant(&a, head, Some(()), Duration::from_millis(200 + 100));
        assert_eq!(
            queues.expected_wait(&a, 0),
            Some(Duration::from_millis(30)),
            "the mean moves by an eighth of the difference"
        );
    }

    /// Compares the queues with a plain list of all waiters.
    #[test]
    fn queues_are_fifo_and_empty_after_any_joins_and_leaves() {
        let steps = prop::collection::vec((0_usize..4, any::<bool>(), 0_usize..20), 1..200);
        proptest!(|(steps in steps)| {
            let mut queues = WaitQueues::<_, ()>::new(LONGEST);
            let names = ["a", "b", "c", "d"].map(name);
            let mut all: Vec<(usize, WaiterTicket)> = Vec::new();
            for (at, joins, which) in steps {
                let of = |all: &[(usize, WaiterTicket)], at: usize| -> Vec<WaiterTicket> {
                    all.iter().filter(|(name, _)| *name == at).map(|(_, ticket)| *ticket).collect()
                };
                if joins {
                    let fits = of(&all, at).len() < LONGEST;
                    let joined = queues.join(&names[at], (), HoldMode::Exclusive, 1);
                    prop_assert_eq!(joined.is_ok(), fits);
                    all.extend(joined.ok().map(|ticket| (at, ticket)));
                } else if !all.is_empty() {
                    let (at, ticket) = all.remove(which % all.len());
                    let was_head = of(&all, at).iter().all(|other| *other > ticket);
                    let (next, _) = queues.leave(&names[at], ticket);
                    prop_assert_eq!(next.is_some(), was_head && !of(&all, at).is_empty());
                }
                for (at, name) in names.iter().enumerate() {
                    for (position, ticket) in of(&all, at).into_iter().enumerate() {
                        prop_assert_eq!(queues.position(name, ticket), Some(position));
                    }
                }
                prop_assert_eq!(queues.waiting, all.len());
            }
            for (at, ticket) in all {
                queues.leave(&names[at], ticket);
            }
            prop_assert!(queues.is_empty());
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_million_names_used_once_leave_nothing() {
        let mut queues = WaitQueues::<_, ()>::new(1);
        for round in 0..10 {
            let waiters: Vec<(LockName, WaiterTicket)> = (0..100_000)
                .map(|number| {
                    let name = name(&format!("{round}/{number}"));
                    let ticket = queues.join(&name, (), HoldMode::Exclusive, 1).unwrap();
                    (name, ticket)
                })
                .collect();
            waiters
                .into_iter()
                .for_each(|(name, ticket)| assert_eq!(queues.leave(&name, ticket), no_wakeups()));
        }
        assert!(queues.is_empty());
        assert!(queues.queues.capacity() < 4_096, "{}", queues.queues.capacity());
    }
}
