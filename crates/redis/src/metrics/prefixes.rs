//! The series for the name prefixes in `metrics.prefixes`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, counter, gauge};

use super::{RequestOutcome, Rpc, per_outcome};

/// The maximum number of prefixes in `metrics.prefixes`.
pub const MAX_PREFIXES: usize = u64::BITS as usize;

/// A subset of the configured prefixes, with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefixSet(u64);

impl PrefixSet {
    /// Returns whether the set has no prefix.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the positions of the set's prefixes in the configuration.
    pub(super) fn indexes(self) -> impl Iterator<Item = usize> {
        let end = u64::BITS - self.0.leading_zeros();
        (0..end as usize).filter(move |index| self.0 & (1 << index) != 0)
    }
}

struct PrefixSeries {
    prefix: Arc<str>,
    /// The counters of acquires, indexed by [`RequestOutcome`].
    acquires: Vec<Option<Counter>>,
    waiters: Gauge,
    /// The time waited. A counter is an integer, so `waited_micros` keeps the fractions.
    wait_seconds: Counter,
    waited_micros: AtomicU64,
}

/// The counts of acquires and waiters for each configured prefix.
pub struct PrefixMetrics(Vec<PrefixSeries>);

impl PrefixMetrics {
    pub(super) fn new(prefixes: &[Arc<str>]) -> Self {
        assert!(prefixes.len() <= MAX_PREFIXES, "the configuration limits the prefixes");

        let series = prefixes.iter().map(|prefix| PrefixSeries {
            prefix: prefix.clone(),
            acquires: per_outcome(Rpc::Acquire, |outcome| {
                let prefix = prefix.to_string();
                counter!("redlock_prefix_acquires_total", "prefix" => prefix, "outcome" => outcome)
            }),
            waiters: gauge!("redlock_prefix_waiters", "prefix" => prefix.to_string()),
            wait_seconds: counter!(
                "redlock_prefix_wait_seconds_total",
                "prefix" => prefix.to_string()
            ),
            waited_micros: AtomicU64::new(0),
        });
        Self(series.collect())
    }

    /// Returns whether no prefix is configured.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the prefixes with which any of `names` starts.
    pub fn matching<'a>(&self, names: impl Iterator<Item = &'a str>) -> PrefixSet {
        let mut bits = 0;
        for name in names {
            for (index, series) in self.0.iter().enumerate() {
                bits |= u64::from(name.starts_with(&*series.prefix)) << index;
            }
        }
        PrefixSet(bits)
    }

    /// Counts a completed acquire once for each of `prefixes`.
    pub fn count_acquire(&self, prefixes: PrefixSet, outcome: RequestOutcome) {
        for index in prefixes.indexes() {
            if let Some(counter) = &self.0[index].acquires[outcome as usize] {
                counter.increment(1);
            }
        }
    }

    /// Adds the time that one request has spent in the wait queue of the lock `name`.
    pub fn add_wait(&self, name: &str, waited: Duration) {
        let micros = u64::try_from(waited.as_micros()).unwrap_or_default();
        for index in self.matching([name].into_iter()).indexes() {
            let series = &self.0[index];
            let total = series.waited_micros.fetch_add(micros, Ordering::Relaxed) + micros;
            series.wait_seconds.absolute(Duration::from_micros(total).as_secs());
        }
    }

    /// Sets the numbers of waiters from the name and the length of every wait queue.
    pub fn set_waiters<'a>(&self, queues: impl Iterator<Item = (&'a str, usize)>) {
        let mut waiters = [0; MAX_PREFIXES];
        for (name, length) in queues {
            for index in self.matching([name].into_iter()).indexes() {
                waiters[index] += length;
            }
        }

        for (series, waiters) in self.0.iter().zip(waiters) {
            series.waiters.set(waiters as f64);
        }
    }
}
