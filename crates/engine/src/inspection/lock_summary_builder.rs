//! Combines concurrent scans of several nodes into one summary of the locks, in bounded memory.
//!
//! A node lacks the locks that were granted while it was unreachable, so only a quorum can show
//! that no lock is held. Merging the scans takes memory for each name. If there are too many names,
//! the summary therefore uses only the first node's scan, unless that scan found fewer locks than
//! were already merged.

use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use redlock_types::owner::is_on_host;

use super::lock_summary::{LockFilter, LockSummary, ScannedLock};
use crate::lease::{LockName, OwnerLabel};

/// The maximum number of locks that are merged from the scans of several nodes.
const MAX_MERGED_LOCKS: usize = 10_000;

/// A collector that builds one summary of the matching locks from scans of several nodes.
#[derive(Clone)]
pub struct LockSummaryBuilder {
    host: Option<String>,
    first_node: LockSummary,
    /// The last lock name counted for the first node, to avoid counting a shared lock twice.
    last_name: Option<LockName>,
    /// The summary of all nodes' locks. It stops growing once it exceeds `MAX_MERGED_LOCKS`.
    merged: LockSummary,
    /// The hashes of the names in `merged`.
    merged_names: HashSet<u64>,
}

impl LockSummaryBuilder {
    /// Creates an empty collector for the locks that match `filter` and have a holder on `host`.
    pub fn new(filter: LockFilter, host: Option<String>) -> Self {
        let summary = LockSummary::new(filter);
        Self {
            host,
            merged: summary.clone(),
            merged_names: HashSet::new(),
            first_node: summary,
            last_name: None,
        }
    }

    /// Adds a scanned key. `asked_ms` is when it was read, in milliseconds after the scan began.
    ///
    /// The rows that one node returns for the holders of a shared lock must be consecutive.
    pub fn put(&mut self, row: &ScannedLock, asked_ms: u64, is_first_node: bool) {
        if !self.matches(row) {
            return;
        }

        if is_first_node {
            if self.last_name.as_ref() == Some(&row.name) {
                self.first_node.put_further_holder(row, asked_ms);
            } else {
                self.last_name = Some(row.name.clone());
                self.first_node.put(row, asked_ms);
            }
        }

        if self.needs_all_nodes() {
            let hasher = BuildHasherDefault::<DefaultHasher>::default();
            if self.merged_names.insert(hasher.hash_one(row.name.as_str())) {
                self.merged.put(row, asked_ms);
            } else {
                self.merged.put_further_holder(row, asked_ms);
            }
        }
    }

    fn matches(&self, ScannedLock { name, stored, .. }: &ScannedLock) -> bool {
        let label = stored.owner();
        let label = label.as_ref().map_or("", OwnerLabel::as_str);
        stored.value.as_ref().is_some_and(|value| !value.is_empty())
            && self.host.as_ref().is_none_or(|host| is_on_host(label, host))
            && self.first_node.view().matches(name.as_str(), label)
    }

    /// Returns whether the scans of all nodes are still needed. Once there are too many locks to
    /// merge, only the first node's scan is used.
    pub fn needs_all_nodes(&self) -> bool {
        self.merged_names.len() <= MAX_MERGED_LOCKS
    }

    /// Returns the summary of the locks found so far.
    pub fn summary(&self) -> &LockSummary {
        if self.needs_all_nodes() || self.first_node.locks() < self.merged.locks() {
            &self.merged
        } else {
            &self.first_node
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{LockValue, NamePrefix};
    use crate::voting::reply::StoredLock;

    fn survey(host: Option<&str>) -> LockSummaryBuilder {
        LockSummaryBuilder::new(
            LockFilter { prefix: NamePrefix::new("").unwrap(), owner: None, seen_by: None },
            host.map(str::to_owned),
        )
    }

    fn row(name: &str, owner: &str) -> ScannedLock {
        let value = LockValue::new(7, None, OwnerLabel::new(owner).unwrap().as_ref());
        let stored = StoredLock {
            value: Some(value.as_str().as_bytes().into()),
            left_ms: Some(100),
            shared_holders: 0,
        };
        ScannedLock { name: LockName::new(name).unwrap(), stored, since_ms: None }
    }

    #[test]
    fn a_lock_counts_once_whichever_nodes_and_holders_it_has() {
        let mut survey = survey(Some("web-1"));
        for (name, owner, is_first_node) in [
            ("shared", "a@web-2:1", true),
            ("shared", "a@web-1:1", true),
            ("shared", "b@web-1:2", true),
            ("shared", "a@web-1:1", false),
            ("missing on the first node", "a@web-1:1", false),
            ("elsewhere", "a@web-2:1", false),
        ] {
            survey.put(&row(name, owner), 0, is_first_node);
        }
        assert_eq!((survey.summary().locks(), survey.first_node.locks()), (2, 1));
    }

    #[test]
    fn a_shared_lock_is_as_old_as_its_oldest_holder_in_any_order() {
        let reader = |(owner, since_ms)| {
            let row = row("shared", owner);
            ScannedLock { since_ms, stored: StoredLock { shared_holders: 3, ..row.stored }, ..row }
        };
        let mut readers = [("stuck", Some(1)), ("newer", Some(9)), ("newest", None)].map(reader);

        for _ in 0..readers.len() {
            readers.rotate_left(1);
            let mut survey = survey(None);
            survey.put(&ScannedLock { since_ms: Some(5), ..row("z", "writer") }, 0, true);
            readers.iter().for_each(|reader| survey.put(reader, 0, true));

            for summary in [&survey.merged, &survey.first_node] {
                let entries = summary.longest().chain(summary.first());
                let owners = entries.map(|entry| LockValue::public_label(&entry.value).unwrap());
                let owners = Vec::from_iter(owners.map(|owner| owner.as_str().to_owned()));
                assert_eq!(owners, ["stuck", "writer", "stuck", "writer"]);
                assert_eq!(summary.locks(), 2);
            }
        }
    }

    #[test]
    fn a_large_survey_uses_the_first_node_unless_that_has_fewer_locks() {
        let mut survey = survey(None);
        for number in 0..=MAX_MERGED_LOCKS {
            assert!(survey.needs_all_nodes());
            survey.put(&row(&number.to_string(), ""), 0, false);
        }
        assert!(!survey.needs_all_nodes());
        assert_eq!(survey.summary().locks(), MAX_MERGED_LOCKS as u64 + 1);
        (0..MAX_MERGED_LOCKS + 5)
            .for_each(|number| survey.put(&row(&number.to_string(), ""), 0, true));
        assert_eq!(
            (survey.summary().locks(), survey.merged_names.len()),
            (MAX_MERGED_LOCKS as u64 + 5, MAX_MERGED_LOCKS + 1)
        );
    }
}
