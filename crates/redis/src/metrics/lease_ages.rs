//! The gauges with the age of the oldest lease that this proxy is renewing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metrics::{Gauge, gauge};
use parking_lot::Mutex;
use redlockd_engine::inspection::oldest_leases::OldestLeases;
use redlockd_engine::lease::{LockName, LockValue};
use tokio::time::Instant;

use super::PrefixMetrics;

struct AgeSeries {
    leases: Mutex<OldestLeases<Instant>>,
    gauge: Gauge,
}

impl AgeSeries {
    fn new(gauge: Gauge) -> Self {
        Self { leases: Mutex::default(), gauge }
    }
}

/// The oldest renewed leases, in all and for each configured prefix.
pub struct LeaseAges {
    prefixes: Arc<PrefixMetrics>,
    /// The series of each prefix, and then that of all names.
    series: Vec<AgeSeries>,
    /// The latest grant time of a renewed lease. The release of a younger lease takes no mutex.
    latest_grant_ms: AtomicU64,
}

impl LeaseAges {
    /// Registers the gauges. `names` are the prefixes from which `prefixes` was built.
    pub(super) fn new(names: &[Arc<str>], prefixes: Arc<PrefixMetrics>) -> Self {
        let per_prefix = names.iter().map(|prefix| {
            gauge!("redlock_prefix_oldest_lease_age_seconds", "prefix" => prefix.to_string())
        });
        let gauges = per_prefix.chain([gauge!("redlock_oldest_lease_age_seconds")]);
        let series = gauges.map(AgeSeries::new).collect();
        Self { prefixes, series, latest_grant_ms: AtomicU64::new(0) }
    }

    fn series_of<'a>(
        &self,
        names: impl Iterator<Item = &'a LockName>,
    ) -> impl Iterator<Item = &AgeSeries> {
        let matching = self.prefixes.matching(names.map(LockName::as_str));
        matching.indexes().map(|index| &self.series[index]).chain(self.series.last())
    }

    pub fn on_renewed<'a>(
        &self,
        value: &LockValue,
        granted_at: SystemTime,
        names: impl Iterator<Item = &'a LockName>,
        valid_until: Instant,
    ) {
        let granted_ms = unix_ms(granted_at);
        self.latest_grant_ms.fetch_max(granted_ms, Ordering::Relaxed);

        for series in self.series_of(names) {
            series.leases.lock().on_renewed((granted_ms, value.clone()), valid_until);
        }
    }

    pub fn on_ended<'a>(
        &self,
        value: &LockValue,
        granted_at: SystemTime,
        names: impl Iterator<Item = &'a LockName>,
    ) {
        let granted_ms = unix_ms(granted_at);
        if granted_ms > self.latest_grant_ms.load(Ordering::Relaxed) {
            return;
        }

        let lease = (granted_ms, value.clone());
        for series in self.series_of(names) {
            series.leases.lock().on_ended(&lease);
        }
    }

    pub fn on_revoked(&self, value: &LockValue) {
        for series in &self.series {
            series.leases.lock().on_revoked(value);
        }
    }

    /// Sets the gauges. A series without a renewed lease is 0.
    pub fn update(&self, now: Instant, wall_clock: SystemTime) {
        for AgeSeries { leases, gauge } in &self.series {
            let granted_ms = leases.lock().earliest_grant_ms(now);
            let age_ms = granted_ms.map_or(0, |ms| unix_ms(wall_clock).saturating_sub(ms));
            gauge.set(Duration::from_millis(age_ms));
        }
    }
}

/// Converts a time to the precision that an encoded lock ID has.
fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
