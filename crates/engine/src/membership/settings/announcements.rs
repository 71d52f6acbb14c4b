//! Decides when no running proxy relies on a stored setting any more.
//!
//! An *announcement* is an expiring key that proxies refresh while they rely on a setting. A server
//! can refuse, evict or lose that key, so its absence alone shows nothing.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Missing announcements".

use std::collections::BTreeMap;
use std::time::Duration;

use crate::membership::MembershipView;
use crate::nodes::membership_record::IncarnationId;
use crate::quorum::{NodeIndex, Quorum};

/// The time that running proxies have to repeat an announcement, including a reconnect.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);

/// The shorter time for an announcement of `wait`, whose absence can end a quarantine.
const WAIT_REFRESH_TIMEOUT: Duration = Duration::from_secs(6);

/// The longest time between two readings that counts as continuous observation.
const MAX_READING_GAP: Duration = Duration::from_secs(3);

/// A stored setting on which a proxy can rely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Announcement {
    /// The stored node list.
    NodeList,
    /// The stored `max_ttl`.
    MaxTtl,
    /// The `wait` policy.
    Wait,
}

impl Announcement {
    /// Returns the announcement's Redis key. This is a stored format.
    pub fn key(self) -> &'static str {
        match self {
            Self::NodeList => "redlockd:in-use:nodes",
            Self::MaxTtl => "redlockd:in-use:max-ttl",
            Self::Wait => "redlockd:in-use:wait",
        }
    }

    /// Returns whether the setting is a data loss policy.
    pub fn is_policy(self) -> bool {
        self == Self::Wait
    }

    fn refresh_timeout(self) -> Duration {
        if self == Self::Wait { WAIT_REFRESH_TIMEOUT } else { REFRESH_TIMEOUT }
    }
}

/// One node's reply to a poll for an announcement.
#[derive(Clone, Copy, Debug, Default)]
pub struct AnnouncementReading {
    /// The time until the announcement expires, or `None` if the node lacks it.
    pub ttl: Option<Duration>,
    /// Whether the reply counts as a vote.
    pub has_vote: bool,
    /// Whether the node has accepted a test write.
    pub accepts_writes: bool,
    /// The time since the server's last known eviction, or `None` if none is known.
    pub since_eviction: Option<Duration>,
    /// The node's incarnation ID, or `None` if it has no membership record.
    pub incarnation: Option<IncarnationId>,
}

/// The readings of one announcement on one node.
#[derive(Debug, Default)]
struct NodeWatch {
    /// The time of the last reading, or `None` if the last poll failed.
    read_at: Option<Duration>,
    incarnation: Option<IncarnationId>,
    /// The last seen expiry, which outlasts a loss of the key.
    expires_at: Duration,
    absent_since: Option<Duration>,
    /// The time since which the node would have kept an announcement.
    reliable_since: Duration,
}

/// The evidence that one announcement is missing.
#[derive(Debug)]
pub struct AnnouncementWatch {
    announcement: Announcement,
    nodes: BTreeMap<NodeIndex, NodeWatch>,
}

impl AnnouncementWatch {
    /// Creates a watch without any readings.
    pub fn new(announcement: Announcement) -> Self {
        Self { announcement, nodes: BTreeMap::new() }
    }

    /// Records the result of a poll. `None` means that the node has not replied.
    pub fn record(&mut self, node: NodeIndex, reading: Option<AnnouncementReading>, now: Duration) {
        let known = self.nodes.entry(node).or_default();
        let Some(reading) = reading else {
            known.read_at = None;
            return;
        };

        let is_continuous = known.read_at.is_some_and(|at| now <= at + MAX_READING_GAP);
        if !is_continuous || !is_reliable(self.announcement, &reading, known.incarnation) {
            known.reliable_since = now;
        }
        known.read_at = Some(now);
        known.incarnation = reading.incarnation;

        if let Some(ttl) = reading.ttl {
            known.expires_at = now.saturating_add(ttl);
            known.absent_since = None;
        } else {
            known.absent_since.get_or_insert(now);
        }
    }

    /// Returns whether the latest readings show that no running proxy makes the announcement.
    pub fn is_missing(&self, quorum: Quorum) -> bool {
        let timeout = self.announcement.refresh_timeout();
        let mut witnesses = 0;
        for known in quorum.members().filter_map(|node| self.nodes.get(&node)) {
            let Some(now) = known.read_at else { continue };
            let has_ended = now >= known.expires_at
                && known.absent_since.is_some_and(|since| now >= since + timeout);

            // A proxy that reaches only a minority still relies on the policy for its leases.
            if !has_ended && self.announcement.is_policy() {
                return false;
            }
            witnesses += usize::from(has_ended && now >= known.reliable_since + REFRESH_TIMEOUT);
        }
        quorum.reached(witnesses)
    }
}

/// Returns whether the node would have kept an announcement since it had the incarnation `previous`.
fn is_reliable(
    announcement: Announcement,
    reading: &AnnouncementReading,
    previous: Option<IncarnationId>,
) -> bool {
    if !reading.accepts_writes {
        return false;
    }
    // A change of the policy needs no votes, so that it can end a quarantine.
    if !reading.has_vote && !announcement.is_policy() {
        return false;
    }

    let is_evicting = reading.since_eviction.is_some_and(|time| time <= MAX_READING_GAP);
    if is_evicting {
        // `resume` is the remedy for an evicting cache, where each eviction starts an incarnation.
        return announcement == Announcement::Wait;
    }
    reading.incarnation == previous
}

impl MembershipView {
    /// Returns the announcements that this proxy refreshes.
    pub fn own_announcements(&self) -> Vec<Announcement> {
        let settings = self.settings_in_use().announcements();
        settings.chain(self.policy.announces_wait().then_some(Announcement::Wait)).collect()
    }

    /// Returns the announcements that keep this proxy from changing a stored setting.
    pub fn opposing_announcements(&self) -> Vec<Announcement> {
        let may_change = !self.options.is_bootstrap_command;
        let policy = (may_change && self.wants_resume()).then_some(Announcement::Wait);
        self.wanted_changes().announcements().chain(policy).collect()
    }

    /// Returns the incarnation ID in the node's membership record, or `None` if it has no record.
    pub fn incarnation(&self, node: NodeIndex) -> Option<IncarnationId> {
        Some(self.record(node)?.id)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn absent() -> AnnouncementReading {
        AnnouncementReading { has_vote: true, accepts_writes: true, ..Default::default() }
    }

    fn present(seconds: u64) -> AnnouncementReading {
        AnnouncementReading { ttl: Some(Duration::from_secs(seconds)), ..absent() }
    }

    /// Polls three nodes every second, and returns the first second with a missing announcement.
    fn missing_at(
        announcement: Announcement,
        read: impl Fn(NodeIndex, u64) -> Option<AnnouncementReading>,
    ) -> Option<u64> {
        let quorum = Quorum::of(3).unwrap();
        let mut watch = AnnouncementWatch::new(announcement);
        (0..200).find(|&second| {
            for node in quorum.members() {
                watch.record(node, read(node, second), Duration::from_secs(second));
            }
            watch.is_missing(quorum)
        })
    }

    #[test]
    fn an_outage_restarts_the_observation() {
        let read = |_, second| (second != 8).then(absent);
        assert_eq!(missing_at(Announcement::Wait, read), Some(19));
    }

    #[test]
    fn a_minority_keeps_only_the_policy() {
        let read = |node, _| Some(if node == 0 { present(10) } else { absent() });
        assert_eq!(missing_at(Announcement::Wait, read), None);
        assert_eq!(missing_at(Announcement::NodeList, read), Some(10));
    }

    #[test]
    fn only_the_policy_changes_without_votes() {
        let read = |_, _| Some(AnnouncementReading { has_vote: false, ..absent() });
        assert_eq!(missing_at(Announcement::Wait, read), Some(10));
        assert_eq!(missing_at(Announcement::MaxTtl, read), None);
    }

    proptest! {
        #[test]
        fn a_lost_announcement_lasts_until_its_expiry(seen in 5..50_u64, ttl in 0..120_u64) {
            let read = |_, second| Some(if second <= seen { present(ttl) } else { absent() });
            prop_assert_eq!(missing_at(Announcement::Wait, read), Some(seen + ttl.max(7)));
            prop_assert_eq!(missing_at(Announcement::MaxTtl, read), Some(seen + ttl.max(11)));
        }
    }
}
