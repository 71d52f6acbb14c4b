//! Checks that a released or revoked lease never works again (`docs/design/protocol/README.md`,
//! "Guarantees").

use super::Violation;
use super::history::History;

pub(super) fn check(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for intrusion in history.stale_id_uses.iter().filter(|intrusion| intrusion.worked) {
        let lease = &history.leases[intrusion.lease];
        let what = format!(
            "{} at {:?}: to {} the lease of {} (token {:?}) worked, which had ended",
            lease.name, intrusion.at, intrusion.what, lease.client, lease.token
        );
        found.push(Violation { invariant: "finality", what });
    }
    found
}
