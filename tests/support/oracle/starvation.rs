//! Checks that waiters at one proxy are not starved by waiters at another
//! (`docs/design/protocol/wait-queues.md`, "Fairness between proxies").
//!
//! Runs with faults are skipped, because a proxy that reaches no quorum cannot grant anything.

use super::Violation;
use super::history::{History, RunTime, Wait};

/// The maximum number of consecutive grants at other proxies while a request waits.
///
/// In the simulation, a proxy grants at most five in a row, and then a random proxy wins the lock.
/// Losing 30 such races in a row is too unlikely to be chance.
const MAX_GRANTS_ELSEWHERE: usize = 150;

pub(super) fn check(history: &History) -> Vec<Violation> {
    if !history.faults.is_empty() {
        return Vec::new();
    }
    history.waits.iter().filter_map(|wait| passed_over(history, wait)).collect()
}

fn passed_over(history: &History, wait: &Wait) -> Option<Violation> {
    let end = wait.got.or(wait.left).unwrap_or(RunTime::MAX);
    let got = |own: bool| {
        let of_name = history.waits.iter().filter(|other| other.name == wait.name);
        of_name
            .filter(move |other| (other.queue == wait.queue) == own)
            .filter_map(|other| other.got)
            .filter(|at| *at < end)
    };
    let since = got(true).max().map_or(wait.joined, |last| last.max(wait.joined));
    let elsewhere = got(false).filter(|at| *at > since).count();
    (elsewhere > MAX_GRANTS_ELSEWHERE).then(|| Violation {
        invariant: "starvation",
        what: format!(
            "{}: {}, queued since {:?}, saw {elsewhere} grants elsewhere from {since:?} to {end:?}, and none here",
            wait.queue, wait.client, wait.joined
        ),
    })
}
