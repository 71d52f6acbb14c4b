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
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::membership::Announcement;
use redlockd_engine::nodes::membership_record::IncarnationId;
use tokio::time::Instant;

use crate::node::Operation;
use crate::node::calls::notes;
use crate::node::reserved_keys::PROBE_KEY;

/// The minimum TTL of an announcement. The TTL is longer if probes are infrequent.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(10);

/// The ratio of an announcement's TTL to its refresh interval.
const INTERVAL_DIVISOR: u32 = 4;

/// The announcements that one node must store.
#[derive(Default, PartialEq)]
pub(in crate::node) struct SettingsInUse {
    pub announcements: Vec<Announcement>,
    /// The node's incarnation ID. A new incarnation may lack the announcements.
    pub incarnation: Option<IncarnationId>,
}

/// A timer that periodically records on one node which settings this proxy relies on.
#[derive(Default)]
pub(in crate::node) struct SettingsInUseAnnouncer(Mutex<Option<(SettingsInUse, Instant)>>);

impl SettingsInUseAnnouncer {
    /// Returns the operations that announce `settings`, if they are new or due at `now`.
    pub(in crate::node) fn due(
        &self,
        now: Instant,
        probe_interval: Duration,
        settings: SettingsInUse,
    ) -> Vec<Operation> {
        let ttl = ANNOUNCEMENT_TTL.max(INTERVAL_DIVISOR * probe_interval);
        let mut last = self.0.lock();
        if let Some((sent, sent_at)) = &*last
            && *sent == settings
            && now < *sent_at + ttl / INTERVAL_DIVISOR
        {
            return Vec::new();
        }

        let announce =
            |it: &Announcement| notes::write(it.key().into(), "1".into(), ceil_millis(ttl)).into();
        let mut writes = Vec::from_iter(settings.announcements.iter().map(announce));
        // A full server accepts a deletion, and then all further writes of the same script.
        if !writes.is_empty() {
            writes.insert(0, notes::delete(&[PROBE_KEY.into()]).into());
        }
        *last = Some((settings, now));
        writes
    }
}
