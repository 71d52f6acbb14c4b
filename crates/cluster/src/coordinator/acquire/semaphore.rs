//! Acquires any free slot of a semaphore (`docs/design/protocol/lock-types.md`, "Semaphores").
//!
//! Each attempt targets one slot as an ordinary lock. After a refusal, the nodes are queried for
//! free slots.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::LockName;
use redlockd_engine::operations::semaphore::{SemaphoreSlotQuery, SlotAvailability, slot_name};
use redlockd_redis::node::Operation;

use super::attempt::{AttemptResult, FanOutOrder, new_attempt};
use super::context::Acquisition;
use super::request::{AcquireError, AcquireRequest, request_hash};
use super::vote_collector::VoteCollector;
use super::wait_queue::WakeReason;
use crate::coordinator::Coordinator;
use crate::coordinator::fanout::FanOut;

/// The maximum number of semaphore slots that an acquire tries before it reports the semaphore as
/// full.
///
/// Only slots that appear to be free are tried.
const MAX_SLOT_ATTEMPTS: u32 = 4;

/// Chooses the semaphore slot to try first: one known to be free, or otherwise an arbitrary one.
///
/// With a request ID the arbitrary choice is deterministic, so a duplicate request tries the same
/// slot.
pub(super) fn first_slot(
    coordinator: &Coordinator,
    spec: &AcquireRequest,
    freed: Option<u32>,
) -> LockName {
    let known = freed
        .filter(|slot| *slot < spec.slots)
        .or_else(|| coordinator.wait_queues.take_spare(&spec.name, spec.slots));
    if let Some(slot) = known {
        return slot_name(&spec.name, slot);
    }

    let seed = match request_hash(spec) {
        Some(hash) => hash as u64,
        None => coordinator.env.random(),
    };
    // The cast is lossless: the value is below `spec.slots`.
    slot_name(&spec.name, (seed % u64::from(spec.slots)) as u32)
}

/// Marks a "lock is held" failure as inconclusive, because other semaphore slots might be free.
pub(super) fn as_one_slot(mut result: AttemptResult) -> AttemptResult {
    if let Err(AcquireError::Contended { settled, .. }) = &mut result {
        *settled = false;
    }
    result
}

impl Acquisition<'_> {
    /// Tries the slots that the nodes report as free, as long as the latest `result` has found its
    /// slot taken. Updates `collector` to that of the last attempt.
    pub(super) async fn try_other_slots(
        &mut self,
        collector: &mut Arc<VoteCollector>,
        result: AttemptResult,
    ) -> AttemptResult {
        let Self { coordinator, spec, .. } = *self;
        let mut result = as_one_slot(result);
        for _ in 0..MAX_SLOT_ATTEMPTS {
            let Err(AcquireError::Contended { settled, retry_after, .. }) = &mut result else {
                return result;
            };

            let slot = match query_slots(coordinator, spec).await {
                SlotAvailability::Ours(slot) => slot,
                // Truncating the random number is harmless, because there are few slots.
                SlotAvailability::Free(free) => {
                    free[coordinator.env.random() as usize % free.len()]
                }
                SlotAvailability::Full(ms) => {
                    *settled = true;
                    *retry_after = ms.map_or(*retry_after, Duration::from_millis);
                    return result;
                }
                SlotAvailability::Split | SlotAvailability::NoQuorum(_) => return result,
            };

            *collector = self.new_slot_attempt(slot);
            result = as_one_slot(self.run_attempt(collector).await);
        }
        result
    }

    pub(super) fn new_slot_attempt(&self, slot: u32) -> Arc<VoteCollector> {
        let name = slot_name(&self.spec.name, slot);
        new_attempt(self.coordinator, self.spec, name, FanOutOrder::AllAtOnce)
    }
}

/// Reads the free slots in the background, and offers them to the first waiters.
pub(super) fn offer_free_slots(coordinator: &Arc<Coordinator>, spec: &AcquireRequest) {
    let Some(read) = coordinator.wait_queues.queues().begin_slot_read(&spec.name) else { return };
    let (owner, name, slots) = (coordinator.clone(), spec.name.clone(), spec.slots);

    coordinator.tasks.spawn(async move {
        let op = Operation::EstimateSlots { key: owner.key(&name), slots, request: "".into() };
        let SlotAvailability::Free(mut free) = read_slots(&owner, slots, op).await else { return };
        // Shuffle, or all proxies would try the same slots.
        free.sort_by_cached_key(|_| owner.env.random());

        let woken = owner.wait_queues.queues().offer_slots(&name, read, free);
        for waiter in woken {
            waiter.wake(WakeReason::None);
        }
    });
}

pub(super) async fn query_slots(
    coordinator: &Coordinator,
    spec: &AcquireRequest,
) -> SlotAvailability {
    let request = request_hash(spec).map(|hash| format!("{hash:032x}.")).unwrap_or_default().into();
    let key = coordinator.key(&spec.name);

    // A waiter needs the first expiry, and a retry needs the slot of its earlier attempt.
    let op = if spec.wait.is_zero() && !spec.is_retry() && !spec.options.abandon {
        Operation::EstimateSlots { key, slots: spec.slots, request }
    } else {
        Operation::Slots { key, slots: spec.slots, request }
    };
    read_slots(coordinator, spec.slots, op).await
}

async fn read_slots(coordinator: &Coordinator, slots: u32, op: Operation) -> SlotAvailability {
    let fan_out = Arc::new(FanOut::new(SemaphoreSlotQuery::new(coordinator.quorum(), slots)));
    coordinator.broadcast(&fan_out, coordinator.env.now(), op);
    fan_out.answer().await
}
