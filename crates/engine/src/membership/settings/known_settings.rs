//! Tracks the pinned settings and the `max_ttl` that the nodes store.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Stored settings".

use std::sync::Arc;
use std::time::Duration;

use super::operator_changes::SettingFlags;
use crate::lease::Ttl;
use crate::lease::validity::DriftFactor;
use crate::nodes::operator_overrides::{OperatorOverrides, VersionedSetting};

/// This proxy's knowledge of the settings that the nodes store.
#[derive(Debug)]
pub(in crate::membership) struct KnownSettings {
    configured_max_ttl: Ttl,
    drift: DriftFactor,
    /// The latest known settings that an operator has set with `nodes set` or `limits set`.
    pins: OperatorOverrides,
    /// The stored settings whose value no running proxy is configured with.
    unused: SettingFlags,
    /// The largest `max_ttl` of any node, in milliseconds.
    ///
    /// This includes a value that a node might have stored before it lost data.
    largest_ms: u64,
    /// Whether a quorum has kept its data. If so, no valid lease is longer than `largest_ms`.
    has_intact_quorum: bool,
    /// The time since which all nodes are known to store the operator's `max_ttl` (`limits set`).
    limit_stored_since: Option<Duration>,
    /// The longest TTL that may be granted, in milliseconds.
    grant_limit_ms: u64,
}

impl KnownSettings {
    pub(in crate::membership) fn new(configured_max_ttl: Ttl, drift: DriftFactor) -> Self {
        Self {
            configured_max_ttl,
            drift,
            pins: OperatorOverrides::default(),
            unused: SettingFlags::default(),
            largest_ms: 0,
            has_intact_quorum: false,
            limit_stored_since: None,
            grant_limit_ms: 0,
        }
    }

    /// Merges the pinned settings of a record. Returns whether any of them is newer.
    pub(in crate::membership) fn learn_pins(&mut self, pins: &OperatorOverrides) -> bool {
        let limit = self.pins.max_ttl_ms.clone();
        let has_changed = self.pins.merge(pins);
        if limit != self.pins.max_ttl_ms {
            self.restart_lowering();
        }
        has_changed
    }

    /// Merges the `max_ttl` of a record. Returns whether it exceeds all known values.
    pub(in crate::membership) fn learn_max_ttl(&mut self, max_ttl_ms: u64) -> bool {
        let is_larger = max_ttl_ms > self.largest_ms;
        self.largest_ms = self.largest_ms.max(max_ttl_ms);
        is_larger
    }

    /// Updates the stored `max_ttl`. `largest_ms` is the largest value in the listed records, or
    /// `None` if any node might have lost data.
    pub(super) fn review_stored_max_ttl(
        &mut self,
        largest_ms: Option<u64>,
        has_intact_quorum: bool,
    ) {
        if let Some(largest_ms) = largest_ms {
            // No node has lost a higher value, so one that this proxy remembers has been lowered.
            self.largest_ms = largest_ms;
        }
        self.has_intact_quorum = has_intact_quorum;
    }

    /// Updates the grant limit from the smallest limit in the listed records.
    pub(super) fn review_grant_limit(&mut self, smallest_ms: u64) {
        self.grant_limit_ms = smallest_ms.min(self.pins.ttl_limit_ms().unwrap_or(u64::MAX));
    }

    /// Notes that all nodes store the pinned `max_ttl`, so that longer leases can only expire.
    pub(super) fn on_limit_stored(&mut self, now: Duration) {
        self.limit_stored_since.get_or_insert(now);
    }

    /// Discards the time for which longer leases have been expiring.
    pub(in crate::membership) fn restart_lowering(&mut self) {
        self.limit_stored_since = None;
    }

    pub(in crate::membership) fn pin_nodes(&mut self, target: Vec<Arc<str>>, now_ms: u64) {
        self.pins.nodes = Some(VersionedSetting::after(self.pins.nodes.as_ref(), now_ms, target));
        self.restart_lowering();
    }

    pub(in crate::membership) fn pin_max_ttl(&mut self, max_ttl: Ttl, now_ms: u64) {
        let earlier = self.pins.max_ttl_ms.as_ref();
        self.pins.max_ttl_ms = Some(VersionedSetting::after(earlier, now_ms, max_ttl.as_millis()));
        self.restart_lowering();
    }

    pub(super) fn set_unused(&mut self, unused: SettingFlags) {
        self.unused = unused;
    }

    pub(in crate::membership) fn pins(&self) -> &OperatorOverrides {
        &self.pins
    }

    pub(in crate::membership) fn unused(&self) -> SettingFlags {
        self.unused
    }

    pub(super) fn grant_limit_ms(&self) -> u64 {
        self.grant_limit_ms
    }

    /// Returns the longest TTL that any valid lease can have, in milliseconds and without the
    /// allowance for clock drift.
    ///
    /// This proxy's configured `max_ttl` is included only if too few nodes have kept their data to
    /// show which value was really in use.
    pub(in crate::membership) fn stored_max_ttl_ms(&self) -> u64 {
        if self.has_intact_quorum {
            self.largest_ms
        } else {
            self.largest_ms.max(self.configured_max_ttl.as_millis())
        }
    }

    /// Returns whether this proxy intends to raise the stored `max_ttl` to its configured value.
    ///
    /// The change waits until no other proxy uses the stored value.
    pub(super) fn wants_configured_max_ttl(&self) -> bool {
        self.pins.max_ttl_ms.is_none()
            && self.configured_max_ttl.as_millis() > self.stored_max_ttl_ms()
    }

    /// Returns the stored `max_ttl` plus the allowance for clock drift.
    pub(in crate::membership) fn quarantine(&self) -> Duration {
        let mut ms = self.stored_max_ttl_ms();
        if mutant!("quarantine-ends-early") {
            ms /= 4;
        }
        Duration::from_millis(ms.saturating_add(self.drift.drift_ms(ms)))
    }

    /// Returns the time until all leases that exceed a lowered `max_ttl` have expired. Returns
    /// `None` while some node has not stored the new limit.
    pub(super) fn lowering_left(&self, now: Duration) -> Option<Duration> {
        Some(self.limit_stored_since?.saturating_add(self.quarantine()).saturating_sub(now))
    }

    /// Returns the `max_ttl` that should replace `stored_ms` if all nodes can store it now.
    pub(super) fn next_max_ttl_ms(&self, stored_ms: u64, now: Duration) -> u64 {
        let wanted_ms = match self.pins.ttl_limit_ms() {
            // All longer leases have expired, so the value may decrease.
            Some(limit_ms) if self.lowering_left(now) == Some(Duration::ZERO) => return limit_ms,
            Some(limit_ms) => limit_ms,
            None if self.unused.max_ttl => self.largest_ms.max(self.configured_max_ttl.as_millis()),
            None => self.largest_ms,
        };
        stored_ms.max(wanted_ms)
    }
}
