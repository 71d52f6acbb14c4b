//! Operator settings that override the proxies' configuration.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Stored settings".
//!
//! An operator sets them with `nodes set` or `limits set`. They are also called pinned settings.
//!
//! Each node stores them in its membership record. Every setting has its own version, and the later
//! version wins, so proxies can merge what they read in any order.

use std::fmt;
use std::sync::Arc;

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
}

impl VersionedSetting<u64> {
    /// Parses the `Display` form. Returns `None` if the text is malformed or the TTL is 0.
    pub(super) fn parse_ttl_ms(text: &str) -> Option<Self> {
        let (version, ms) = text.split_once(':')?;
        let value = ms.parse().ok().filter(|ms| *ms > 0)?;
        Some(Self { version: version.parse().ok()?, value })
    }
}

impl fmt::Display for VersionedSetting<u64> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.version, self.value)
    }
}

impl VersionedSetting<Vec<Arc<str>>> {
    /// Parses the `Display` form. Returns `None` if the text is malformed or the list is too long
    /// for a cluster.
    pub(super) fn parse_nodes(text: &str) -> Option<Self> {
        let (version, list) = text.split_once(':')?;
        let unescape = |name: &str| name.replace("%20", " ").replace("%25", "%").into();
        let value: Vec<Arc<str>> = list.split(',').map(unescape).collect();
        Quorum::of(value.len())?;
        Some(Self { version: version.parse().ok()?, value })
    }
}

impl fmt::Display for VersionedSetting<Vec<Arc<str>>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escaped = self.value.join(",").replace('%', "%25").replace(' ', "%20");
        write!(f, "{}:{escaped}", self.version)
    }
}

/// The settings that an operator has set for one group with `nodes set` or `limits set`. A setting
/// that is `None` follows the proxies' configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorOverrides {
    /// The node list that the group must reach.
    pub(crate) nodes: Option<VersionedSetting<Vec<Arc<str>>>>,
    /// The longest TTL that may be granted, in milliseconds.
    pub(crate) max_ttl_ms: Option<VersionedSetting<u64>>,
}

impl OperatorOverrides {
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
    use super::*;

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
}
