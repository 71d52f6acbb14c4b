//! Collects the latencies and errors of concurrent clients in shards that are drained periodically.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::results::ErrorCount;
use crate::stats::latency::LatencyHistogram;
use crate::targets::client::OperationError;

/// The number of recorder shards. Sharding reduces mutex contention between client threads.
const SHARDS: usize = 8;

/// The latencies and errors of a set of acquire/release cycles.
#[derive(Clone, Debug, Default)]
pub struct CycleStats {
    /// The latencies of completed cycles, from the actual or scheduled start to the end of the
    /// release.
    pub cycle: LatencyHistogram,
    /// The latencies of granted and contended acquires. Unstarted open-loop cycles also contribute
    /// their waiting time.
    pub acquire: LatencyHistogram,
    /// The waiting times of open-loop cycles that never started, from the scheduled start to the
    /// end of the window.
    pub unstarted: LatencyHistogram,
    /// The number of acquires that found the lock held.
    pub contended: u64,
    /// The number of acquires, renewals and releases, including failed ones.
    pub requests: u64,
    pub errors: ErrorCounts,
}

impl CycleStats {
    /// Returns the number of completed cycles.
    pub fn completed_cycles(&self) -> u64 {
        self.cycle.count()
    }

    /// Returns the latencies of completed cycles combined with the waiting times of cycles that
    /// never started.
    pub fn all_cycle_latencies(&self) -> LatencyHistogram {
        let mut all = self.cycle.clone();
        all.add(&self.unstarted);
        all
    }

    /// Adds all latencies and errors from `other`.
    pub fn add(&mut self, other: &Self) {
        self.cycle.add(&other.cycle);
        self.acquire.add(&other.acquire);
        self.unstarted.add(&other.unstarted);
        self.contended += other.contended;
        self.requests += other.requests;
        self.errors.add(&other.errors);
    }

    fn clear(&mut self) {
        self.cycle.clear();
        self.acquire.clear();
        self.contended = 0;
        self.requests = 0;
        self.errors.0.clear();
    }
}

/// The number of errors and the first error message for each error category.
#[derive(Clone, Debug, Default)]
pub struct ErrorCounts(BTreeMap<String, (u64, String)>);

impl ErrorCounts {
    fn record(&mut self, failure: &OperationError) {
        match self.0.get_mut(failure.kind.as_ref()) {
            Some((count, _)) => *count += 1,
            None => drop(self.0.insert(failure.kind.to_string(), (1, failure.message.clone()))),
        }
    }

    fn add(&mut self, other: &Self) {
        for (kind, (count, example)) in &other.0 {
            self.0.entry(kind.clone()).or_insert_with(|| (0, example.clone())).0 += count;
        }
    }

    /// Returns the total number of errors in all categories.
    pub fn count(&self) -> u64 {
        self.0.values().map(|(count, _)| count).sum()
    }

    /// Returns the error categories, with the most frequent first.
    pub fn by_kind(&self) -> Vec<ErrorCount> {
        let mut counts = Vec::new();
        for (kind, (count, example)) in &self.0 {
            counts.push(ErrorCount { kind: kind.clone(), count: *count, example: example.clone() });
        }
        counts.sort_by_key(|error| std::cmp::Reverse(error.count));
        counts
    }
}

/// A sharded collector in which concurrent clients record their latencies and errors.
#[derive(Debug, Default)]
pub struct ShardedRecorder([Mutex<CycleStats>; SHARDS]);

impl ShardedRecorder {
    /// Counts one request of `client`, and lets `update` record its outcome.
    fn with_shard(&self, client: usize, update: impl FnOnce(&mut CycleStats)) {
        let mut shard = self.0[client % SHARDS].lock().unwrap_or_else(PoisonError::into_inner);
        shard.requests += 1;
        update(&mut shard);
    }

    /// Records a successful renewal.
    pub fn record_renewal(&self, client: usize) {
        self.with_shard(client, |_| {});
    }

    /// Records the latency of a successful acquire.
    pub fn record_acquire(&self, client: usize, latency: Duration) {
        self.with_shard(client, |stats| stats.acquire.record(latency));
    }

    /// Records an acquire that found the lock held.
    pub fn record_contended(&self, client: usize, latency: Duration) {
        self.with_shard(client, |stats| {
            stats.acquire.record(latency);
            stats.contended += 1;
        });
    }

    /// Records the latency of a completed acquire/release cycle.
    pub fn record_cycle(&self, client: usize, latency: Duration) {
        self.with_shard(client, |stats| stats.cycle.record(latency));
    }

    /// Records a failed operation.
    pub fn record_error(&self, client: usize, failure: &OperationError) {
        self.with_shard(client, |stats| stats.errors.record(failure));
    }

    /// Returns everything recorded since the previous call and resets the shards.
    pub fn drain(&self) -> CycleStats {
        let mut sum = CycleStats::default();
        for shard in &self.0 {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            if shard.requests > 0 {
                sum.add(&shard);
                shard.clear();
            }
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_returns_each_sample_once() {
        let recorder = ShardedRecorder::default();
        for client in 0..20 {
            recorder.record_acquire(client, Duration::from_millis(1));
            recorder.record_cycle(client, Duration::from_millis(2));
        }
        recorder.record_error(3, &OperationError::new("acquire: unavailable", "the first"));
        recorder.record_error(3, &OperationError::new("acquire: unavailable", "the second"));
        recorder.record_error(4, &OperationError::new("release: not held", "another"));
        let mut stats = recorder.drain();
        assert_eq!(
            (stats.completed_cycles(), stats.acquire.count(), stats.errors.count()),
            (20, 20, 3)
        );
        assert_eq!(recorder.drain().completed_cycles(), 0);
        recorder.record_error(5, &OperationError::new("release: not held", "again"));
        stats.add(&recorder.drain());
        let errors: Vec<_> = stats
            .errors
            .by_kind()
            .into_iter()
            .map(|error| (error.kind, error.count, error.example))
            .collect();
        let expected =
            [("acquire: unavailable", 2, "the first"), ("release: not held", 2, "another")];
        assert_eq!(
            errors,
            expected.map(|(kind, count, example)| (kind.to_owned(), count, example.to_owned()))
        );
    }
}
