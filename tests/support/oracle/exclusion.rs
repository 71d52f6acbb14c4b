//! Checks mutual exclusion, as seen by the clients (`docs/design/protocol/README.md`, "Guarantees",
//! `docs/lock-types.md`).
//!
//! A valid exclusive lease overlaps no other lease on its name. A subtree lock conflicts with every
//! lock below it and with exclusive locks above it.

use std::collections::BTreeMap;

use super::Violation;
use super::history::{HeldInterval, History, Lease, RunTime};

/// The time that the proxies have to detect a clock step and to extend the remaining locks.
const EXTENSION_DELAY: RunTime = RunTime::from_secs(2);

pub(super) fn check(history: &History) -> Vec<Violation> {
    find_overlaps(history, |earlier, later| {
        follows_undetectable_step(history, earlier, later)
            || follows_resumed_step(history, earlier, later)
    })
}

/// Counts all overlaps, including those that the specification allows.
pub(super) fn count(history: &History) -> usize {
    find_overlaps(history, |_, _| false).len()
}

fn follows_undetectable_step(history: &History, earlier: &Lease, later: &Lease) -> bool {
    history.uninformed_grants.iter().any(|grant| {
        let granted = &history.leases[grant.lease];
        granted.client == later.client
            && granted.granted_by == later.granted_by
            && earlier.not_before < grant.stepped_at
    })
}

/// Returns whether a clock step of the only node under `resume` has expired the lease `earlier`.
fn follows_resumed_step(history: &History, earlier: &Lease, later: &Lease) -> bool {
    let mut resumed = history.clock_steps.iter().filter(|step| step.resumes && step.nodes == 1);
    resumed.any(|step| {
        let is_between = earlier.not_before < step.at && step.at < later.granted_by;
        let expired_until = step.at + step.by + EXTENSION_DELAY;
        is_between && earlier.held.is_some_and(|held| held.until < expired_until)
    })
}

fn find_overlaps(history: &History, is_allowed: impl Fn(&Lease, &Lease) -> bool) -> Vec<Violation> {
    let locks = history.locks();
    let mut by_name: BTreeMap<&str, Vec<(HeldInterval, &Lease)>> = BTreeMap::new();
    for lease in &locks {
        if let Some(held) = lease.held.filter(|held| held.from < held.until) {
            by_name.entry(&lease.name).or_default().push((held, lease));
        }
    }
    by_name.values_mut().flat_map(|leases| overlaps(leases, &is_allowed)).collect()
}

fn overlaps(
    leases: &mut [(HeldInterval, &Lease)],
    is_allowed: impl Fn(&Lease, &Lease) -> bool,
) -> Vec<Violation> {
    leases.sort_by_key(|(held, _)| (held.from, held.until));

    let mut found = Vec::new();
    let mut valid: Vec<(HeldInterval, &Lease)> = Vec::new();
    for &(held, lease) in leases.iter() {
        valid.retain(|(before, _)| held.from < before.until);

        let mut conflicts = valid.iter().filter(|(_, holder)| !(holder.shared && lease.shared));
        if let Some((before, holder)) = conflicts.find(|(_, holder)| !is_allowed(holder, lease)) {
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

        valid.push((held, lease));
    }

    found
}
