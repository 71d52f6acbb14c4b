//! Mutation tests: a random run or a case of the sweep must fail with each mutant, and pass
//! without it.
//!
//! The run that last caught a mutant is tried first. If it no longer does, the search continues
//! with all other candidates, so an outdated hint costs only time.

mod candidates;
mod hints;
pub mod trial;

use std::time::Instant;

use redlockd_engine::mutants::{ALL, choose};

use crate::oracle::Violation;
use hints::Hint;
use trial::{PANIC, first_catch};

/// Returns the run that catches `mutant` and its violation, or the reason why none counts.
fn catch(mutant: &str, hint: Option<&Hint>) -> Result<(Hint, Violation), String> {
    let trials = candidates::for_mutant(mutant, hint);

    choose(Some(mutant));
    // Panics if the mutant no longer matches its Lua script. Inside a simulated proxy, that panic
    // would look like an outage and count as a catch.
    redlockd_redis::node::wire::scripts::Scripts::with_hasher(|_| String::new());
    // The first run usually succeeds, so the other cores start none beside it.
    let (first, rest) = trials.split_at_checked(1).ok_or("its filter matches no case")?;
    let caught = first_catch(first).or_else(|| first_catch(rest));
    choose(None);

    let (trial, violation) = caught.ok_or_else(|| format!("{} runs pass", trials.len()))?;
    let seed = trial.seed;
    let name = trial.name.clone();

    // A panic is a defect of the test.
    if violation.invariant == PANIC {
        return Err(format!("seed {seed} of {name:?} panics"));
    }

    let unmutated = std::thread::scope(|scope| scope.spawn(|| trial.violations()).join().unwrap());
    match unmutated.first() {
        Some(other) => Err(format!("seed {seed} of {name:?} also fails without it: {other}")),
        None => Ok((Hint { seed, name }, violation)),
    }
}

/// `MUTANT` selects one mutant, and `WRITE=1` stores the hints.
#[test]
#[ignore = "make mutants runs it"]
fn every_mutant_is_caught() {
    let only = std::env::var("MUTANT").ok();
    let is_chosen = |name: &&str| only.as_ref().is_none_or(|only| only == name);
    let chosen: Vec<&str> = ALL.iter().map(|(name, _)| *name).filter(is_chosen).collect();
    assert!(!chosen.is_empty(), "MUTANT={}: there is no such mutant", only.unwrap_or_default());

    let should_write = std::env::var_os("WRITE").is_some();
    let mut hints = hints::read();
    hints.retain(|mutant, _| ALL.iter().any(|(name, _)| name == mutant));

    let mut caught = 0;
    let mut outdated = 0;
    for &mutant in &chosen {
        let start = Instant::now();
        let result = catch(mutant, hints.get(mutant));
        let seconds = start.elapsed().as_secs_f64();

        match result {
            Ok((hint, violation)) => {
                let Hint { seed, name } = &hint;
                println!("caught {mutant} in {seconds:.1} s, seed {seed} of {name:?}: {violation}");
                caught += 1;
                outdated += usize::from(hints.get(mutant) != Some(&hint));
                hints.insert(mutant.to_owned(), hint);
            }
            Err(reason) => println!("SURVIVED {mutant} after {seconds:.1} s: {reason}"),
        }

        // An interrupted search keeps its results.
        if should_write {
            hints::write(&hints);
        }
    }

    if outdated > 0 && !should_write {
        println!("hints: {outdated} missing or outdated; `make mutants-renew` updates them");
    }
    println!("{caught}/{} caught", chosen.len());
    assert_eq!(caught, chosen.len());
}

#[test]
#[should_panic(expected = "unknown mutant `mistyped`")]
fn an_unknown_mutant_is_rejected_by_name() {
    redlockd_engine::mutants::choose(Some("mistyped"));
}
