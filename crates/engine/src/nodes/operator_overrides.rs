//! Operator settings that override the proxies' configuration.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Stored settings".
//!
//! An operator sets them with `nodes set` or `limits set`. They are also called pinned settings.
//!
//! Each node stores them as extra fields of its membership record. Every setting has its own
//! version, and the later version wins, so proxies can merge what they read in any order.

use std::sync::Arc;

use super::membership_record::{Fields, MembershipRecord};
use crate::quorum::Quorum;

/// The value that an operator has given one setting.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VersionedSetting<T> {
    /// The version of this setting, which increases with every change.
    ///
    /// It is the time of the command in Unix milliseconds, but always greater than the previous
    /// version.
    version: u64,
    pub value: T,
}

impl<T> VersionedSetting<T> {
    /// Creates a setting with a higher version than `earlier`, even if the clock has gone
    /// backwards.
    pub(crate) fn after(earlier: Option<&Self>, now_ms: u64, value: T) -> Self {
        let min_version = earlier.map_or(0, |setting| setting.version.saturating_add(1));
        Self { version: now_ms.max(min_version), value }
    }

    fn parse(text: &str, value: impl FnOnce(&str) -> Option<T>) -> Option<Self> {
        let (version, rest) = text.split_once(':')?;
        Some(Self { version: version.parse().ok()?, value: value(rest)? })
    }
}

/// The settings that an operator has set for one group with `nodes set` or `limits set`. A setting
/// that is `None` follows the proxies' configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OperatorOverrides {
    /// The node list that the group must reach.
    pub nodes: Option<VersionedSetting<Vec<Arc<str>>>>,
    /// The longest TTL that may be granted, in milliseconds.
    pub max_ttl_ms: Option<VersionedSetting<u64>>,
}

fn parse_node_list(list: &str) -> Option<Vec<Arc<str>>> {
    let names: Vec<Arc<str>> =
        list.split(',').map(|name| name.replace("%20", " ").replace("%25", "%").into()).collect();
    // Reject a list that is too long for a cluster.
    Quorum::of(names.len())?;
    Some(names)
}

fn parse_ttl_ms(text: &str) -> Option<u64> {
    text.parse().ok().filter(|ms| *ms > 0)
}

impl OperatorOverrides {
    /// Reads the settings from the text of a membership record. Ignores malformed fields.
    pub(crate) fn parse(record: &str) -> Self {
        let Some((fields, _)) = record.split_once(" nodes=") else { return Self::default() };
        let nodes = Fields(fields).get("pinned_nodes");
        let max_ttl_ms = Fields(fields).get("pinned_ttl_ms");

        Self {
            nodes: nodes.and_then(|text| VersionedSetting::parse(text, parse_node_list)),
            max_ttl_ms: max_ttl_ms.and_then(|text| VersionedSetting::parse(text, parse_ttl_ms)),
        }
    }

    /// Returns the text of `record` with these settings.
    pub(crate) fn write_into(&self, record: &MembershipRecord) -> Arc<str> {
        let mut fields = String::new();
        if let Some(VersionedSetting { version, value }) = &self.max_ttl_ms {
            fields += &format!(" pinned_ttl_ms={version}:{value}");
        }
        if let Some(VersionedSetting { version, value }) = &self.nodes {
            let escaped = value.join(",").replace('%', "%25").replace(' ', "%20");
            fields += &format!(" pinned_nodes={version}:{escaped}");
        }

        // The node list must remain the record's last field.
        record.to_string().replacen(" nodes=", &(fields + " nodes="), 1).into()
    }

    /// Copies each setting for which `other` has a newer version. Returns whether anything changed.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let is_changed = other.nodes > self.nodes || other.max_ttl_ms > self.max_ttl_ms;
        self.nodes = self.nodes.take().max(other.nodes.clone());
        self.max_ttl_ms = self.max_ttl_ms.take().max(other.max_ttl_ms.clone());
        is_changed
    }

    /// Returns the `max_ttl` that an operator has set, in milliseconds.
    pub(crate) fn ttl_limit_ms(&self) -> Option<u64> {
        self.max_ttl_ms.as_ref().map(|pin| pin.value)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RECORD: &str =
        "redlockd/2 run_id=r max_ttl_ms=1 counter=quorum listed_ms=0 id=0 seats=0,0 nodes=a b,c";

    #[test]
    fn a_record_without_pins_is_written_unchanged() {
        assert_eq!(OperatorOverrides::parse(RECORD), OperatorOverrides::default());
        assert_eq!(
            &*OperatorOverrides::default().write_into(&MembershipRecord::parse(RECORD).unwrap()),
            RECORD
        );
    }

    #[test]
    fn concurrent_commands_for_different_settings_both_apply() {
        let mut known = OperatorOverrides {
            max_ttl_ms: Some(VersionedSetting::after(None, 9, 1_000)),
            nodes: None,
        };
        let earlier = OperatorOverrides {
            max_ttl_ms: Some(VersionedSetting::after(None, 8, 2_000)),
            nodes: Some(VersionedSetting::after(None, 1, vec!["a".into()])),
        };
        assert!(known.merge(&earlier) && !known.merge(&earlier));
        assert_eq!((known.ttl_limit_ms(), &known.nodes), (Some(1_000), &earlier.nodes));
        assert!(
            Some(VersionedSetting::after(known.max_ttl_ms.as_ref(), 0, 1)) > known.max_ttl_ms,
            "the clock went backwards"
        );
    }

    proptest! {
        #[test]
        fn pins_round_trip_and_leave_the_record_readable(
            names in prop::collection::vec("[a-c %20:=/]{1,8}( nodes=)?", 1..=9),
            ms in 1_u64..,
            version: u64,
        ) {
            let names = names.into_iter().map(Arc::from).collect();
            let pins = OperatorOverrides { nodes: Some(VersionedSetting { version, value: names }), max_ttl_ms: Some(VersionedSetting { version, value: ms }) };
            let record = MembershipRecord::parse(RECORD).unwrap();
            let text = pins.write_into(&record);
            prop_assert_eq!((OperatorOverrides::parse(&text), MembershipRecord::parse(&text)), (pins, Some(record)));
        }
    }
}
