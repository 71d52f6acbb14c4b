//! Checks that abandoned attempts leave no keys, unless a fault made cleanup impossible
//! (`docs/design/protocol/leases.md`, "Cleaning up a failed attempt").

use super::Violation;
use super::history::History;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let left = history.leftovers.iter().filter(|left| left.excused.is_none());
    left.map(|left| Violation {
        invariant: "leftovers",
        what: format!("{} is still on {}, and is no lease's", left.key, left.node),
    })
    .collect()
}
