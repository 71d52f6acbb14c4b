//! Mutation tests: the simulation must fail for every mutant and pass without one.

use std::iter::once;

use redlockd_engine::mutants::{ALL, choose};

use crate::faults::SevereFault;
use crate::oracle::Assumptions;
use crate::random_runs::{RunVariant, env_number, run_all};

/// The number of seeds after which an undetected mutant counts as having survived.
const MAX_SEEDS: u64 = 200;
/// The number of seeds to run without a mutant.
const UNMUTATED: u64 = 40;
/// The number of seeds per batch. It is small because an early seed detects most mutants.
const SEEDS_PER_BATCH: u64 = 2;

/// The mutants that no scripted scenario detects, each with the seed of a random run that once did.
///
/// That seed is tried first to save time. If it no longer detects the mutant, the search
/// continues with all seeds.
const KNOWN_SEEDS: &[(&str, u64)] = &[
    ("drift-ignored", 1),
    ("drift-of-the-wait-ignored", 29),
    ("elapsed-read-too-early", 1),
    ("too-late-is-granted", 7),
    ("unsent-set-is-sent", 5),
    ("grant-without-receiver-is-left", 9),
    ("release-overtakes-its-set", 10),
    ("missing-raise", 1),
    ("every-waiter-attempts", 2),
    ("handover-to-the-last-waiter", 2),
    ("broken-stream-releases", 1),
    ("broken-stream-is-renewed", 7),
    ("silent-client-is-renewed", 1),
    ("failed-renewal-counts", 3),
    ("max-hold-ignored", 1),
    ("grant-outlasts-max-hold", 1),
    ("close-does-not-release", 1),
    ("handover-beyond-the-slots", 4),
    ("handover-loses-its-release", 2),
    ("loss-is-reported-too-late", 3),
    ("slot-is-called-like-its-semaphore", 1),
    ("multi-key-token-is-not-stored", 1),
];

/// The mutants that a scripted scenario detects with only some seeds, each with that scenario.
const SEED_DEPENDENT: [(&str, &str); 9] = [
    ("batches-overlap-on-one-key", "release behind a resent SET"),
    ("token-retries-overlap", "lost token block"),
    ("native-count-ignores-the-base", "base above a used bucket"),
    ("either-half-commits", "competing removals"),
    ("recovering-node-commits", "competing removals"),
    ("hold-without-drift", "length of a hold"),
    ("resync-copies-conflicting-values", "conflicting values"),
    ("release-is-not-sent-again", "release on a cut connection"),
    ("counter-begins-at-zero", "total data loss"),
];

/// The mutants that have an effect only during a prefix migration.
const MIGRATION_MUTANTS: [&str; 4] = [
    "any-table-is-accepted",
    "moved-counter-is-not-raised",
    "move-ends-early",
    "moving-lease-stays-behind",
];

/// The mutants that random runs with a changing deployment must detect as two holders, each with a
/// seed that once did. The search continues with the following seeds.
const DEPLOYMENT_MUTANTS: [(&str, u64); 4] = [
    ("old-primary-is-not-excluded", 41),
    ("no-failover-margin", 7),
    ("record-is-read-only-afterwards", 345),
    ("recovery-covers-one-prefix", 4),
];

/// The number of seeds after which one of those mutants counts as having survived.
const MAX_DEPLOYMENT_SEEDS: u64 = 2_000;

/// Searches on a new thread, because a thread compiles the Lua scripts only once and would keep
/// those of an earlier mutant.
fn first_failure(mutant: &str, most: u64) -> Option<(u64, &'static str, String)> {
    let result = std::thread::scope(|scope| scope.spawn(|| search(mutant, most)).join());
    result.unwrap_or_else(|_| Some((0, "scripted", "panic in a scenario".to_owned())))
}

/// Returns the first failing seed and its violation. Every second batch of runs includes data
/// loss or clock steps.
fn search(mutant: &str, most: u64) -> Option<(u64, &'static str, String)> {
    if crate::sweep::mutants::covers(mutant) {
        return crate::sweep::mutants::first_failure(mutant);
    }
    if let Some((_, first)) = DEPLOYMENT_MUTANTS.iter().find(|(name, _)| *name == mutant) {
        let starts = (*first..first + MAX_DEPLOYMENT_SEEDS).step_by(SEEDS_PER_BATCH as usize);
        let failed = starts.flat_map(|start| {
            run_all(start, start + SEEDS_PER_BATCH - 1, RunVariant::Deployments).failed
        });
        return failed.into_iter().find(|(.., violation)| violation.starts_with("exclusion"));
    }
    if let Some((_, scenario)) = SEED_DEPENDENT.iter().find(|(name, _)| *name == mutant) {
        return crate::scripted::first_failure_of(scenario, most);
    }
    let known_seed = KNOWN_SEEDS.iter().find(|(name, _)| *name == mutant).map(|(_, seed)| *seed);
    if let Some(bad) = crate::scripted::first_failure(if known_seed.is_some() { 0 } else { 3 }) {
        return Some(bad);
    }
    if MIGRATION_MUTANTS.contains(&mutant) {
        let starts = (0..most).step_by(SEEDS_PER_BATCH as usize);
        let failed = |start| {
            run_all(start + 1, start + SEEDS_PER_BATCH, RunVariant::Migrations)
                .failed
                .into_iter()
                .min()
        };
        return starts.filter_map(failed).next();
    }
    let guarded = SevereFault::ALL
        .into_iter()
        .filter(|(breakage, _)| breakage.assumptions() == Assumptions::Guarded);
    let guarded = guarded.map(|(breakage, _)| breakage);
    let mut rare = known_seed
        .into_iter()
        .flat_map(|seed| once(None).chain(guarded.clone().map(Some)).map(move |how| (seed, how)));
    if let Some(bad) = rare.find_map(|(seed, breakage)| {
        run_all(seed, seed, RunVariant::Faults(breakage)).failed.into_iter().min()
    }) {
        return Some(bad);
    }
    let mut guarded = guarded.cycle();
    let starts = (0..most).step_by(SEEDS_PER_BATCH as usize);
    let blocks = starts.flat_map(|start| [(start, None), (start, guarded.next())]);
    let failed = |(start, breakage)| {
        run_all(start + 1, start + SEEDS_PER_BATCH, RunVariant::Faults(breakage))
            .failed
            .into_iter()
            .min()
    };
    blocks.filter_map(failed).next()
}

#[test]
#[ignore = "make mutants runs it"]
fn every_mutant_is_caught() {
    // Panics if a mutant no longer matches its Lua script. Inside a simulated proxy, that panic
    // would look like an outage and count as a catch.
    for (name, _) in ALL {
        choose(Some(name));
        redlockd_cluster::node::lua_scripts::Scripts::with_hasher(|_| String::new());
    }
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let only = std::env::var("MUTANT").ok();
    let is_chosen = |name: &&str| only.as_ref().is_none_or(|only| only == name);
    let chosen: Vec<&str> = ALL.iter().map(|(name, _)| *name).filter(is_chosen).collect();
    assert!(!chosen.is_empty(), "MUTANT={}: there is no such mutant", only.unwrap_or_default());
    let (mut survivors, wanted) = (0, env_number("SIM_SEEDS").unwrap_or(MAX_SEEDS));
    for name in &chosen {
        choose(Some(name));
        match first_failure(name, wanted) {
            // A panic is a defect of the test, such as a mutant that no longer matches its
            // script.
            Some((seed, _, violation)) if violation.starts_with("panic") => {
                survivors += 1;
                println!("SURVIVED {name} seed {seed}    {violation}");
            }
            Some((seed, kind, violation)) => {
                println!("caught {name} seed {seed} {kind}    {violation}")
            }
            None => {
                survivors += 1;
                println!("SURVIVED {name} seed {wanted}");
            }
        }
    }
    choose(None);
    let unmutated = if only.is_none() { first_failure("", UNMUTATED) } else { None };
    std::panic::set_hook(hook);
    assert_eq!(unmutated, None, "the program without a mutant fails");
    println!("{}/{} caught", chosen.len() - survivors, chosen.len());
    assert_eq!(survivors, 0);
}
