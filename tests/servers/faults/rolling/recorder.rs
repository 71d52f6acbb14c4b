//! Records the history of a rolling test as the clients observed it, timed by this machine's clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::oracle::history::{History, RunTime};
use crate::support::recorder::Recorder;

/// Cloneable handle through which all tasks record into one history.
pub type CycleRecorder = Recorder<RecordedRun>;

#[derive(Default)]
pub struct RecordedRun {
    pub history: History,
    /// Descriptions of failed requests that the client's own retries did not hide.
    pub failures: Vec<String>,
    /// Number of acquire/release cycles scheduled so far.
    pub due: usize,
    /// Scheduled start time and end time of each completed cycle, ordered by end time.
    pub cycles: Vec<(RunTime, RunTime)>,
}

impl CycleRecorder {
    pub fn fail(&self, what: String) {
        let now = self.now();
        println!("{now:?}: {what}");
        self.state().failures.push(format!("{now:?}: {what}"));
    }

    /// Returns how many cycles both started and finished after `instant`.
    pub fn cycles_since(&self, instant: Instant) -> usize {
        let since = self.at(instant);
        let state = self.state();
        let ended = state.cycles.iter().rev().take_while(|(_, ended)| *ended >= since);
        ended.filter(|(begun, _)| *begun >= since).count()
    }
}

impl RecordedRun {
    /// Returns how many grants were requested while another client held the lock.
    pub fn waits(&self) -> usize {
        let mut ends: BTreeMap<&str, RunTime> = BTreeMap::new();
        let mut waits = 0;
        for lease in &self.history.leases {
            let end = lease.held.map_or(lease.granted_by, |held| held.until);
            waits += usize::from(
                ends.insert(&lease.name, end).is_some_and(|end| lease.not_before < end),
            );
        }
        waits
    }

    pub fn summary(&self) -> String {
        let mut times: Vec<Duration> =
            self.cycles.iter().map(|(begun, ended)| *ended - *begun).collect();
        times.sort_unstable();
        let percentile = |quantile: f64| {
            times
                .get((times.len() as f64 * quantile) as usize)
                .or(times.last())
                .copied()
                .unwrap_or_default()
        };

        let span = self.cycles.last().map_or(0.0, |(_, ended)| ended.as_secs_f64());
        format!(
            "{} restarts in {span:.0} s: {} pairs of {} that were due, {} calls failed; {} waited for somebody else; from due to \
             released: p50 {:.1?}, p99 {:.1?}, longest {:.1?}",
            self.history.faults.len(),
            self.cycles.len(),
            self.due,
            self.failures.len(),
            self.waits(),
            percentile(0.5),
            percentile(0.99),
            percentile(1.0),
        )
    }
}
