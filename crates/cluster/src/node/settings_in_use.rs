//! Stops other proxies from overwriting the cluster-wide settings that this proxy uses.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Stored settings".
//!
//! These are the node list, `max_ttl` and the data loss policy. An announcement is an expiring
//! key that marks one of them as in use. While it exists, no other proxy overwrites the setting
//! with the value from its own configuration. Announcements are sent with the periodic health
//! checks (probes), so they need no round trip of their own.

use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::validity::ceil_millis;
use tokio::time::Instant;

use super::Operation;

pub(crate) const NODES_IN_USE_KEY: &str = "redlockd:in-use:nodes";
pub(crate) const MAX_TTL_IN_USE_KEY: &str = "redlockd:in-use:max-ttl";
pub(crate) const WAIT_IN_USE_KEY: &str = "redlockd:in-use:wait";

/// The minimum TTL of the key that marks a setting as in use.
///
/// The TTL is longer if health checks are infrequent.
pub(crate) const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(10);

/// The ratio of an in-use marker's TTL to its refresh interval.
const INTERVAL_DIVISOR: u32 = 4;

/// A timer that periodically records on one node which settings this proxy relies on.
#[derive(Default)]
pub(super) struct SettingsInUseAnnouncer(Mutex<Option<Announcement>>);

struct Announcement {
    keys: Vec<&'static str>,
    sent_at: Instant,
}

impl SettingsInUseAnnouncer {
    /// Returns the operations that set the in-use markers `keys`, if they are new or due at `now`.
    pub(super) fn due(
        &self,
        now: Instant,
        probe_interval: Duration,
        keys: Vec<&'static str>,
    ) -> Vec<Operation> {
        let ttl = ANNOUNCEMENT_TTL.max(INTERVAL_DIVISOR * probe_interval);
        let mut last = self.0.lock();
        if let Some(last) = &*last
            && last.keys == keys
            && now < last.sent_at + ttl / INTERVAL_DIVISOR
        {
            return Vec::new();
        }

        let keys = &last.insert(Announcement { keys, sent_at: now }).keys;
        let ms = ceil_millis(ttl);
        keys.iter()
            .map(|&key| Operation::WriteMetadata {
                key: key.into(),
                line: "1".into(),
                ms,
                before: None,
            })
            .collect()
    }
}
