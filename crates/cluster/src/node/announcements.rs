//! Announces on a node which stored settings this proxy uses (protocol section 6).
//!
//! While an announcement is stored, no other proxy replaces the setting with its configured value.
//! Announcements travel with the probes, so that they need no round trip of their own.

use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::membership::SettingFlags;
use redlockd_engine::validity::ceil_millis;
use tokio::time::Instant;

use super::Op;

pub(crate) const NODES_IN_USE_KEY: &str = "redlockd:in-use:nodes";
pub(crate) const MAX_TTL_IN_USE_KEY: &str = "redlockd:in-use:max-ttl";

/// The expiry of an announcement, unless the probe interval needs a longer one.
pub(crate) const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(10);

/// The minimum time between two announcements, as a fraction of their expiry.
const INTERVAL_DIVISOR: u32 = 4;

/// The time of the last announcement on one node.
#[derive(Default)]
pub(super) struct Announcer(Mutex<Option<Instant>>);

impl Announcer {
    /// Returns the writes that are due with a probe at `now`. `in_use` is called only if some are.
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
