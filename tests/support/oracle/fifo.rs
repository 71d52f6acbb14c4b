//! Checks that each proxy grants a lock to its waiters in arrival order
//! (`docs/design/protocol/wait-queues.md`, "Queueing at the proxy").
//!
//! Shared waiters may be granted in any order among themselves. A semaphore waiter may occasionally
//! be overtaken, because several waiters can have attempts in flight.

use super::Violation;
use super::history::{History, Wait};

/// How often a semaphore waiter may be overtaken, per slot. A starved waiter far exceeds this.
const MAX_OVERTAKES_PER_SLOT: usize = 5;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let has_overtaken = |later: &Wait, earlier: &Wait| {
        later.got.is_some_and(|got| {
            earlier.joined < later.joined && earlier.left.is_none_or(|left| left > got)
        }) && later.queue == earlier.queue
            && later.slot < earlier.slots
            && !(earlier.shared && later.shared)
    };

    let was_overtaken = |earlier: &Wait| {
        let mut others = history.waits.iter().filter(|later| has_overtaken(later, earlier));
        let later = others.nth(if earlier.slots > 1 {
            MAX_OVERTAKES_PER_SLOT * earlier.slots as usize
        } else {
            0
        })?;

        Some(Violation {
            invariant: "fifo",
            what: format!(
                "{}: {}, queued since {:?}, got the lock at {:?}, and {}, queued since {:?}, still waited",
                later.queue, later.client, later.joined, later.got, earlier.client, earlier.joined
            ),
        })
    };

    history.waits.iter().filter_map(was_overtaken).collect()
}
