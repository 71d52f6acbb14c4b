//! Selects the cases of the sweep that must catch a mutant, for `make mutants`.

use std::fmt::Display;

use super::enumerate::all_cases;
use super::execute::execute;
use super::probes::Report;
use super::{interrupted_changes, seed_of, simultaneous_callers};
use crate::mutants::trial::Trial;

/// Each mutant with the invariant that it must break, and a filter that shortens the search.
const MUTANTS: &[(&str, &str, &str)] = &[
    ("resync-ignores-previous-list", "exclusion", "operation=None event=List"),
    ("raise-ignores-incarnation", "tokens", "counter=quorum operation=PausedRaise"),
    ("block-ack-ignores-incarnation", "incarnation", "counter=designated operation=PausedRaise"),
    ("no-counter-handoff", "tokens", "nodes=5 event=ListTwice"),
    ("no-batch-replication-check", "exclusion", "operation=None event=Node"),
    ("counter-ignores-replication-id", "tokens", "event=Counter"),
    ("run-id-of-the-counter-ignored", "tokens", "event=Counter"),
    ("non-voters-confirm", "finality", "operation=Release event=Node"),
    ("list-counts-non-voters", "denial", "operation=None event=Node"),
    ("later-version-denies", "denial", "nodes=3 operation=Adopt event=Node"),
    ("closed-lease-is-dropped", "exclusion", "nodes=3 operation=Revoke event=Node"),
    ("revocation-skips-the-destination", "finality", "operation=Revoke end=Commit"),
    ("response-precedes-tombstone", "finality", "nodes=3 operation=Release fault=RestartEmpty"),
    ("guards-deny", "denial", "operation=RivalLeftover event=Node"),
    ("stale-copies-stay", "convergence", "nodes=3 kind=RepairedHold operation=Adopt event=Node"),
    ("old-group-keeps-its-holds", "convergence", "nodes=3 kind=ReturningHold operation=None"),
];

/// The mutants that leave simultaneous callers without a winner, each with a filter for its cases.
const WITHOUT_WINNER: [(&str, &str); 3] = [
    ("split-vote-is-contended", "callers=Exclusive"),
    ("rival-counts-as-holder", "callers=Exclusive down=1"),
    ("split-keys-are-contended", "callers=Ring"),
];

/// The mutant that an interrupted change must detect, and the filter for its cases.
const INTERRUPTED: (&str, &str) = ("commit-awaits-recovery", "nodes=2 change=Add restart=0");

/// Returns the cases for `mutant`, or `None` if the sweep does not have to catch it.
pub fn trials(mutant: &str) -> Option<Vec<Trial>> {
    if mutant == INTERRUPTED.0 {
        let cases = interrupted_changes::matching_cases(INTERRUPTED.1);
        return Some(to_trials(cases, interrupted_changes::execute, "recovery"));
    }
    if let Some((_, filter)) = WITHOUT_WINNER.iter().find(|(name, _)| *name == mutant) {
        let cases = simultaneous_callers::matching_cases(filter);
        return Some(to_trials(cases, simultaneous_callers::execute, "winner"));
    }
    let (_, invariant, filter) = MUTANTS.iter().find(|(name, ..)| *name == mutant)?;
    let cases = all_cases().into_iter().filter(|case| case.matches(filter));
    Some(to_trials(cases, execute, invariant))
}

fn to_trials<C: Copy + Display + Sync + 'static>(
    cases: impl IntoIterator<Item = C>,
    execute: fn(C, bool) -> Report,
    invariant: &'static str,
) -> Vec<Trial> {
    let trial = |case| {
        Trial::new(seed_of(&case), case, move || execute(case, false).violations)
            .requiring(Some(invariant))
    };
    cases.into_iter().map(trial).collect()
}
