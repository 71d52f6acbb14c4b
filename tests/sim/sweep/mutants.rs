//! Runs the sweep against mutants, for `make mutants`.

use std::fmt::Display;
use std::panic::RefUnwindSafe;

use redlockd_engine::mutants::choose;

use super::enumerate::all_cases;
use super::execute::execute;
use super::probes::Report;
use super::{interrupted_changes, run_cases, seed_of, simultaneous_callers};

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

pub fn covers(mutant: &str) -> bool {
    let mut names =
        MUTANTS.iter().map(|(name, ..)| *name).chain(WITHOUT_WINNER.map(|(name, _)| name));
    mutant == INTERRUPTED.0 || names.any(|name| name == mutant)
}

/// Returns the seed and violation of the first case that fails with the chosen mutant, provided
/// that the case passes without it. Leaves no mutant chosen.
pub fn first_failure(mutant: &str) -> Option<(u64, &'static str, String)> {
    if mutant == INTERRUPTED.0 {
        return search(
            &interrupted_changes::matching_cases(INTERRUPTED.1),
            interrupted_changes::execute,
            "recovery",
        );
    }
    if let Some((_, filter)) = WITHOUT_WINNER.iter().find(|(name, _)| *name == mutant) {
        return search(
            &simultaneous_callers::matching_cases(filter),
            simultaneous_callers::execute,
            "winner",
        );
    }
    let (_, invariant, filter) = MUTANTS.iter().find(|(name, ..)| *name == mutant)?;
    search(
        &Vec::from_iter(all_cases().into_iter().filter(|case| case.matches(filter))),
        execute,
        invariant,
    )
}

fn search<C: Copy + Display + Send + Sync + RefUnwindSafe + 'static>(
    cases: &[C],
    execute: fn(C, bool) -> Report,
    invariant: &str,
) -> Option<(u64, &'static str, String)> {
    let violation = |report: &Report| {
        report.violations.iter().find(|violation| violation.invariant == invariant).cloned()
    };
    let reports = run_cases(cases, execute, |report| violation(report).is_some());
    choose(None);
    let (case, violation) =
        reports.iter().find_map(|(case, report)| Some((*case, violation(report)?)))?;
    // A new thread compiles the scripts again, without any earlier mutant.
    let unmutated = std::thread::spawn(move || execute(case, false)).join().ok()?;
    unmutated
        .violations
        .is_empty()
        .then(|| (seed_of(&case), "sweep", format!("{violation} ({case})")))
}
