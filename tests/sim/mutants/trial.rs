//! Executes simulated runs until one catches the chosen mutant.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::oracle::Violation;

/// The pseudo-invariant that a run violates if it panics.
pub const PANIC: &str = "panic";

/// One simulated run that may catch a mutant.
pub struct Trial {
    pub seed: u64,
    /// The name of the case of the sweep or the type of random run.
    pub name: String,
    /// The invariant that the mutant must violate, or `None` for any.
    invariant: Option<&'static str>,
    run: Box<dyn Fn() -> Vec<Violation> + Sync>,
}

impl Trial {
    pub fn new(
        seed: u64,
        name: impl Display,
        run: impl Fn() -> Vec<Violation> + Sync + 'static,
    ) -> Self {
        Self { seed, name: name.to_string(), invariant: None, run: Box::new(run) }
    }

    /// Makes only a violation of `invariant` count as a catch. `None` accepts any.
    pub fn requiring(self, invariant: Option<&'static str>) -> Self {
        Self { invariant, ..self }
    }

    /// Executes the run and returns all its violations.
    ///
    /// A thread compiles the Lua scripts only once, so it must not have run with another mutant.
    pub fn violations(&self) -> Vec<Violation> {
        catch_unwind(AssertUnwindSafe(&self.run))
            .unwrap_or_else(|_| vec![Violation { invariant: PANIC, what: "see above".to_owned() }])
    }

    fn counts(&self, violation: &Violation) -> bool {
        self.invariant.is_none_or(|invariant| invariant == violation.invariant)
    }
}

/// Returns the first of `trials` that catches the chosen mutant. Uses a new thread on each core.
pub fn first_catch(trials: &[Trial]) -> Option<(&Trial, Violation)> {
    let next = AtomicUsize::new(0);
    let search = || loop {
        let index = next.fetch_add(1, Ordering::Relaxed);
        let trial = trials.get(index)?;
        if let Some(violation) = trial.violations().into_iter().find(|found| trial.counts(found)) {
            next.store(trials.len(), Ordering::Relaxed);
            return Some((index, violation));
        }
    };

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let (index, violation) = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..cores).map(|_| scope.spawn(search)));
        threads
            .into_iter()
            .filter_map(|thread| thread.join().unwrap())
            .min_by_key(|(index, _)| *index)
    })?;
    Some((&trials[index], violation))
}
