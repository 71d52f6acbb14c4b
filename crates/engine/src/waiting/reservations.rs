//! Distinguishes the keys that waiters have reserved from granted leases
//! (`docs/design/protocol/sessions.md`, "Reservations").
//!
//! A waiting multi-key request keeps the keys before the one that it waits for. The nodes store
//! such a *reservation* like any lease, so only a note under its lease ID reveals it.

use std::time::Duration;

use crate::lease::LockName;

/// The wait after which a request's reservations get a note. Shorter waits cause no writes.
const NOTE_DELAY: Duration = Duration::from_millis(100);

const GRANTED: &str = "granted";
const WAITING_PREFIX: &str = "waits for ";

/// Returns the time until the reservations of a request that has `waited` get a note.
///
/// A retry has no delay, because it replaces the lease IDs that an earlier request has marked.
pub fn note_delay(waited: Duration, is_retry: bool) -> Duration {
    if is_retry { Duration::ZERO } else { NOTE_DELAY.saturating_sub(waited) }
}

/// The state of a key that a waiter has reserved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReservationNote {
    /// The owner waits for this other key.
    Waiting(LockName),
    /// The owner has received its lease.
    Granted,
}

impl ReservationNote {
    /// Serializes the note to the text that the nodes store.
    pub fn write(&self) -> String {
        match self {
            Self::Waiting(key) => format!("{WAITING_PREFIX}{}", key.as_str()),
            Self::Granted => GRANTED.to_owned(),
        }
    }

    /// Returns whether a stored note is final. It overrules the note of a node that missed it.
    pub fn is_final(text: &str) -> bool {
        text == GRANTED
    }

    /// Returns the key for which the owner of a stored note waits, or `None` if it does not wait.
    pub fn awaited_key(text: &str) -> Option<LockName> {
        LockName::parse_stored(text.strip_prefix(WAITING_PREFIX)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_a_waiting_note_names_a_key(name in "granted|[^\\p{Cc}]{1,20}", is_tree: bool) {
            let Ok(name) = LockName::new(&name) else { return Ok(()) };
            let key = if is_tree { name.tree() } else { name };

            let waiting = ReservationNote::Waiting(key.clone()).write();
            prop_assert_eq!(ReservationNote::awaited_key(&waiting), Some(key));
            prop_assert!(!ReservationNote::is_final(&waiting));

            let granted = ReservationNote::Granted.write();
            prop_assert_eq!(ReservationNote::awaited_key(&granted), None);
            prop_assert!(ReservationNote::is_final(&granted));
        }
    }
}
