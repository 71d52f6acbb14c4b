//! Checks that every lock can be acquired within a bounded time after all faults have ended.
//!
//! A dead holder's lock must become free within its TTL plus one retry, and a reachable quorum must
//! be enough to grant it (`docs/design/protocol/README.md`, "Guarantees").

use super::Violation;
use super::history::History;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let late = history
        .recoveries
        .iter()
        .filter(|recovery| recovery.granted.is_none_or(|granted| granted > recovery.due));
    late.map(|recovery| Violation {
        invariant: "recovery",
        what: format!(
            "{}: asked for at {:?}, after the last fault, due by {:?}, granted: {:?}",
            recovery.name, recovery.asked, recovery.due, recovery.granted
        ),
    })
    .collect()
}
