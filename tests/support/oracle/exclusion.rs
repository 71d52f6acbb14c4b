//! Checks mutual exclusion, as seen by the clients (`docs/design/protocol/README.md`, "Guarantees",
//! `docs/lock-types.md`).
//!
//! A valid exclusive lease overlaps no other lease on its name. A subtree lock conflicts with every
//! lock below it and with exclusive locks above it.

use std::collections::BTreeMap;

use super::Violation;
use super::history::{HeldInterval, History, Lease};

pub(super) fn check(history: &History) -> Vec<Violation> {
    let locks = history.locks();
    let mut by_name: BTreeMap<&str, Vec<(HeldInterval, &Lease)>> = BTreeMap::new();
    for lease in &locks {
        if let Some(held) = lease.held.filter(|held| held.from < held.until) {
            by_name.entry(&lease.name).or_default().push((held, lease));
        }
    }
    by_name.values_mut().flat_map(overlaps).collect()
}

fn overlaps(leases: &mut Vec<(HeldInterval, &Lease)>) -> Vec<Violation> {
    leases.sort_by_key(|(held, _)| (held.from, held.until));

    let mut found = Vec::new();
    // The latest-ending exclusive lease and the latest-ending shared lease so far.
    let mut longest: [Option<(HeldInterval, &Lease)>; 2] = [None; 2];
    for &(held, lease) in leases.iter() {
        let [exclusive, shared] =
            longest.map(|longest| longest.filter(|(before, _)| held.from < before.until));
        if let Some((before, holder)) = exclusive.or(shared.filter(|_| !lease.shared)) {
            let what = format!(
                "{}: {} holds it from {:?} to {:?} (token {:?}), {} from {:?} to {:?} (token {:?})",
                lease.name,
                holder.client,
                before.from,
                before.until,
                holder.token,
                lease.client,
                held.from,
                held.until,
                lease.token
            );
            found.push(Violation { invariant: "exclusion", what });
        }

        let longest = &mut longest[usize::from(lease.shared)];
        if longest.is_none_or(|(before, _)| before.until < held.until) {
            *longest = Some((held, lease));
        }
    }

    found
}
