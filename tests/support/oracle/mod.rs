//! The test oracle, which checks a recorded history against the locking guarantees.
//!
//! Each checker module covers one invariant from `docs/design/protocol/`. These checks apply to
//! simulated runs and to runs on real servers.
#![allow(dead_code)]

pub mod history;
pub mod resource;

use std::fmt;

use history::History;

mod exclusion;
mod fifo;
mod finality;
mod leftovers;
mod liveness;
mod minimum_hold;
mod ownership;
mod recovery;
mod register;
mod session_events;
mod slots;
mod starvation;
mod tokens;
mod validity;
mod writer_starvation;

#[cfg(test)]
mod tests;

/// A violation of an invariant that the oracle found in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the violated invariant.
    pub invariant: &'static str,
    /// A description of the violation, with names and times.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The severity of the faults in a run, which determines the invariants that must hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assumptions {
    /// Only faults that the protocol fully tolerates occurred. All invariants must hold.
    Hold,
    /// Nodes lost data or their clocks stepped. Leases may be lost early, but quarantine and
    /// clock-step detection must preserve mutual exclusion.
    Guarded,
    /// Lock keys were deleted undetectably. Mutual exclusion may fail, but fencing tokens must
    /// still protect the resource.
    Broken,
}

/// Returns all violations of the invariants that must hold under `assumptions`.
pub fn check_history(history: &History, assumptions: Assumptions) -> Vec<Violation> {
    let mut found = Vec::new();
    found.extend(tokens::check(history));
    found.extend(register::check(history));
    found.extend(liveness::check(history));
    found.extend(recovery::check(history));
    found.extend(fifo::check(history));
    found.extend(starvation::check(history));
    found.extend(writer_starvation::check(history));
    found.extend(session_events::check(history));
    found.extend(slots::check(history));

    if assumptions != Assumptions::Broken {
        found.extend(exclusion::check(history));
        found.extend(minimum_hold::check(history));
        found.extend(finality::check(history));
    }

    if assumptions == Assumptions::Hold {
        found.extend(validity::check(history));
        found.extend(ownership::check(history));
        found.extend(leftovers::check(history));
    }

    found
}

/// Counts the writes that the resource accepted after a write under a later lease.
pub fn stale_writes_accepted(history: &History) -> usize {
    register::stale_writes_accepted(history)
}

/// Counts the cases in which two clients held conflicting leases at the same time.
pub fn overlaps(history: &History) -> usize {
    exclusion::count(history)
}
