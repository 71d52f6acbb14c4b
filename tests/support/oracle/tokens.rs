//! Checks that the fencing tokens of each lock name strictly increase in grant order
//! (`docs/design/protocol/tokens.md`).
//!
//! A grant precedes another if its latest possible time is before the other's earliest possible
//! time. Shared leases need no order among themselves: a token must exceed only those of earlier
//! conflicting grants.

use std::collections::BTreeMap;

use super::Violation;
use super::history::{History, Lease, RunTime};

pub(super) fn check(history: &History) -> Vec<Violation> {
    let locks = history.locks();
    let mut by_name: BTreeMap<&str, Vec<(u64, &Lease)>> = BTreeMap::new();
    for lease in &locks {
        if let Some(token) = lease.token {
            by_name.entry(&lease.name).or_default().push((token, lease));
        }
    }
    by_name
        .values()
        .flat_map(|grants| {
            repeated(history, grants).chain(decreasing(history, grants)).collect::<Vec<_>>()
        })
        .collect()
}

/// Returns whether a restart before `at` explains that `later` does not exceed `earlier`.
pub(super) fn may_decrease(history: &History, earlier: u64, later: u64, at: RunTime) -> bool {
    let mut restarts = history.uninformed_restarts.iter().filter(|it| it.at <= at);
    later <= earlier && restarts.any(|it| it.base < later && earlier <= it.highest_token)
}

fn repeated<'a>(
    history: &'a History,
    grants: &'a [(u64, &Lease)],
) -> impl Iterator<Item = Violation> + 'a {
    let mut seen: BTreeMap<u64, bool> = BTreeMap::new();
    let twice = grants.iter().filter(move |(token, lease)| {
        let before = seen.insert(*token, lease.shared);
        before.is_some_and(|was_shared| !(was_shared && lease.shared))
            && !may_decrease(history, *token, *token, lease.granted_by)
    });
    twice.map(|(token, lease)| Violation {
        invariant: "tokens",
        what: format!(
            "{}: token {token} was handed out twice, the second time to {}",
            lease.name, lease.client
        ),
    })
}

/// Finds grants whose token is below that of a conflicting grant that certainly preceded them.
fn decreasing(history: &History, grants: &[(u64, &Lease)]) -> Vec<Violation> {
    let mut made = grants.to_vec();
    made.sort_by_key(|(_, lease)| lease.granted_by);
    let mut begun = grants.to_vec();
    begun.sort_by_key(|(_, lease)| lease.not_before);
    let mut made = made.into_iter().peekable();

    // The highest token of all earlier grants, and of the earlier exclusive grants.
    let mut highest: [Option<(u64, &Lease)>; 2] = [None; 2];
    let mut found = Vec::new();
    for (token, lease) in begun {
        while let Some(earlier) = made.next_if(|(_, earlier)| earlier.granted_by < lease.not_before)
        {
            for highest in highest.iter_mut().take(if earlier.1.shared { 1 } else { 2 }) {
                if highest.is_none_or(|(most, _)| most < earlier.0) {
                    *highest = Some(earlier);
                }
            }
        }

        if let Some((most, earlier)) =
            highest[usize::from(lease.shared)].filter(|(most, _)| token < *most)
            && !may_decrease(history, most, token, lease.granted_by)
        {
            let what = format!(
                "{}: {} got token {token} at {:?}, after {} had got {most} at {:?}",
                lease.name, lease.client, lease.granted_by, earlier.client, earlier.granted_by
            );
            found.push(Violation { invariant: "tokens", what });
        }
    }

    found
}
