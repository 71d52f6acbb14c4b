//! Tracks the key prefixes that the proxies of one group use (protocol section 6).
//!
//! Applications with different prefixes can share the nodes, and any proxy can recover a node.
//! Each membership record therefore lists every prefix with the time of its last use, and a node
//! votes only for the prefixes in its record.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::MembershipView;
use crate::quorum::NodeIndex;

const FIELD: &str = " prefixes=";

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

/// A set of key prefixes, each with the time of its last use in Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyPrefixes(BTreeMap<Arc<str>, u64>);

impl KeyPrefixes {
    /// Reads the prefixes from the text of a membership record. Ignores malformed entries.
    pub(super) fn parse(record: &str) -> Self {
        let entry = |entry: &str| {
            let (prefix, used) = entry.rsplit_once('@')?;
            Some((
                prefix.replace("%20", " ").replace("%2C", ",").replace("%25", "%").into(),
                used.parse().ok()?,
            ))
        };
        Self(split_field(record).1.split(',').filter_map(entry).collect())
    }

    /// Formats the set as the `prefixes=` field of a membership record, with a leading space.
    /// Returns an empty string for an empty set.
    pub(super) fn to_field(&self) -> String {
        let entry = |(prefix, used): (&Arc<str>, &u64)| {
            format!("{}@{used}", prefix.replace('%', "%25").replace(',', "%2C").replace(' ', "%20"))
        };
        if self.0.is_empty() {
            String::new()
        } else {
            FIELD.to_owned() + &Vec::from_iter(self.0.iter().map(entry)).join(",")
        }
    }

    /// Adds the entries of `other`, and keeps the later time of each.
    pub(super) fn merge(&mut self, other: &Self) {
        for (prefix, used) in &other.0 {
            let known = self.0.entry(prefix.clone()).or_default();
            *known = (*known).max(*used);
        }
    }

    /// Returns whether merging `other` would change nothing.
    pub(super) fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(prefix, used)| self.0.get(prefix) >= Some(used))
    }

    fn was_used_within(&self, prefix: &str, seconds: u64, now_ms: u64) -> bool {
        self.0.get(prefix).is_some_and(|used| (now_ms / 1_000).saturating_sub(*used) < seconds)
    }
}

/// Splits a membership record into the text before the prefix field, the field's value, and the
/// text after it.
fn split_field(record: &str) -> (&str, &str, &str) {
    let (fields, nodes) = record.split_at(record.find(" nodes=").unwrap_or(record.len()));
    let Some((before, rest)) = fields.split_once(FIELD) else { return (fields, "", nodes) };
    let value = rest.split(' ').next().unwrap_or_default();
    (before, value, &record[before.len() + FIELD.len() + value.len()..])
}

/// Returns the key prefixes that the text of a membership record lists, in order.
#[doc(hidden)]
pub fn listed_key_prefixes(record: &str) -> Vec<Arc<str>> {
    KeyPrefixes::parse(record).0.into_keys().collect()
}

impl MembershipView {
    /// Returns the key prefixes that the nodes' records list, in order.
    #[doc(hidden)]
    pub fn stored_key_prefixes(&self) -> Vec<Arc<str>> {
        let is_stored = |prefix: &&Arc<str>| {
            self.nodes.iter().any(|known| known.extras().prefixes.0.contains_key(*prefix))
        };
        self.prefixes.0.keys().filter(is_stored).cloned().collect()
    }

    /// Returns the key prefixes that a recovery must scan: `own` and those of the other proxies.
    /// Omits a prefix that a shorter one already covers.
    #[doc(hidden)]
    pub fn prefixes_to_recover(&self, own: &Arc<str>) -> Vec<Arc<str>> {
        let others = self.prefixes.0.keys().filter(|_| !mutant!("recovery-covers-one-prefix"));
        // A node that serves an empty prefix is never scanned, but waits for its leases to expire.
        let mut prefixes: Vec<Arc<str>> =
            others.chain([own]).filter(|prefix| !prefix.is_empty()).cloned().collect();
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(&**shorter));
        prefixes
    }

    /// Returns whether a recovery may find locks by scanning for their key prefixes.
    ///
    /// Copying locks must be enabled, and no prefix in use may be empty. With an empty prefix, a
    /// recovery could copy or extend the keys of other programs.
    pub(super) fn can_scan_locks(&self) -> bool {
        self.cluster.teaches && !self.prefixes.0.contains_key("")
    }

    /// Returns this proxy's key prefix, for listing in the membership records.
    ///
    /// Returns `None` if the prefix is empty although copying locks to recovering nodes is enabled.
    fn own_prefix(&self) -> Option<&Arc<str>> {
        Some(&self.cluster.group.key_prefix)
            .filter(|prefix| !prefix.is_empty() || !self.cluster.teaches)
    }

    /// Refreshes the last-use time of this proxy's key prefix, and forgets the unused prefixes.
    pub(super) fn review_prefixes(&mut self) {
        let sampled = self.members().filter(|node| self.clocks.sampled(*node).is_some());
        let times_ms = sampled.map(|node| self.now_ms(node, self.last_reply()));
        let (Some(earliest_ms), Some(latest_ms)) = (times_ms.clone().min(), times_ms.max()) else {
            return;
        };
        self.prefixes.0.retain(|_, used| (earliest_ms / 1_000).saturating_sub(*used) < MAX_AGE);
        let Some(own) = self.own_prefix() else { return };
        let [first_age, renewal_age, _] = self.entry_ages(own);
        if !self.prefixes.was_used_within(own, renewal_age, latest_ms) {
            self.prefixes.0.insert(own.clone(), (latest_ms / 1_000).saturating_sub(first_age));
        }
    }

    /// Returns the ages in seconds at which the entry of `prefix` is written, is renewed, and stops
    /// giving a vote.
    fn entry_ages(&self, prefix: &str) -> [u64; 3] {
        match prefix {
            "" => [3, 2, 1].map(|margins| {
                MAX_AGE.saturating_sub(self.quarantine().as_secs() + margins * EMPTY_PREFIX_MARGIN)
            }),
            _ => [0, RENEWAL_AGE, MAX_VOTING_AGE],
        }
    }

    /// Returns whether the node's membership record lists this proxy's key prefix as recently used.
    ///
    /// Also returns `true` if the record lists no prefixes, because older proxies drop the field
    /// when they write.
    pub(super) fn lists_own_prefix(&self, node: NodeIndex) -> bool {
        let known = &self.nodes[node];
        known.extras().prefixes.0.is_empty()
            || self.own_prefix().is_none_or(|own| {
                let [.., max_voting_age] = self.entry_ages(own);
                known.extras().prefixes.was_used_within(own, max_voting_age, known.node_ms())
            })
    }

    /// Returns whether it is necessary to replace the node's record with the text `new`.
    ///
    /// If only the key prefixes differ, a write is needed only for a voting node that lacks a
    /// prefix. Older proxies remove the prefixes from the records of non-voting nodes, so old and
    /// new proxies would keep overwriting each other there.
    pub(super) fn needs_write(&self, node: NodeIndex, new: &str) -> bool {
        let known = &self.nodes[node];
        let [stored, new] = [&*known.connection().text, new]
            .map(split_field)
            .map(|(before, _, after)| [before, after].concat());
        stored != new || (self.is_intact(node) && !known.extras().prefixes.covers(&self.prefixes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::membership_record::MembershipRecord;

    const RECORD: &str = "redlockd/1 run_id=r max_ttl_ms=1 counter=quorum listed_ms=0 id=0 \
        seats=0,0 nodes=a prefixes=b@1,c";

    proptest! {
        #[test]
        fn prefixes_round_trip_and_leave_the_record_readable(
            entries in prop::collection::btree_map("[a %20C5,@:=\n]{0,6}( nodes=| prefixes=)?", any::<u64>(), 0..4),
        ) {
            let prefixes = KeyPrefixes(entries.into_iter().map(|(prefix, used)| (prefix.into(), used)).collect());
            let text = RECORD.replacen(" nodes=", &(prefixes.to_field() + " nodes="), 1);
            let (before, _, after) = split_field(&text);
            prop_assert_eq!([before, after].concat(), RECORD);
            prop_assert_eq!((KeyPrefixes::parse(&text), MembershipRecord::parse(&text)), (prefixes, MembershipRecord::parse(RECORD)));
        }
    }
}
