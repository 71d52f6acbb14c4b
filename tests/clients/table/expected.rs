//! The expected result of each case, by the rules in `docs/design/protocol/clients.md`.

use super::case::{Case, Fault, Lock, Proxies, Step, Work};

/// When a rival gets the lock after the job has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freed {
    AtOnce,
    /// After the client's background retries.
    Soon,
    AfterThePeriod,
}

pub struct Expected {
    /// Whether the work receives its loss signal.
    pub is_signalled: bool,
    /// The correct sequences of the job's events, without the loss signal.
    pub histories: Vec<&'static str>,
    /// Whether the lock has a period that lasts at least until the work ends.
    pub has_period: bool,
    pub freed: Freed,
}

/// Returns what the caller and a rival must see. `is_command` selects `redlockd run`.
pub fn expected(case: Case, is_command: bool) -> Expected {
    let Case { step, fault, lock, .. } = case;

    // Rule 7: a cancelled acquire leaves no lock.
    if case.cancels_acquire() {
        return Expected {
            is_signalled: false,
            histories: vec!["cancelled"],
            has_period: false,
            freed: Freed::Soon,
        };
    }

    // Rules 2 to 5: a lease survives every other fault. Its first TTL covers a minimum hold.
    let is_signalled = match (step, fault) {
        (Step::Acquire | Step::Work, Fault::Revocation) => true,
        (Step::Work, Fault::Outage) => lock != Lock::MinimumHold,
        _ => false,
    };

    // `redlockd run` terminates its command at the loss signal.
    let work = if is_command && is_signalled { Work::Cancelled } else { case.work };
    let history = |is_lost| match work {
        Work::Cancelled if !is_signalled => "started cancelled",
        // The command exits with 0 at SIGTERM.
        Work::Interrupted if is_command => "started done",
        Work::Interrupted => "started failed",
        _ if is_lost && lock == Lock::Leader => "started started done",
        Work::Fails => "started failed",
        _ if is_lost => "started not_held",
        _ => "started done",
    };

    // Rule 6: a release reports a loss, unless it gets no response or may have freed the lock.
    let is_stale = step == Step::StaleRelease;
    // `redlockd run` keeps the exit code of its command, which may have released the lock.
    let mut histories = vec![history(is_signalled || (is_stale && !is_command))];
    // A load balancer accepts the request even if its proxy refuses the connection.
    let is_answered = matches!(fault, Fault::RateLimit | Fault::Revocation)
        || (fault == Fault::Refused && case.proxies != Proxies::Balanced)
        || (fault, case.proxies) == (Fault::Hung, Proxies::One);
    if is_stale && !is_answered {
        histories.push(history(false));
    }

    // Rule 10: closing ends `lead`, without an error in JavaScript. In Rust, an earlier loss has
    // already restarted the work.
    if (work, lock) == (Work::Interrupted, Lock::Leader) {
        histories = vec!["started unavailable", "started done"];
        if is_signalled || is_stale || fault == Fault::Revocation {
            histories.push("started started done");
        }
    }

    // The short lease of an interrupted command can be lost just before the shutdown.
    if is_command
        && work == Work::Interrupted
        && (is_stale || (step, fault) == (Step::Release, Fault::Revocation))
    {
        histories.push("started not_held");
    }

    // `redlockd run` renews a minimum hold at once, and can find the loss before its command
    // starts.
    if is_command && (step, fault, lock) == (Step::Acquire, Fault::Revocation, Lock::MinimumHold) {
        histories.push("not_held");
    }

    // Rule 6: only success keeps the period, but a process that has exited cannot end it.
    let is_revoked = is_stale || (fault == Fault::Revocation && step != Step::Wait);
    let is_unreleased =
        is_command && work != Work::Interrupted && (step, fault) == (Step::Release, Fault::Outage);
    let has_period = case.period().is_some() && !is_revoked;
    let freed = if has_period && (work == Work::Succeeds || is_unreleased) {
        Freed::AfterThePeriod
    } else if matches!(work, Work::Cancelled | Work::Interrupted) || fault == Fault::Outage {
        Freed::Soon
    } else {
        Freed::AtOnce
    };

    Expected { is_signalled, histories, has_period, freed }
}
