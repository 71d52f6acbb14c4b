//! The key prefixes that a membership record lists.
//!
//! See `docs/design/protocol/recovery.md`, "Several key prefixes".

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// A set of key prefixes, each with the time of its last use in Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPrefixes(pub(crate) BTreeMap<Arc<str>, u64>);

impl KeyPrefixes {
    /// Parses the `Display` form. Ignores malformed entries.
    pub(super) fn parse(text: &str) -> Self {
        Self(text.split(',').filter_map(parse_entry).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the entries of `other`, and keeps the later time of each.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (prefix, used) in &other.0 {
            let known = self.0.entry(prefix.clone()).or_default();
            *known = (*known).max(*used);
        }
    }

    /// Returns whether merging `other` would change nothing.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(prefix, used)| self.0.get(prefix) >= Some(used))
    }

    pub(crate) fn was_used_within(&self, prefix: &str, seconds: u64, now_ms: u64) -> bool {
        self.0.get(prefix).is_some_and(|used| (now_ms / 1_000).saturating_sub(*used) < seconds)
    }
}

impl fmt::Display for KeyPrefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().map(|(prefix, used)| format_entry(prefix, *used));
        f.write_str(&Vec::from_iter(entries).join(","))
    }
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
