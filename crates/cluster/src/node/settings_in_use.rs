//! Stops other proxies from overwriting the cluster-wide settings that this proxy uses.
//!
//! See protocol section 6.
//!
//! The nodes store two such settings: the node list and `max_ttl`. An announcement is an expiring
//! key that marks one of them as in use. While it exists, no other proxy overwrites the setting
//! with the value from its own configuration. Announcements are sent with the periodic health
//! checks (probes), so they need no round trip of their own.

use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::membership::SettingFlags;
use redlockd_engine::validity::ceil_millis;
use tokio::time::Instant;

use super::Op;

pub(crate) const NODES_IN_USE_KEY: &str = "redlockd:in-use:nodes";
pub(crate) const MAX_TTL_IN_USE_KEY: &str = "redlockd:in-use:max-ttl";

/// The minimum TTL of the key that marks a setting as in use.
///
/// The TTL is longer if health checks are infrequent.
pub(crate) const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(10);

/// The ratio of an in-use marker's TTL to its refresh interval.
const INTERVAL_DIVISOR: u32 = 4;

/// A timer that periodically records on one node which settings this proxy relies on.
#[derive(Default)]
pub(super) struct SettingsInUseAnnouncer(Mutex<Option<Instant>>);

impl SettingsInUseAnnouncer {
    /// Returns the operations that refresh this proxy's in-use markers, if a refresh is due.
    ///
    /// `in_use` returns the settings to mark. It is called only if a refresh is due at `now`.
    pub(super) fn due(
        &self,
        now: Instant,
        probe_interval: Duration,
        in_use: impl FnOnce() -> SettingFlags,
    ) -> Vec<Op> {
        let (ttl, mut last) =
            (ANNOUNCEMENT_TTL.max(INTERVAL_DIVISOR * probe_interval), self.0.lock());
        if last.is_some_and(|last| now < last + ttl / INTERVAL_DIVISOR) {
            return Vec::new();
        }
        let SettingFlags { nodes, max_ttl } = in_use();
        *last = (nodes || max_ttl).then_some(now);
        let keys = [nodes.then_some(NODES_IN_USE_KEY), max_ttl.then_some(MAX_TTL_IN_USE_KEY)]
            .into_iter()
            .flatten();
        keys.map(|key| Op::Describe {
            key: key.into(),
            line: "1".into(),
            ms: ceil_millis(ttl),
            before: None,
        })
        .collect()
    }
}
