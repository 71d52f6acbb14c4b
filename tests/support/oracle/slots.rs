//! Checks that a semaphore has no more holders than the largest requested slot count
//! (`docs/lock-types.md`).
//!
//! The `exclusion` check limits each slot to one holder, so this check only verifies that every
//! granted slot is within its request's range.

use super::Violation;
use super::history::{History, SlotGrant};

pub(super) fn check(history: &History) -> Vec<Violation> {
    let is_one = |slot: &SlotGrant| {
        let name = &history.leases[slot.lease].name;
        *name == slot.semaphore
            || (1..slot.slots).any(|number| *name == format!("{}#{number}", slot.semaphore))
    };
    let beyond = |slot: &&SlotGrant| !is_one(slot);
    let violation = |slot: &SlotGrant| Violation {
        invariant: "slots",
        what: format!(
            "{} wanted one of {} slots of {}, and got {}",
            history.leases[slot.lease].client,
            slot.slots,
            slot.semaphore,
            history.leases[slot.lease].name
        ),
    };
    history.slots.iter().filter(beyond).map(violation).collect()
}
