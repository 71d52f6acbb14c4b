//! Finds the identity of a certificate name, and rejects patterns that two identities share.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// The certificate patterns of all identities, by their text without the final `*`.
///
/// No two entries match the same name. The only one that can match a name is therefore the last
/// that does not sort after it.
#[derive(Debug, Default)]
pub(super) struct CertificateIndex(BTreeMap<String, Entry>);

#[derive(Clone, Copy, Debug)]
struct Entry {
    identity: usize,
    is_prefix: bool,
}

impl CertificateIndex {
    /// Returns the index of the identity that has a pattern for `name`.
    pub(super) fn get(&self, name: &str) -> Option<usize> {
        self.entry_for(name).map(|entry| entry.identity)
    }

    fn entry_for(&self, name: &str) -> Option<Entry> {
        let (stem, entry) = self.0.range::<str, _>((Unbounded, Included(name))).next_back()?;
        let matches = if entry.is_prefix { name.starts_with(stem) } else { name == stem };
        matches.then_some(*entry)
    }

    /// Adds a name, or a prefix with a final `*`. `Err` has another identity that it overlaps.
    pub(super) fn insert(&mut self, pattern: &str, identity: usize) -> Result<(), usize> {
        let prefix = pattern.strip_suffix('*');
        let stem = prefix.unwrap_or(pattern);
        match self.entry_for(stem) {
            Some(other) if other.identity != identity => return Err(other.identity),
            Some(own) if own.is_prefix => return Ok(()),
            _ => {}
        }

        // A prefix replaces the identity's narrower patterns.
        while prefix.is_some()
            && let Some((narrower, other)) =
                self.0.range::<str, _>((Included(stem), Unbounded)).next()
            && narrower.starts_with(stem)
        {
            if other.identity != identity {
                return Err(other.identity);
            }
            self.0.remove(&narrower.clone());
        }
        self.0.insert(stem.to_owned(), Entry { identity, is_prefix: prefix.is_some() });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(pattern: &str, name: &str) -> bool {
        pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
    }

    proptest! {
        #[test]
        fn the_index_agrees_with_a_comparison_of_all_patterns(
            patterns in prop::collection::vec(("[ab]{0,3}[ab*]", 0..2_usize), 0..6),
            name in "[ab]{0,5}",
        ) {
            let mut index = CertificateIndex::default();
            let is_valid = patterns.iter().all(|(pattern, owner)| index.insert(pattern, *owner).is_ok());

            let overlaps = patterns.iter().any(|(one, owner)| {
                let mut others = patterns.iter().filter(|(_, other)| other != owner);
                others.any(|(other, _)| matches(one, other.trim_end_matches('*')))
            });
            prop_assert_eq!(is_valid, !overlaps);

            if is_valid {
                let expected = patterns.iter().find(|(pattern, _)| matches(pattern, &name));
                prop_assert_eq!(index.get(&name), expected.map(|(_, owner)| *owner));
            }
        }
    }
}
