//! Tracks the key prefixes that the proxies of one group use.
//!
//! Applications with different prefixes can share the nodes, and any proxy can recover a node.
//! Each membership record therefore lists every prefix with the time of its last use, and a node
//! votes only for the prefixes in its record.
//!
//! See `docs/design/protocol/recovery.md`, "Several key prefixes".

use std::sync::Arc;

use crate::membership::MembershipView;
use crate::nodes::membership_record::MembershipRecord;
use crate::quorum::NodeIndex;

const DAY_SECONDS: u64 = 86_400;

/// The interval at which a proxy refreshes the last-use time of its key prefix, in seconds.
const RENEWAL_AGE: u64 = DAY_SECONDS;

/// The time after a key prefix's last recorded use at which a node stops voting on its locks.
///
/// The value is in seconds.
const MAX_VOTING_AGE: u64 = 2 * DAY_SECONDS;

/// The time after which an unused key prefix is removed from the membership records, in seconds.
///
/// The extra day after `MAX_VOTING_AGE` covers the longest lease and the offsets between clocks.
/// Long holds can last longer, but a resync finds them through the hold index.
const MAX_AGE: u64 = 3 * DAY_SECONDS;

/// The time by which the entry of an empty prefix outlasts every lease, in seconds.
///
/// That entry prevents resyncs, so it is written with a date that makes it expire early. It gives a
/// vote while this margin remains, is renewed below twice the margin, and starts with three times.
const EMPTY_PREFIX_MARGIN: u64 = 600;

/// The ages of a key prefix's entry, in seconds.
struct EntryAges {
    /// The age with which the entry is written.
    initial: u64,
    /// The age at which it is written again.
    renewal: u64,
    /// The age at which it stops giving a vote.
    max_voting: u64,
}

/// Returns the key prefixes that the text of a membership record lists, in order.
pub fn listed_key_prefixes(record: &str) -> Vec<Arc<str>> {
    MembershipRecord::parse_prefixes(record).0.into_keys().collect()
}

impl MembershipView {
    /// Returns the key prefixes that the nodes' records list, in order.
    pub fn stored_key_prefixes(&self) -> Vec<Arc<str>> {
        let stored = self.prefixes.0.keys().filter(|prefix| {
            self.nodes.iter().any(|known| known.last_prefixes().0.contains_key(*prefix))
        });
        stored.cloned().collect()
    }

    /// Returns the key prefixes that a recovery must scan: `own` and those of the other proxies.
    /// Omits a prefix that a shorter one already covers.
    pub fn prefixes_to_recover(&self, own: &Arc<str>) -> Vec<Arc<str>> {
        let mut prefixes: Vec<Arc<str>> = self.prefixes.0.keys().cloned().collect();
        if mutant!("recovery-covers-one-prefix") {
            prefixes.clear();
        }
        prefixes.push(own.clone());

        // A node that serves an empty prefix is never scanned, but waits for its leases to expire.
        prefixes.retain(|prefix| !prefix.is_empty());
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(&**shorter));
        prefixes
    }

    /// Returns whether a recovery may find locks by scanning for their key prefixes.
    ///
    /// Copying locks must be enabled, and no prefix in use may be empty. With an empty prefix, a
    /// recovery could copy or extend the keys of other programs.
    pub(in crate::membership) fn can_scan_locks(&self) -> bool {
        self.cluster.allows_resync() && !self.prefixes.0.contains_key("")
    }

    /// Returns this proxy's key prefix, for listing in the membership records.
    ///
    /// Returns `None` if the prefix is empty although copying locks to recovering nodes is enabled.
    fn own_prefix(&self) -> Option<&Arc<str>> {
        let prefix = &self.cluster.group.key_prefix;
        if prefix.is_empty() && self.cluster.allows_resync() { None } else { Some(prefix) }
    }

    /// Refreshes the last-use time of this proxy's key prefix, and forgets the unused prefixes.
    pub(in crate::membership) fn review_prefixes(&mut self) {
        let sampled = self.members().filter(|node| self.clocks.sampled(*node).is_some());
        let times_ms = sampled.map(|node| self.now_ms(node, self.last_reply()));
        let Some(earliest_ms) = times_ms.clone().min() else { return };
        let Some(latest_ms) = times_ms.max() else { return };

        self.prefixes.0.retain(|_, used| (earliest_ms / 1_000).saturating_sub(*used) < MAX_AGE);

        let Some(own) = self.own_prefix() else { return };
        let ages = self.entry_ages(own);
        if !self.prefixes.was_used_within(own, ages.renewal, latest_ms) {
            self.prefixes.0.insert(own.clone(), (latest_ms / 1_000).saturating_sub(ages.initial));
        }
    }

    /// Returns the ages that apply to the entry of `prefix`. See [`EMPTY_PREFIX_MARGIN`].
    fn entry_ages(&self, prefix: &str) -> EntryAges {
        if !prefix.is_empty() {
            return EntryAges { initial: 0, renewal: RENEWAL_AGE, max_voting: MAX_VOTING_AGE };
        }

        let last_safe_age = MAX_AGE.saturating_sub(self.quarantine().as_secs());
        EntryAges {
            initial: last_safe_age.saturating_sub(3 * EMPTY_PREFIX_MARGIN),
            renewal: last_safe_age.saturating_sub(2 * EMPTY_PREFIX_MARGIN),
            max_voting: last_safe_age.saturating_sub(EMPTY_PREFIX_MARGIN),
        }
    }

    /// Returns whether the node's `record` lists this proxy's key prefix as recently used.
    ///
    /// Also returns `true` if the record lists no prefixes, as those of early versions do.
    pub(in crate::membership) fn lists_own_prefix(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
    ) -> bool {
        let Some(own) = self.own_prefix() else { return true };
        let max_age = self.entry_ages(own).max_voting;
        record.prefixes.is_empty()
            || record.prefixes.was_used_within(own, max_age, self.nodes[node].node_ms())
    }

    /// Returns whether the node's record has every known key prefix, with its latest use.
    pub(in crate::membership) fn stores_all_prefixes(&self, node: NodeIndex) -> bool {
        self.record(node).is_some_and(|record| record.prefixes.covers(&self.prefixes))
    }
}
