//! The dimensions of the fault table, and the selection of its cases.

use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::fixture::{LONG_MS, TTL};

/// The step of a job at which the fault starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Acquire,
    Wait,
    Work,
    Release,
    /// The release of a lock that was deleted after its last renewal.
    StaleRelease,
}

/// A fault at the first proxy. It is permanent if there is a second proxy, and short otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Refused,
    RequestLost,
    ResponseLost,
    Hung,
    NoQuorum,
    RateLimit,
    /// Every proxy refuses connections for longer than the TTL.
    Outage,
    /// An operator revokes the lease. During a wait, that is the lease of the other holder.
    Revocation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proxies {
    One,
    Two,
    /// Two proxies behind one TCP address. Once the client has met the fault, new connections reach
    /// the second proxy. Open ones stay with the first.
    Balanced,
}

/// How the work ends. Work that succeeds or fails ignores its loss signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Succeeds,
    Fails,
    /// The caller cancels the job during the fault, unless the loss signal has stopped the work.
    Cancelled,
    /// A shutdown closes the client. The work outlasts its notice, and then fails.
    Interrupted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    Plain,
    MinimumHold,
    LongHold,
    Reentered,
    Leader,
}

/// One row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    pub step: Step,
    pub fault: Fault,
    pub proxies: Proxies,
    pub work: Work,
    pub lock: Lock,
}

/// The cases that every sample contains: failover, a leader's loss, and mistakes that are easy to
/// make in a client.
const ALWAYS_SAMPLED: [&str; 13] = [
    "Work/NoQuorum/Balanced/Succeeds/Plain",
    "Work/Hung/Balanced/Interrupted/LongHold",
    "Acquire/NoQuorum/Balanced/Interrupted/MinimumHold",
    "Work/Outage/One/Interrupted/LongHold",
    "Work/Refused/Two/Succeeds/Plain",
    "Work/Hung/Two/Succeeds/Plain",
    "Work/Outage/One/Cancelled/Leader",
    "Work/Outage/One/Succeeds/LongHold",
    "Work/Outage/One/Fails/LongHold",
    "Acquire/ResponseLost/Two/Cancelled/MinimumHold",
    "Release/Outage/One/Cancelled/LongHold",
    "StaleRelease/Refused/One/Fails/Leader",
    "StaleRelease/Refused/Two/Succeeds/Plain",
];

impl Case {
    /// Returns every combination. Cases with the same fault are adjacent.
    pub fn all() -> Vec<Self> {
        use {Fault::*, Lock::*};
        let steps = [Step::Acquire, Step::Wait, Step::Work, Step::Release, Step::StaleRelease];
        let faults =
            [Refused, RequestLost, ResponseLost, Hung, NoQuorum, RateLimit, Outage, Revocation];
        let locks = [Plain, MinimumHold, LongHold, Reentered, Leader];

        let mut cases = Vec::new();
        for (step, fault) in faults.into_iter().flat_map(|fault| steps.map(|step| (step, fault))) {
            for proxies in [Proxies::One, Proxies::Two, Proxies::Balanced] {
                for work in [Work::Succeeds, Work::Fails, Work::Cancelled, Work::Interrupted] {
                    cases.extend(locks.map(|lock| Self { step, fault, proxies, work, lock }));
                }
            }
        }
        cases
    }

    /// Returns one random case for each fault, and those of `ALWAYS_SAMPLED`.
    pub fn sample(cases: &[Self], seed: u64) -> Vec<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let groups = cases.chunk_by(|a, b| a.fault == b.fault);
        let chosen = Vec::from_iter(groups.filter_map(|group| group.choose(&mut random)));
        let is_sampled =
            |case: &&Self| chosen.contains(case) || ALWAYS_SAMPLED.contains(&&*case.to_string());
        cases.iter().filter(is_sampled).copied().collect()
    }

    /// Returns whether the case has all values of a pattern such as `Work/Outage`.
    pub fn matches(&self, pattern: &str) -> bool {
        let name = self.to_string();
        pattern.split('/').all(|wanted| name.split('/').any(|value| value == wanted))
    }

    /// Returns a TTL that no test reaches, so that an expiry cannot hide a missing release, unless
    /// the case needs a renewal or an expiry.
    pub fn ttl(&self) -> Duration {
        match (self.step, self.fault) {
            (Step::Work, _)
            | (Step::Release | Step::StaleRelease, Fault::Outage)
            | (Step::Acquire, Fault::Revocation) => TTL,
            // A client may let a plain lease expire after its shutdown.
            _ if self.work == Work::Interrupted && self.period().is_none() => TTL,
            _ => Duration::from_millis(LONG_MS),
        }
    }

    pub fn wait(&self) -> Duration {
        Duration::from_millis(if self.step == Step::Wait { LONG_MS } else { 0 })
    }

    /// Returns the `at_most_every` period, if the lock has one.
    pub fn period(&self) -> Option<Duration> {
        match self.lock {
            Lock::MinimumHold => Some(Duration::from_secs(180)),
            Lock::LongHold => Some(Duration::from_hours(22)),
            Lock::Plain | Lock::Reentered | Lock::Leader => None,
        }
    }

    pub fn cancels_acquire(&self) -> bool {
        self.work == Work::Cancelled && matches!(self.step, Step::Acquire | Step::Wait)
    }
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { step, fault, proxies, work, lock } = self;
        write!(f, "{step:?}/{fault:?}/{proxies:?}/{work:?}/{lock:?}")
    }
}
