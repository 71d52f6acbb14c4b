//! Checks that no request hangs: every call gets a response by its deadline.

use super::Violation;
use super::history::History;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let late = history
        .calls
        .iter()
        .filter(|call| call.answered.is_none_or(|answered| answered > call.due));
    late.map(|call| Violation {
        invariant: "liveness",
        what: format!(
            "{}: sent at {:?}, due by {:?}, answered: {:?}",
            call.what, call.sent, call.due, call.answered
        ),
    })
    .collect()
}
