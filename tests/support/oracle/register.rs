//! Checks that fencing tokens let the protected resource reject stale holders under any fault
//! (`docs/design/protocol/README.md`, "Locks without a fencing check").
//!
//! The resource accepts a token that is at least the highest that it has seen. It must not accept a
//! write after one from a later lease, and must not reject the later of two leases. A read blocks
//! the writes of earlier leases, and is blocked only by the writes of later leases.

use std::collections::BTreeMap;

use super::Violation;
use super::history::{History, Lease, RunTime, Write};
use super::tokens::may_decrease;

/// The accepted access with the newest lease, by resource name and by whether only writes count.
type NewestAccepted<'a> = BTreeMap<(&'a str, bool), (&'a Write, &'a Lease)>;

pub(super) fn check(history: &History) -> Vec<Violation> {
    // Grant times are known only as intervals, so track the newest lease by each bound.
    let mut earliest = NewestAccepted::new();
    let mut latest = NewestAccepted::new();
    let mut found = Vec::new();

    for write in &history.writes {
        let lease = &history.leases[write.lease];
        let seen = (write.name.as_str(), write.reads);
        if write.accepted {
            let newer = earliest
                .get(&seen)
                .filter(|(_, holder)| lease.granted_by < holder.not_before)
                .filter(|(last, holder)| {
                    !may_decrease(history, write.token, last.token, holder.granted_by)
                });
            found.extend(
                newer.map(|(last, holder)| violation(write, lease, last, holder, STALE_ACCEPTED)),
            );
        } else {
            let older = latest
                .get(&seen)
                .filter(|(_, holder)| holder.granted_by < lease.not_before)
                .filter(|(last, _)| {
                    !may_decrease(history, last.token, write.token, lease.granted_by)
                });
            found.extend(older.map(|(last, holder)| {
                violation(write, lease, last, holder, "refused, though newer")
            }));
        }

        for counts_for_reads in
            [false, true].into_iter().filter(|reads| write.accepted && !(*reads && write.reads))
        {
            keep_newest(&mut earliest, (&write.name, counts_for_reads), (write, lease), |lease| {
                lease.not_before
            });
            keep_newest(&mut latest, (&write.name, counts_for_reads), (write, lease), |lease| {
                lease.granted_by
            });
        }
    }

    found
}

fn keep_newest<'a>(
    taken: &mut NewestAccepted<'a>,
    seen: (&'a str, bool),
    this: (&'a Write, &'a Lease),
    granted: fn(&Lease) -> RunTime,
) {
    let newest = taken.entry(seen).or_insert(this);
    if granted(newest.1) <= granted(this.1) {
        *newest = this;
    }
}

/// Counts the writes of stale holders that the resource accepted.
pub(super) fn stale_writes_accepted(history: &History) -> usize {
    check(history).iter().filter(|violation| violation.what.contains(STALE_ACCEPTED)).count()
}

const STALE_ACCEPTED: &str = "accepted, though stale";

fn violation(write: &Write, lease: &Lease, last: &Write, holder: &Lease, how: &str) -> Violation {
    let what = format!(
        "{}: the write of {} at {:?} (token {}) was {how} than that of {} at {:?} (token {})",
        write.name, lease.client, write.at, write.token, holder.client, last.at, last.token
    );
    Violation { invariant: "register", what }
}
