//! A systematic sweep over partial operations and faults, on the real coordinator and scripts.
//!
//! Random schedules rarely combine a bare quorum, a half-finished operation and a fault on one
//! particular node. The sweep enumerates these combinations. `tests/README.md` describes its use.

mod case;
mod cluster;
mod enumerate;
mod execute;
mod holder;
mod interrupted_changes;
#[cfg(feature = "mutants")]
pub mod mutants;
mod probes;
mod requests;
mod simultaneous_callers;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::RefUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::oracle::Violation;
use crate::sample_size::percent;
use case::{Case, CaseOperation, Kind};
use enumerate::all_cases;
use execute::execute;
use probes::Report;

/// With `SIM_PERCENT=100`, the default slice includes about one in this many cases.
const SLICE_DIVISOR: u64 = 23;

/// Responses that the slice and the full sweep must contain, each with its minimum percentage of
/// cases. Without them, a proxy that always returns `UNAVAILABLE` would pass.
const REQUIRED_RESPONSES: [((&str, &str), usize); 8] = [
    (("Acquire", "during the lease"), 60),
    (("Get", "held"), 30),
    (("List", "held"), 30),
    (("Check", "held"), 30),
    (("Renew", "held"), 30),
    (("Renew", "after the end"), 10),
    (("Paused acquire", "granted"), 1),
    (("Paused acquire", "failed"), 1),
];

/// Returns whether the name of a case contains every `key=value` word of `filter`.
fn has_words(name: &str, filter: &str) -> bool {
    filter.split_whitespace().all(|wanted| name.split(' ').any(|word| word == wanted))
}

/// Returns a seed that depends only on the name, so that adding cases changes no existing one.
fn seed_of(case: &impl Display) -> u64 {
    crc32fast::hash(case.to_string().as_bytes()).into()
}

/// Selects about one in `divisor` cases, or fewer according to `SIM_PERCENT`.
fn is_sampled(case: &impl Display, divisor: u64) -> bool {
    seed_of(case).is_multiple_of((divisor * 100).div_ceil(percent()))
}

fn is_in_slice(case: &Case) -> bool {
    let is_basic = case.kind == Kind::Exclusive && case.operation == CaseOperation::None;
    is_sampled(case, if is_basic { 1 } else { SLICE_DIVISOR })
}

/// Runs cases on all cores until `should_stop` accepts a report. Returns the reports in order.
fn run_cases<C: Copy + Send + Sync + RefUnwindSafe>(
    cases: &[C],
    execute: fn(C, bool) -> Report,
    should_stop: impl Fn(&Report) -> bool + Sync,
) -> Vec<(C, Report)> {
    let next = AtomicUsize::new(0);
    let reports = Mutex::new(BTreeMap::new());

    let work =
        || loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(&case) = cases.get(index) else { break };
            let report = std::panic::catch_unwind(|| execute(case, cases.len() == 1))
                .unwrap_or_else(|_| Report {
                    violations: vec![Violation {
                        invariant: "panic",
                        what: "see above".to_owned(),
                    }],
                    ..Report::default()
                });
            if should_stop(&report) {
                next.store(cases.len(), Ordering::Relaxed);
            }
            reports.lock().unwrap().insert(index, (case, report));
        };

    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    reports.into_inner().unwrap().into_values().collect()
}

/// Runs the cases that `SWEEP` selects, or one in `slice_divisor`, and asserts that none fails.
/// Returns the number of cases that reported `response`, and the number of all cases.
fn run_selected<C: Copy + Display + Send + Sync + RefUnwindSafe>(
    matching_cases: fn(&str) -> Vec<C>,
    execute: fn(C, bool) -> Report,
    slice_divisor: u64,
    response: (&'static str, &'static str),
) -> (usize, usize) {
    let filter = std::env::var("SWEEP").unwrap_or_default();
    let mut cases = matching_cases(if filter == "all" { "" } else { &filter });
    cases.retain(|case| !filter.is_empty() || is_sampled(case, slice_divisor));

    let reports = run_cases(&cases, execute, |_| false);
    let count = reports.iter().filter(|(_, report)| report.responses.contains(&response)).count();
    let failed = Vec::from_iter(
        reports.iter().filter_map(|(case, report)| Some((case, report.violations.first()?))),
    );

    failed.iter().for_each(|(case, violation)| {
        println!("FAILED make prove-sweep SWEEP='{case}'\n    {violation}")
    });
    println!(
        "sweep: {} cases, {count} with {} {}, {} failed",
        cases.len(),
        response.0,
        response.1,
        failed.len()
    );

    assert!(failed.is_empty(), "each FAILED line has the command that reruns its case");
    (count, cases.len())
}

#[test]
fn guarantees_hold_in_every_case() {
    let filter = std::env::var("SWEEP").unwrap_or_default();
    let mut cases = all_cases();
    let total = cases.len();
    match filter.as_str() {
        "" => cases.retain(is_in_slice),
        "all" => {}
        filter => cases.retain(|case| case.matches(filter)),
    }

    let others = interrupted_changes::matching_cases(&filter).len()
        + simultaneous_callers::matching_cases(&filter).len();
    let has_cases = cases.len() + others > 0;
    assert!(
        has_cases,
        "SWEEP={filter} matches no case; use `all` or words such as `nodes=3 operation=Adopt`"
    );

    println!("sweep: running {} of {total} cases", cases.len());
    let mut responses = BTreeMap::<_, usize>::new();
    let mut failed = 0;
    for (case, report) in run_cases(&cases, execute, |_| false) {
        report.responses.iter().for_each(|response| *responses.entry(*response).or_default() += 1);
        if let Some(violation) = report.violations.first() {
            failed += 1;
            println!("FAILED make prove-sweep SWEEP='{case}'\n    {violation}");
        }
    }

    responses.iter().for_each(|((request, outcome), count)| {
        println!("sweep: {request} {outcome} in {count} cases")
    });
    println!("sweep: {} cases, {failed} failed", cases.len());
    assert_eq!(failed, 0, "each FAILED line has the command that reruns its case");

    if matches!(filter.as_str(), "" | "all") {
        for (response, percent) in REQUIRED_RESPONSES {
            let count = responses.get(&response).copied().unwrap_or_default();
            assert!(
                count * 100 >= cases.len() * percent,
                "{response:?} occurs in only {count} cases"
            );
        }
    }
}
