//! Counts the most frequent keys of the last minute in bounded memory.
//!
//! Each interval of ten seconds has a Misra-Gries summary. A summary is exact for up to
//! [`MAX_KEYS`] keys. With more, a count is too low by at most 1/512 of the interval's total, so
//! a stream of unique keys cannot displace a frequent one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The maximum number of keys per interval.
pub const MAX_KEYS: usize = 1_024;

const INTERVAL_SECONDS: u64 = 10;

/// The number of complete intervals that count, besides the current one.
const PAST_INTERVALS: u64 = 6;

/// Occurrences per key in the last 60 to 70 seconds. Times count from any fixed instant.
#[derive(Debug)]
pub struct RecentCounts<K> {
    /// The number and the counts of each interval, oldest first.
    intervals: VecDeque<(u64, BTreeMap<K, u64>)>,
}

impl<K> Default for RecentCounts<K> {
    fn default() -> Self {
        Self { intervals: VecDeque::new() }
    }
}

fn interval_at(now: Duration) -> u64 {
    now.as_secs() / INTERVAL_SECONDS
}

fn is_recent(interval: u64, now: Duration) -> bool {
    interval + PAST_INTERVALS >= interval_at(now)
}

impl<K: Ord + Clone> RecentCounts<K> {
    /// Adds `count` occurrences of `key`.
    pub fn add(&mut self, key: K, count: u64, now: Duration) {
        if self.intervals.back().is_none_or(|(last, _)| *last < interval_at(now)) {
            self.intervals.retain(|(interval, _)| is_recent(*interval, now));
            self.intervals.push_back((interval_at(now), BTreeMap::new()));
        }
        let (_, counts) = self.intervals.back_mut().expect("the current interval exists");

        *counts.entry(key).or_default() += count;
        if counts.len() > MAX_KEYS {
            subtract_median(counts);
        }
    }

    /// Returns the count of each key that has occurred recently.
    pub fn totals(&self, now: Duration) -> BTreeMap<K, u64> {
        let recent = self.intervals.iter().filter(|(interval, _)| is_recent(*interval, now));

        let mut totals = BTreeMap::new();
        for (key, count) in recent.flat_map(|(_, counts)| counts) {
            *totals.entry(key.clone()).or_default() += count;
        }
        totals
    }
}

/// Lowers every count by the median, which removes at least half of the keys.
fn subtract_median<K: Ord>(counts: &mut BTreeMap<K, u64>) {
    let mut values = Vec::from_iter(counts.values().copied());
    let (_, &mut median, _) = values.select_nth_unstable(counts.len() / 2);

    counts.retain(|_, count| {
        *count = count.saturating_sub(median);
        *count > 0
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn counts_are_exact_and_last_for_a_minute() {
        let mut counts = RecentCounts::default();
        counts.add("a", 2, 9 * SECOND);
        counts.add("a", 3, 30 * SECOND);
        counts.add("b", 1, 30 * SECOND);

        assert_eq!(counts.totals(69 * SECOND), BTreeMap::from([("a", 5), ("b", 1)]));
        assert_eq!(counts.totals(70 * SECOND), BTreeMap::from([("a", 3), ("b", 1)]));
        assert_eq!(counts.totals(100 * SECOND), BTreeMap::new());
    }

    #[test]
    fn a_million_keys_fit_and_do_not_displace_a_frequent_one() {
        const HOT: u32 = u32::MAX;
        let mut counts = RecentCounts::default();
        for key in 0..1_000_000 {
            let now = SECOND * key / 10_000;
            counts.add(key, 1, now);
            if key % 100 == 0 {
                counts.add(HOT, 1, now);
            }
        }

        let stored: usize = counts.intervals.iter().map(|(_, counts)| counts.len()).sum();
        assert!(stored <= 7 * MAX_KEYS, "{stored} keys");

        // The last seven intervals have 707,000 occurrences, and 7,000 of them are of the hot key.
        let totals = counts.totals(99 * SECOND);
        assert!((7_000 - 707_000 / 512..=7_000).contains(&totals[&HOT]), "{}", totals[&HOT]);
        assert!(totals.iter().all(|(key, count)| *key == HOT || *count == 1));
    }
}
