//! Records the events in which a node may have lost locks, for metrics and the status page.

use tokio::time::Instant;

/// The latest eviction and resumption of one node that this proxy has observed.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossHistory {
    /// The time at which the server's eviction count last rose.
    pub evicted_at: Option<Instant>,
    /// The time at which the node last resumed after earlier use.
    pub resumed_at: Option<Instant>,
    /// The latest `evicted_keys` statistic of the current Redis process.
    evicted_keys: Option<u64>,
}

impl LossHistory {
    /// Records a reading of `evicted_keys`, and returns the number of new evictions.
    ///
    /// The first reading of a process counts none, because its evictions can be months old.
    pub(super) fn on_evicted_keys(&mut self, total: u64, now: Instant) -> u64 {
        let previous = self.evicted_keys.replace(total).unwrap_or(total);
        let new_evictions = total.saturating_sub(previous);
        if new_evictions > 0 {
            self.evicted_at = Some(now);
        }
        new_evictions
    }

    pub(super) fn on_new_process(&mut self) {
        self.evicted_keys = None;
    }
}
