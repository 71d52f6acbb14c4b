//! Summarizes the locks on one node in bounded memory.
//!
//! A summary has the total count, the alphabetically first locks, the oldest locks and the owners
//! with the most locks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use redlock_types::owner::{is_drop_in, owner_without_pid};

use super::lock_listing::{LockListingEntry, OwnerFilter};
use crate::admission::permissions::{Permission, PermissionSet};
use crate::lease::identity::is_minimum_hold;
use crate::lease::{LockName, NamePrefix, OwnerLabel};
use crate::voting::reply::StoredLock;

/// The maximum length of a summary's list of locks sorted by name.
pub const MAX_FIRST_LOCKS: usize = 100;

/// The maximum number of longest-held locks that a summary lists.
pub(crate) const MAX_OLDEST_LOCKS: usize = 20;

/// The maximum number of owners whose locks are counted.
const MAX_OWNERS: usize = 4_096;

/// The criteria that select the locks for a summary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockFilter {
    /// The prefix that lock names must have.
    pub prefix: NamePrefix,
    /// The owner that locks must have. `None` matches any owner.
    pub owner: Option<OwnerFilter>,
    /// The permissions of the caller, which hide the locks that it may not see. `None` hides
    /// nothing.
    pub seen_by: Option<Arc<PermissionSet>>,
}

impl LockFilter {
    /// Returns whether the lock `name`, held under the owner label `label`, passes the filter.
    pub fn matches(&self, name: &str, label: &str) -> bool {
        name.starts_with(self.prefix.as_str())
            && self.owner.as_ref().is_none_or(|owner| owner.matches(label))
            && self
                .seen_by
                .as_ref()
                .is_none_or(|permissions| permissions.allow(Permission::See, name))
    }
}

/// One lock found by a scan of a node.
#[derive(Clone, Debug)]
pub struct ScannedLock {
    /// The name of the lock.
    pub name: LockName,
    /// The content of the lock's key.
    pub stored: StoredLock,
    /// The time at which the lock was granted, in milliseconds, or `None` if unknown.
    ///
    /// All locks in one scan use the same origin.
    pub since_ms: Option<u64>,
}

impl ScannedLock {
    fn listing_entry(&self, value: &Arc<[u8]>, asked_ms: u64) -> LockListingEntry {
        LockListingEntry {
            name: self.name.clone(),
            value: value.clone(),
            ends_ms: self.stored.left_ms.map(|ms| ms.saturating_add(asked_ms)),
            nodes: 1,
            shared_holders: self.stored.shared_holders,
        }
    }
}

/// A fixed-size summary of the locks that match a filter.
#[derive(Clone)]
pub struct LockSummary {
    view: LockFilter,
    locks: u64,
    /// The first locks by name, each with the time of its grant if that is known.
    first: BTreeMap<LockName, (Option<u64>, LockListingEntry)>,
    /// The longest-held locks, ordered by the time of their grant.
    longest: BTreeMap<(u64, LockName), LockListingEntry>,
    /// The oldest locks whose lease was released. They last for days, and would fill `longest`.
    oldest_holds: BTreeMap<(u64, LockName), LockListingEntry>,
    owners: HashMap<String, u64>,
}

impl LockSummary {
    /// Creates an empty summary for the locks that match `view`.
    pub fn new(view: LockFilter) -> Self {
        Self {
            view,
            locks: 0,
            first: BTreeMap::new(),
            longest: BTreeMap::new(),
            oldest_holds: BTreeMap::new(),
            owners: HashMap::new(),
        }
    }

    /// Returns the summary's filter.
    pub fn view(&self) -> &LockFilter {
        &self.view
    }

    /// Adds a scanned key to the summary if it is a lock that matches the filter.
    ///
    /// `asked_ms` is when the key was read, in milliseconds after the scan began.
    pub fn put(&mut self, row: &ScannedLock, asked_ms: u64) {
        let ScannedLock { name, stored, since_ms } = row;
        // An empty value is a reservation for a waiter, not a lock.
        let Some(value) = stored.value.as_ref().filter(|value| !value.is_empty()) else { return };

        let label = stored.owner();
        let label = label.as_ref().map_or("", OwnerLabel::as_str);
        if !self.view.matches(name.as_str(), label) {
            return;
        }

        self.locks += 1;
        self.count_owner(owner_without_pid(label));
        insert_bounded(&mut self.first, MAX_FIRST_LOCKS, name.clone(), || {
            (*since_ms, row.listing_entry(value, asked_ms))
        });

        if let Some(since_ms) = since_ms {
            let is_released = is_minimum_hold(value) && !is_drop_in(label);
            let oldest = if is_released { &mut self.oldest_holds } else { &mut self.longest };
            let key = (*since_ms, name.clone());
            insert_bounded(oldest, MAX_OLDEST_LOCKS, key, || row.listing_entry(value, asked_ms));
        }
    }

    /// Adds another matching holder of a shared lock that was already [`put`](Self::put).
    ///
    /// The summary describes the lock by its oldest holder. If no holder's age is known, it uses
    /// the one that expires last.
    pub(super) fn put_further_holder(&mut self, row: &ScannedLock, asked_ms: u64) {
        let ScannedLock { name, stored, since_ms } = row;
        let Some(value) = &stored.value else { return };
        if stored.shared_holders < 2 || is_minimum_hold(value) {
            return;
        }

        let holder = row.listing_entry(value, asked_ms);
        let rank = |since_ms: Option<u64>, entry: &LockListingEntry| {
            (since_ms.unwrap_or(u64::MAX), Reverse(entry.ends_ms))
        };
        if let Some(known) = self.first.get_mut(name)
            && rank(*since_ms, &holder) < rank(known.0, &known.1)
        {
            *known = (*since_ms, holder.clone());
        }

        let Some(since_ms) = *since_ms else { return };
        if self.longest.keys().any(|(known_ms, known)| known == name && *known_ms <= since_ms) {
            return;
        }
        for ranking in [&mut self.longest, &mut self.oldest_holds] {
            ranking.retain(|(_, known), _| known != name);
        }
        let key = (since_ms, name.clone());
        insert_bounded(&mut self.longest, MAX_OLDEST_LOCKS, key, || holder);
    }

    /// Increments the lock count of `owner`.
    ///
    /// If too many owners are tracked, first drops the half of them that hold the fewest locks.
    fn count_owner(&mut self, owner: &str) {
        if let Some(locks) = self.owners.get_mut(owner) {
            *locks += 1;
            return;
        }

        if self.owners.len() == MAX_OWNERS {
            let mut counts: Vec<u64> = self.owners.values().copied().collect();
            counts.sort_unstable();
            let median = counts[MAX_OWNERS / 2];
            self.owners.retain(|_, locks| *locks > median);
        }
        self.owners.insert(owner.to_owned(), 1);
    }

    /// Returns the total number of matching locks.
    pub fn locks(&self) -> u64 {
        self.locks
    }

    /// Returns the first matching locks in name order.
    pub fn first(&self) -> impl Iterator<Item = &LockListingEntry> {
        self.first.values().map(|(_, entry)| entry)
    }

    /// Returns the longest-held locks whose lease was not released, oldest first.
    pub fn longest(&self) -> impl Iterator<Item = &LockListingEntry> {
        self.longest.values()
    }

    /// Returns the oldest locks that only a hold keeps locked, oldest first.
    pub fn oldest_holds(&self) -> impl Iterator<Item = &LockListingEntry> {
        self.oldest_holds.values()
    }

    /// Returns up to `most` owners with the most locks, in descending order. Each count is a lower
    /// bound.
    pub fn owners(&self, most: usize) -> Vec<(&str, u64)> {
        let mut all: Vec<(&str, u64)> =
            self.owners.iter().map(|(owner, locks)| (owner.as_str(), *locks)).collect();
        all.sort_unstable_by_key(|(owner, locks)| (Reverse(*locks), *owner));
        all.truncate(most);
        all
    }
}

/// Inserts an entry, and keeps only the `most` entries with the lowest keys.
fn insert_bounded<K: Ord, V>(
    all: &mut BTreeMap<K, V>,
    most: usize,
    key: K,
    listed: impl FnOnce() -> V,
) {
    if all.len() == most && all.last_key_value().is_some_and(|(last, _)| key > *last) {
        return;
    }

    all.insert(key, listed());
    if all.len() > most {
        all.pop_last();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::admission::permissions::NamePatterns;
    use crate::lease::LockValue;

    fn view(prefix: &str) -> LockFilter {
        LockFilter { prefix: NamePrefix::new(prefix).unwrap(), owner: None, seen_by: None }
    }

    fn row(name: &str, owner: &str, since_ms: Option<u64>) -> ScannedLock {
        let value = LockValue::new(7, None, OwnerLabel::new(owner).unwrap().as_ref());
        let stored = StoredLock {
            value: Some(value.as_str().as_bytes().into()),
            left_ms: Some(100),
            shared_holders: 0,
        };
        ScannedLock { name: LockName::new(name).unwrap(), stored, since_ms }
    }

    fn digest(view: LockFilter, rows: &[(String, String)]) -> LockSummary {
        let mut digest = LockSummary::new(view);
        rows.iter().for_each(|(name, owner)| digest.put(&row(name, owner, None), 5));
        digest
    }

    #[test]
    fn processes_of_a_machine_are_one_owner() {
        for (label, owner) in [
            ("app@web-3:4711", "app@web-3"),
            ("worker-3", "worker-3"),
            ("a:b", "a:b"),
            ("a:", "a:"),
            (":7", ":7"),
            ("", ""),
            ("[::1]:80", "[::1]"),
        ] {
            assert_eq!(owner_without_pid(label), owner, "{label}");
        }
    }

    #[test]
    fn the_filter_applies_prefix_owner_and_permissions() {
        let rows = [
            ("orders/1", "a@m:1"),
            ("orders/2", "b@m:1"),
            ("bills/1", "a@m:2"),
            ("secret", "a@m:3"),
        ]
        .map(|(name, owner)| (name.to_owned(), owner.to_owned()));
        let names = |view: LockFilter| {
            digest(view, &rows)
                .first()
                .map(|held| held.name.as_str().to_owned())
                .collect::<Vec<_>>()
        };
        let owner = |label| OwnerLabel::new(label).unwrap().map(OwnerFilter::AnyProcess);
        assert_eq!(names(view("")), ["bills/1", "orders/1", "orders/2", "secret"]);
        assert_eq!(names(view("orders/")), ["orders/1", "orders/2"]);
        assert_eq!(
            names(LockFilter { owner: owner("a@m"), ..view("") }),
            ["bills/1", "orders/1", "secret"]
        );
        assert_eq!(names(LockFilter { owner: owner("a@m:2"), ..view("") }), ["bills/1"]);
        let see = NamePatterns::new(vec!["orders/*".to_owned(), "bills/*".to_owned()]).unwrap();
        let seen_by = Some(Arc::new(PermissionSet { see, ..PermissionSet::default() }));
        let restricted = LockFilter { seen_by, ..view("") };
        assert_eq!(names(restricted.clone()), ["bills/1", "orders/1", "orders/2"]);
        assert_eq!(digest(restricted, &rows).owners(9), [("a@m", 2), ("b@m", 1)]);
    }

    #[test]
    fn keys_that_are_not_locks_are_ignored() {
        let mut digest = LockSummary::new(view(""));
        for value in [None, Some([].as_slice().into())] {
            digest.put(
                &ScannedLock {
                    stored: StoredLock { value, ..StoredLock::default() },
                    ..row("a", "", Some(1))
                },
                0,
            );
        }
        assert_eq!((digest.locks(), digest.first().count(), digest.longest().count()), (0, 0, 0));
    }

    #[test]
    fn the_oldest_locks_are_kept_in_any_scan_order() {
        let mut digest = LockSummary::new(view(""));
        (0..1_000_u64).for_each(|number| {
            digest
                .put(&row(&format!("{number}"), "", (number % 7 > 0).then_some(1_000 - number)), 0)
        });
        let longest: Vec<&str> = digest.longest().map(|held| held.name.as_str()).collect();
        assert_eq!((longest.len(), &longest[..3]), (MAX_OLDEST_LOCKS, &["999", "998", "997"][..]));
        assert!(!longest.contains(&"994"), "this lock's age is unknown");
    }

    #[test]
    fn a_large_owner_is_counted_among_many_small_ones() {
        let of = |number: usize| {
            if number.is_multiple_of(10) { "greedy".to_owned() } else { format!("o{number}") }
        };
        let rows: Vec<_> = (0..60_000).map(|number| (format!("{number}"), of(number))).collect();
        let digest = digest(view(""), &rows);
        assert!(digest.owners.len() <= MAX_OWNERS && digest.first.len() == MAX_FIRST_LOCKS);
        assert_eq!((digest.locks(), digest.owners(1)[0]), (60_000, ("greedy", 6_000)));
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn the_summary_matches_a_direct_count(rows in prop::collection::btree_map("[a-c]{1,6}", "[xyz](:1)?", 0..200)) {
            let rows: Vec<(String, String)> = rows.into_iter().collect();
            let digest = digest(view("a"), &rows);
            let wanted: Vec<&(String, String)> = rows.iter().filter(|(name, _)| name.starts_with('a')).collect();
            prop_assert_eq!(digest.locks(), wanted.len() as u64);
            let first: Vec<&str> = digest.first().map(|held| held.name.as_str()).collect();
            let names: Vec<&str> = wanted.iter().take(MAX_FIRST_LOCKS).map(|(name, _)| name.as_str()).collect();
            prop_assert_eq!(first, names);
            for (owner, locks) in digest.owners(9) {
                prop_assert_eq!(locks, wanted.iter().filter(|(_, label)| owner_without_pid(label) == owner).count() as u64);
            }
        }
    }
}
