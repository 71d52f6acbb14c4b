//! Checks that no client is granted a lock during its minimum hold (`docs/lock-types.md`).

use super::Violation;
use super::history::{History, MinimumHold};

pub(super) fn check(history: &History) -> Vec<Violation> {
    let early = |kept: &MinimumHold| {
        let before = &history.leases[kept.lease];
        let is_early = |lease: &&super::history::Lease| {
            // A grant that had expired when it arrived never let its client hold the lock.
            let began = lease.held.filter(|held| held.from < held.until).map(|held| held.from);
            lease.name == before.name
                && began.is_some_and(|began| kept.from < began && began < kept.until)
        };
        let next = history.leases.iter().find(is_early)?;

        let what = format!(
            "{}: {} released the lock at {:?} with a minimum hold until {:?}, but {} held it from {:?}",
            before.name,
            before.client,
            kept.from,
            kept.until,
            next.client,
            next.held.map(|held| held.from)
        );
        Some(Violation { invariant: "kept", what })
    };

    history.minimum_holds.iter().filter_map(early).collect()
}
