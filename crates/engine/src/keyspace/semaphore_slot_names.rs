//! Converts between a semaphore's name and the lock names of its slots.

use crate::lease::LockName;

/// The maximum number of slots of a semaphore.
pub const MAX_SLOTS: u32 = 1_000;

/// The maximum length of a semaphore's name in bytes, which leaves room for the longest slot
/// suffix.
pub const MAX_NAME_BYTES: usize = LockName::MAX_BYTES - "#999".len();

/// Returns the lock name of a slot: the semaphore's name for slot 0, and `name#slot` otherwise.
pub fn slot_name(semaphore: &LockName, slot: u32) -> LockName {
    if slot == 0 {
        return semaphore.clone();
    }
    // A name that cannot take a suffix has only slot 0.
    LockName::new(&format!("{}#{slot}", semaphore.as_str())).unwrap_or_else(|_| semaphore.clone())
}

/// Splits `name#slot` into the semaphore's name and the slot number. Returns `None` if the name has
/// no valid slot suffix.
pub fn slot_of(name: &str) -> Option<(&str, u32)> {
    let (semaphore, digits) = name.rsplit_once('#')?;
    let is_number = !digits.starts_with('0') && digits.bytes().all(|digit| digit.is_ascii_digit());
    if semaphore.is_empty() || !is_number {
        return None;
    }

    let slot = digits.parse().ok().filter(|slot| *slot < MAX_SLOTS)?;
    Some((semaphore, slot))
}
