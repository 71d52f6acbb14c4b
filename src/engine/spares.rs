//! Slots of semaphores that were given back at this proxy when nobody here waited for one: whoever comes next tries one of them first, where a slot
//! taken at random would often be somebody's. A hint like any other: the nodes decide.

use std::collections::HashMap;

use super::lease::LockName;
use super::slots::MAX_SLOTS;

/// The most semaphores that are remembered: about a megabyte. With one more all are forgotten, and learnt anew.
const MAX_SEMAPHORES: usize = 4_096;

/// A bit for each slot.
type Slots = [u64; (MAX_SLOTS as usize).div_ceil(64)];

/// Of all semaphores that were asked for of late. Names without slots are none: they cost nothing here.
#[derive(Debug, Default)]
pub struct Spares(HashMap<LockName, Slots>);

impl Spares {
    /// Whether no semaphore is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A slot was given back, and nobody here wants it. The first one is not kept: it is the lock of the same name, and others may be about to take that.
    pub fn put(&mut self, semaphore: &LockName, slot: u32) {
        if slot == 0 {
            return;
        }
        if let Some(slots) = self.0.get_mut(semaphore) {
            slots[slot as usize / 64] |= 1 << (slot % 64);
        }
    }

    /// Somebody wants one of so many slots, and will try this one.
    pub fn take(&mut self, semaphore: &LockName, slots: u32) -> Option<u32> {
        let Some(known) = self.0.get_mut(semaphore) else {
            if self.0.len() >= MAX_SEMAPHORES {
                self.0.clear();
            }
            self.0.insert(semaphore.clone(), Slots::default());
            return None;
        };
        let (part, bits) = known.iter_mut().enumerate().find(|(_, bits)| **bits != 0)?;
        let slot = part as u32 * 64 + bits.trailing_zeros();
        // Those that this caller may not have stay: the first one is the lowest.
        (slot < slots).then(|| {
            *bits &= *bits - 1;
            slot
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_given_back_is_taken_once_by_those_who_may_have_it() {
        let (mut spares, [a, b]) = (Spares::default(), ["a", "b"].map(|name| LockName::new(name).unwrap()));
        spares.put(&a, 3);
        assert!(spares.is_empty(), "nobody has ever wanted a slot of it");
        assert_eq!(spares.take(&a, 1_000), None);
        [999, 64, 0, 3, 3].into_iter().for_each(|slot| spares.put(&a, slot));
        assert_eq!(spares.take(&b, 1_000), None);
        let slots = [3, 4, 64, 65, 999, 1_000, 1_000];
        assert_eq!(slots.map(|slots| spares.take(&a, slots)), [None, Some(3), None, Some(64), None, Some(999), None]);
    }

    #[test]
    fn semaphores_that_nobody_uses_any_more_are_forgotten() {
        let mut spares = Spares::default();
        for number in 0..3 * MAX_SEMAPHORES {
            spares.take(&LockName::new(&format!("{number}")).unwrap(), 2);
            assert!((1..=MAX_SEMAPHORES).contains(&spares.0.len()));
        }
    }
}
