//! Remembers semaphore slots that this proxy released while no local waiter wanted them.
//!
//! The next caller tries such a slot first, because a random slot would often be taken. This is
//! only a hint: the nodes decide who gets a slot.

use std::collections::HashMap;

use crate::keyspace::semaphore_slot_names::MAX_SLOTS;
use crate::lease::LockName;

/// The maximum number of semaphores whose free slots are cached. Exceeding it clears the whole
/// cache.
///
/// A full cache uses about a megabyte.
const MAX_SEMAPHORES: usize = 4_096;

/// A bitmap with one bit per semaphore slot.
type SlotBitmap = [u64; (MAX_SLOTS as usize).div_ceil(64)];

/// A cache of semaphore slots that this proxy released and that are probably still free.
///
/// Only recently requested semaphores are tracked, and plain locks are not.
#[derive(Debug, Default)]
pub(crate) struct SemaphoreSlotCache(HashMap<LockName, SlotBitmap>);

impl SemaphoreSlotCache {
    /// Returns whether no semaphore is tracked.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Remembers that a slot of a tracked semaphore was released and is probably free.
    ///
    /// Slot 0 is ignored, because it is also the plain lock of the same name, which other callers
    /// may be about to acquire.
    pub(crate) fn put(&mut self, semaphore: &LockName, slot: u32) {
        if slot == 0 {
            return;
        }
        if let Some(slots) = self.0.get_mut(semaphore) {
            slots[slot as usize / 64] |= 1 << (slot % 64);
        }
    }

    /// Removes and returns the semaphore's lowest cached slot, if it is below `slots`.
    ///
    /// Starts tracking the semaphore if it is new.
    pub(crate) fn take(&mut self, semaphore: &LockName, slots: u32) -> Option<u32> {
        let Some(known) = self.0.get_mut(semaphore) else {
            if self.0.len() >= MAX_SEMAPHORES {
                self.0.clear();
            }
            self.0.insert(semaphore.clone(), SlotBitmap::default());
            return None;
        };

        let (part, bits) = known.iter_mut().enumerate().find(|(_, bits)| **bits != 0)?;
        let slot = part as u32 * 64 + bits.trailing_zeros();
        // If the lowest spare slot is out of this caller's range, so are all others.
        if slot >= slots {
            return None;
        }

        *bits &= !(1 << (slot % 64));
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_slot_is_taken_once_by_a_caller_that_accepts_it() {
        let (mut spares, [a, b]) =
            (SemaphoreSlotCache::default(), ["a", "b"].map(|name| LockName::new(name).unwrap()));
        spares.put(&a, 3);
        assert!(spares.is_empty(), "the semaphore has never been requested");
        assert_eq!(spares.take(&a, 1_000), None);
        [999, 64, 0, 3, 3].into_iter().for_each(|slot| spares.put(&a, slot));
        assert_eq!(spares.take(&b, 1_000), None);
        let slots = [3, 4, 64, 65, 999, 1_000, 1_000];
        assert_eq!(
            slots.map(|slots| spares.take(&a, slots)),
            [None, Some(3), None, Some(64), None, Some(999), None]
        );
    }

    #[test]
    fn the_number_of_tracked_semaphores_is_bounded() {
        let mut spares = SemaphoreSlotCache::default();
        for number in 0..3 * MAX_SEMAPHORES {
            spares.take(&LockName::new(&format!("{number}")).unwrap(), 2);
            assert!((1..=MAX_SEMAPHORES).contains(&spares.0.len()));
        }
    }
}
