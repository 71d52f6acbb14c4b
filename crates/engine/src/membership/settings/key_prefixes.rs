//! Tracks the key prefixes that the proxies of one group use.
//!
//! Applications with different prefixes can share the nodes, and any proxy can recover a node.
//! Each membership record therefore lists every prefix with the time of its last use, and a node
//! votes only for the prefixes in its record.
//!
//! See `docs/design/protocol/recovery.md`, "Several key prefixes".

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::membership::MembershipView;
use crate::nodes::membership_record::without_tag;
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
pub(in crate::membership) struct KeyPrefixes(BTreeMap<Arc<str>, u64>);

impl KeyPrefixes {
    /// Reads the prefixes from the text of a membership record. Ignores malformed entries.
    pub(in crate::membership) fn parse(record: &str) -> Self {
        let (_, value, _) = split_field(record);
        Self(value.split(',').filter_map(parse_entry).collect())
    }

    /// Formats the set as the `prefixes=` field of a membership record, with a leading space.
    /// Returns an empty string for an empty set.
    pub(in crate::membership) fn to_field(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }

        let entries = self.0.iter().map(|(prefix, used)| format_entry(prefix, *used));
        FIELD.to_owned() + &Vec::from_iter(entries).join(",")
    }

    /// Adds the entries of `other`, and keeps the later time of each.
    pub(in crate::membership) fn merge(&mut self, other: &Self) {
        for (prefix, used) in &other.0 {
            let known = self.0.entry(prefix.clone()).or_default();
            *known = (*known).max(*used);
        }
    }

    /// Returns whether merging `other` would change nothing.
    pub(in crate::membership) fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(prefix, used)| self.0.get(prefix) >= Some(used))
    }

    fn was_used_within(&self, prefix: &str, seconds: u64, now_ms: u64) -> bool {
        self.0.get(prefix).is_some_and(|used| (now_ms / 1_000).saturating_sub(*used) < seconds)
    }
}

/// The ages of a key prefix's entry, in seconds.
struct EntryAges {
    /// The age with which the entry is written.
    initial: u64,
    /// The age at which it is written again.
    renewal: u64,
    /// The age at which it stops giving a vote.
    max_voting: u64,
}

fn parse_entry(entry: &str) -> Option<(Arc<str>, u64)> {
    let (escaped, used) = entry.rsplit_once('@')?;
    let prefix = escaped.replace("%20", " ").replace("%2C", ",").replace("%25", "%");
    Some((prefix.into(), used.parse().ok()?))
}

fn format_entry(prefix: &str, used: u64) -> String {
    let escaped = prefix.replace('%', "%25").replace(',', "%2C").replace(' ', "%20");
    format!("{escaped}@{used}")
}

fn without_prefixes(record: &str) -> String {
    let (before, _, after) = split_field(record);
    [before, after].concat()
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
pub fn listed_key_prefixes(record: &str) -> Vec<Arc<str>> {
    KeyPrefixes::parse(record).0.into_keys().collect()
}

impl MembershipView {
    /// Returns the key prefixes that the nodes' records list, in order.
    pub fn stored_key_prefixes(&self) -> Vec<Arc<str>> {
        let stored = self.prefixes.0.keys().filter(|prefix| {
            self.nodes.iter().any(|known| known.extras().prefixes.0.contains_key(*prefix))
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

    /// Returns whether the node's membership record lists this proxy's key prefix as recently used.
    ///
    /// Also returns `true` if the record lists no prefixes, as those of early versions do.
    pub(in crate::membership) fn lists_own_prefix(&self, node: NodeIndex) -> bool {
        let Some(own) = self.own_prefix() else { return true };
        let known = &self.nodes[node];
        let listed = &known.extras().prefixes;
        listed.0.is_empty()
            || listed.was_used_within(own, self.entry_ages(own).max_voting, known.node_ms())
    }

    /// Returns whether it is necessary to replace the node's record with the text `new`.
    ///
    /// If only the key prefixes differ, a write is needed only for a voting node that lacks a
    /// prefix. The format tag never causes a write.
    pub(in crate::membership) fn needs_write(&self, node: NodeIndex, new: &str) -> bool {
        let known = &self.nodes[node];
        let stored = without_tag(&known.connection().text);
        if without_prefixes(stored) != without_prefixes(without_tag(new)) {
            return true;
        }
        self.is_intact(node) && !known.extras().prefixes.covers(&self.prefixes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::nodes::membership_record::MembershipRecord;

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
