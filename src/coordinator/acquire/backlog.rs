//! Callers wait for room *before* their attempts begin. In the nodes' mailboxes the time for their votes would run out, and all that was done for them
//! be undone: the more callers, the fewer locks.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use crate::coordinator::Coordinator;
use crate::engine::backlog::{Backlog, ROOM, weight};

use super::grant::Grant;
use super::spec::{AcquireFailure, AcquireSpec};

/// The room for the attempts of a coordinator, and who waits for it.
pub(in crate::coordinator) struct Attempts {
    room: Semaphore,
    backlog: Mutex<Backlog>,
}

impl Default for Attempts {
    fn default() -> Self {
        Self { room: Semaphore::new(ROOM as usize), backlog: Mutex::default() }
    }
}

impl Attempts {
    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// In the backlog until it is dropped.
struct Waits<'a> {
    attempts: &'a Attempts,
    weight: u32,
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.attempts.backlog().leave(self.weight);
    }
}

/// Room for an attempt, until it is dropped; `None`: the caller is gone.
pub(super) async fn room<'a>(
    coordinator: &'a Coordinator,
    spec: &AcquireSpec,
    answer: &mut oneshot::Sender<Result<Grant, AcquireFailure>>,
) -> Option<Result<SemaphorePermit<'a>, AcquireFailure>> {
    let weight = weight(spec.ttl);
    if let Ok(room) = coordinator.attempts.room.try_acquire_many(weight) {
        return Some(Ok(room));
    }
    tokio::select! {
        biased;
        () = answer.closed() => None,
        room = Box::pin(await_room(coordinator, spec, weight)) => Some(room),
    }
}

async fn await_room<'a>(
    coordinator: &'a Coordinator,
    spec: &AcquireSpec,
    weight: u32,
) -> Result<SemaphorePermit<'a>, AcquireFailure> {
    let (attempts, began) = (&coordinator.attempts, coordinator.now());
    let left = spec.deadline.map(|deadline| deadline.saturating_duration_since(began));
    let before = attempts.backlog().join(weight, left).map_err(|expected| AcquireFailure::Overloaded { expected })?;
    let _waits = Waits { attempts, weight };
    tokio::select! {
        biased;
        () = coordinator.deadline(spec.deadline) => Err(AcquireFailure::Deadline),
        // It is never closed.
        Ok(room) = attempts.room.acquire_many(weight) => {
            attempts.backlog().served(before, coordinator.now() - began);
            Ok(room)
        }
    }
}
