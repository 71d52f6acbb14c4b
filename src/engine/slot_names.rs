//! What the slots of a semaphore are called.

use super::lease::LockName;

/// The most slots of a semaphore.
pub const MAX_SLOTS: u32 = 1_000;

/// The longest name of a semaphore, in bytes: that of its last slot is as long as a name can be.
pub const MAX_NAME_BYTES: usize = LockName::MAX_BYTES - "#999".len();

/// What a slot is called.
pub fn slot_name(semaphore: &LockName, slot: u32) -> LockName {
    if slot == 0 {
        return semaphore.clone();
    }
    // A name of which there is no slot has one place only.
    LockName::new(&format!("{}#{slot}", semaphore.as_str())).unwrap_or_else(|_| semaphore.clone())
}

/// The semaphore of which a name may be a slot, and which one; `None`, if it can be the first one only.
pub fn slot_of(name: &str) -> Option<(&str, u32)> {
    let (semaphore, digits) = name.rsplit_once('#')?;
    let is_number = !digits.starts_with('0') && digits.bytes().all(|digit| digit.is_ascii_digit());
    let slot = digits.parse().ok().filter(|slot| is_number && *slot < MAX_SLOTS)?;
    (!semaphore.is_empty()).then_some((semaphore, slot))
}
