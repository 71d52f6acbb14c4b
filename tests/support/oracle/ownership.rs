//! Checks that only a lease's holder can release or renew it (`docs/design/protocol/leases.md`,
//! "Keys and values").
//!
//! Also checks that no response reports a valid lease as lost.

use super::Violation;
use super::history::History;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for removal in history.removals.iter().filter(|removal| removal.old_value != removal.by) {
        let what = format!(
            "{} on {} at {:?}: {:?} was removed by an operation of {:?}",
            removal.key, removal.node, removal.at, removal.old_value, removal.by
        );
        found.push(Violation { invariant: "ownership", what });
    }
    for denial in &history.denials {
        let lease = &history.leases[denial.lease];
        let what = format!(
            "{}: {} asked to {} its lease (token {:?}) and it was reported lost at {:?}, before its validity ended",
            lease.name, lease.client, denial.what, lease.token, denial.at
        );
        found.push(Violation { invariant: "ownership", what });
    }
    found
}
