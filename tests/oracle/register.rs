//! Section 1: the fencing token lets the protected resource reject the stale holder, whatever breaks.
//!
//! The resource accepts a token that is not below the highest that it has seen. It has failed if it took a write of a lease
//! after one of a lease that was granted later, or if it refused the newer of the two. A read shuts out the writes of earlier leases, and is shut out by
//! the writes of later ones only.

use std::collections::BTreeMap;

use super::Violation;
use super::history::{At, History, Lease, Write};

/// What was taken, with its lease; of all that was done to a name, or of the writes.
type Taken<'a> = BTreeMap<(&'a str, bool), (&'a Write, &'a Lease)>;

pub(super) fn check(history: &History) -> Vec<Violation> {
    // Nobody knows exactly when a lease was granted: the newest by its earliest time, and by its latest.
    let (mut earliest, mut latest) = (Taken::new(), Taken::new());
    let mut found = Vec::new();
    for write in &history.writes {
        let (lease, seen) = (&history.leases[write.lease], (write.name.as_str(), write.reads));
        if write.accepted {
            let newer = earliest.get(&seen).filter(|(_, holder)| lease.granted_by < holder.not_before);
            found.extend(newer.map(|(last, holder)| violation(write, lease, last, holder, TAKEN)));
        } else {
            let older = latest.get(&seen).filter(|(_, holder)| holder.granted_by < lease.not_before);
            found.extend(older.map(|(last, holder)| violation(write, lease, last, holder, "refused, though newer")));
        }
        for counts_for_reads in [false, true].into_iter().filter(|reads| write.accepted && !(*reads && write.reads)) {
            keep_newest(&mut earliest, (&write.name, counts_for_reads), (write, lease), |lease| lease.not_before);
            keep_newest(&mut latest, (&write.name, counts_for_reads), (write, lease), |lease| lease.granted_by);
        }
    }
    found
}

fn keep_newest<'a>(taken: &mut Taken<'a>, seen: (&'a str, bool), this: (&'a Write, &'a Lease), granted: fn(&Lease) -> At) {
    let newest = taken.entry(seen).or_insert(this);
    if granted(newest.1) <= granted(this.1) {
        *newest = this;
    }
}

/// Writes of stale holders that the resource took.
pub(super) fn stale_writes_taken(history: &History) -> usize {
    check(history).iter().filter(|violation| violation.what.contains(TAKEN)).count()
}

const TAKEN: &str = "accepted, though stale";

fn violation(write: &Write, lease: &Lease, last: &Write, holder: &Lease, how: &str) -> Violation {
    let what = format!(
        "{}: the write of {} at {:?} (token {}) was {how} than that of {} at {:?} (token {})",
        write.name, lease.client, write.at, write.token, holder.client, last.at, last.token
    );
    Violation { invariant: "register", what }
}
