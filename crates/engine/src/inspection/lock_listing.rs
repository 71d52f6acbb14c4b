//! Merges the nodes' key scans into sorted pages of the locks that might be held.
//!
//! A scan returns keys in arbitrary order, and some of them twice. For each node, only enough names
//! to fill a page are kept, lowest first. If a node has more names, the merged page ends no later
//! than that node's last kept name.

use std::collections::BTreeMap;
use std::sync::Arc;

use redlock_types::owner::{is_on_host, is_owner, owner_without_pid};

use crate::admission::permissions::{Permission, PermissionSet};
use crate::lease::resync_guard::is_guard;
use crate::lease::{LockName, LockValue, NamePrefix, OwnerLabel};
use crate::quorum::Quorum;
use crate::voting::reply::StoredLock;

/// The filters and position that define one page of a lock listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockPageQuery {
    /// The prefix that lock names must have.
    pub prefix: NamePrefix,
    /// The name after which the page starts. `None` for the first page.
    pub after: Option<LockName>,
    /// The maximum number of locks on the page. At least 1.
    pub size: usize,
    /// The caller's permissions, which limit the listing to the locks that the caller may see.
    /// `None` lists all locks.
    ///
    /// Hidden locks are removed before the page is cut, so that a page token never reveals one.
    pub seen_by: Option<Arc<PermissionSet>>,
    /// The owner that locks must have. `None` matches any owner.
    pub owner: Option<OwnerFilter>,
}

/// A condition on the owner label of a holder. A drop-in's token hash is optional.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnerFilter {
    /// Only this label matches.
    Label(OwnerLabel),
    /// This label matches, also with any `:pid` suffix.
    AnyProcess(OwnerLabel),
}

impl OwnerFilter {
    /// Extends the filter to every process of its owner.
    #[must_use]
    pub fn with_any_process(self) -> Self {
        let (Self::Label(owner) | Self::AnyProcess(owner)) = self;
        Self::AnyProcess(owner)
    }

    pub(super) fn matches(&self, label: &str) -> bool {
        match self {
            Self::Label(owner) => is_owner(label, owner.as_str()),
            Self::AnyProcess(owner) => {
                is_owner(label, owner.as_str()) || owner_without_pid(label) == owner.as_str()
            }
        }
    }
}

/// One node's copy of a lock, as found while listing locks.
///
/// The expiry is relative to the start of the listing.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeLockCopy {
    value: Arc<[u8]>,
    ends_ms: Option<u64>,
    shared_holders: u32,
}

impl NodeLockCopy {
    /// Returns whether two nodes' copies of a lock match: both are the same lease, or both are
    /// shared locks.
    fn is_same_lock(&self, other: &Self) -> bool {
        (self.shared_holders > 0 && other.shared_holders > 0)
            || LockValue::is_same_lease(&self.value, &other.value)
    }

    /// Returns whether two nodes' entries might describe the same lock.
    ///
    /// Unlike `is_same_lock`, this is always true if either entry has several shared holders. A
    /// scan returns only one of those holders. The other entry might belong to another of them,
    /// whose downgrade to shared mode has reached only some nodes.
    fn may_be_same_lock(&self, other: &Self) -> bool {
        self.shared_holders.max(other.shared_holders) > 1 || self.is_same_lock(other)
    }
}

/// One node's part of a listing page: its first matching locks in name order.
#[derive(Clone, Debug)]
pub struct NodeLockPage {
    after: Option<LockName>,
    seen_by: Option<Arc<PermissionSet>>,
    owner: Option<OwnerFilter>,
    host: Option<Arc<str>>,
    max_len: usize,
    found: BTreeMap<LockName, NodeLockCopy>,
    /// Set if the node has more matching locks after the last one kept.
    is_truncated: bool,
    /// Set if the node cannot vote. A lock that is missing from such a node might still be held.
    has_no_vote: bool,
}

impl NodeLockPage {
    /// Creates an empty page for one node's scan.
    pub fn new(spec: &LockPageQuery) -> Self {
        Self {
            after: spec.after.clone(),
            seen_by: spec.seen_by.clone(),
            owner: spec.owner.clone(),
            host: None,
            max_len: spec.size,
            found: BTreeMap::new(),
            is_truncated: false,
            has_no_vote: false,
        }
    }

    /// Limits the page to the locks that have a holder on `host`. `None` matches any host.
    pub fn on_host(self, host: Option<&str>) -> Self {
        Self { host: host.map(Arc::from), ..self }
    }

    /// Returns whether a scanned key is a lock that might belong on the page.
    pub fn is_candidate(&self, name: &str, stored: &StoredLock) -> bool {
        let Some(value) = &stored.value else { return false };
        // A scan returns only one holder of a shared lock, and another one may match.
        let may_match = stored.shared_holders > 1 || self.accepts_holder(value);
        may_match && self.is_in_range(name) && LockName::new(name).is_ok()
    }

    /// Returns whether the filter needs the other holders of a shared lock.
    ///
    /// That is the case if the holder in `stored` does not match. The caller must then read the
    /// other holders and pass them to [`put`](Self::put).
    pub fn needs_all_holders(&self, name: &str, stored: &StoredLock) -> bool {
        stored.value.as_ref().is_some_and(|value| !self.accepts_holder(value))
            && self.is_candidate(name, stored)
    }

    fn filters_holders(&self) -> bool {
        self.owner.is_some() || self.host.is_some()
    }

    /// Returns whether a lock value passes the owner and host filters.
    ///
    /// A [guard](crate::lease::resync_guard) always passes, because its holder is unknown.
    fn accepts_holder(&self, value: &[u8]) -> bool {
        if !self.filters_holders() || is_guard(value) {
            return true;
        }

        let Some(label) = LockValue::public_label(value) else { return false };
        self.owner.as_ref().is_none_or(|owner| owner.matches(label.as_str()))
            && self.host.as_ref().is_none_or(|host| is_on_host(label.as_str(), host))
    }

    /// Adds a scanned key to the page if it is a held lock that matches the page's range and filter.
    ///
    /// `asked_ms` is when the key was read, in milliseconds after the listing began.
    pub fn put(&mut self, name: &str, stored: StoredLock, asked_ms: u64) {
        let StoredLock { value, left_ms, shared_holders } = stored;
        let Some(value) = value else { return };
        if !self.is_in_range(name) || !self.accepts_holder(&value) {
            return;
        }
        let Ok(name) = LockName::new(name) else { return };

        // The guard in a set of shared holders must not replace a holder from the same set.
        if shared_holders > 1 && is_guard(&value) && self.found.contains_key(&name) {
            return;
        }

        let ends_ms = left_ms.map(|ms| ms.saturating_add(asked_ms));
        self.found.insert(name, NodeLockCopy { value, ends_ms, shared_holders });
        if self.found.len() > self.max_len {
            self.found.pop_last();
            self.is_truncated = true;
        }
    }

    fn is_in_range(&self, name: &str) -> bool {
        let is_before = self.after.as_ref().is_some_and(|after| name <= after.as_str());
        let is_beyond = self.complete_up_to().is_some_and(|last| name > last.as_str());
        let is_visible = self
            .seen_by
            .as_ref()
            .is_none_or(|permissions| permissions.allow(Permission::See, name));

        !self.has_no_vote && !is_before && !is_beyond && is_visible
    }

    /// Marks the node as unable to vote, so that its keys are ignored when deciding which locks are
    /// held.
    pub fn mark_as_non_voting(&mut self) {
        self.has_no_vote = true;
        self.is_truncated = false;
        self.found.clear();
    }

    /// Returns the last lock name on a truncated page, or `None` if the page was not truncated.
    fn complete_up_to(&self) -> Option<&LockName> {
        if !self.is_truncated {
            return None;
        }
        self.found.last_key_value().map(|(name, _)| name)
    }
}

/// One entry in a lock listing: a lock that is held or might be held.
#[derive(Clone, PartialEq, Eq)]
pub struct LockListingEntry {
    /// The name of the lock.
    pub name: LockName,
    /// The lock value, which is the holder's secret.
    pub value: Arc<[u8]>,
    /// The lock's expiry time, in milliseconds after the listing began. `None` if it has no expiry.
    ///
    /// This is the time until which a quorum stores the lock. If fewer nodes are known to store it,
    /// it is the earliest expiry among them.
    pub ends_ms: Option<u64>,
    /// The number of nodes that are known to store the lock.
    pub nodes: usize,
    /// The highest number of shared holders that any node reported. 0 for an exclusive lock.
    pub shared_holders: u32,
}

/// One page of a lock listing, sorted by name.
#[derive(Clone, PartialEq, Eq)]
pub struct LockPage {
    /// The locks on this page. There might be fewer than the page size even if more pages follow.
    pub listed: Vec<LockListingEntry>,
    /// The name after which the next page starts. `None` on the last page.
    pub next_after: Option<LockName>,
}

impl LockPage {
    /// Merges the pages of the nodes whose scans completed into one page of at most `size` locks.
    pub fn merge(pages: &[NodeLockPage], size: usize, quorum: Quorum) -> Self {
        // Beyond a truncated page's last name, it is unknown what that node stores.
        let complete_up_to = pages.iter().filter_map(NodeLockPage::complete_up_to).min();
        let known =
            in_order(pages).take_while(|(name, _)| complete_up_to.is_none_or(|last| *name <= last));
        let mut all = known.filter_map(|(name, found)| resolve_lock(name, &found, pages, quorum));
        let listed: Vec<LockListingEntry> = all.by_ref().take(size).collect();

        let next_after = match all.next() {
            Some(_) => listed.last().map(|last| last.name.clone()),
            None => complete_up_to.cloned(),
        };
        Self { listed, next_after }
    }
}

/// Yields each lock name in sorted order, together with what each node stores under that name.
///
/// Makes a single pass over the pages, because lock requests on this thread are delayed meanwhile.
fn in_order(
    pages: &[NodeLockPage],
) -> impl Iterator<Item = (&LockName, Vec<Option<&NodeLockCopy>>)> {
    let mut rest: Vec<_> = pages.iter().map(|page| page.found.iter().peekable()).collect();
    std::iter::from_fn(move || {
        let next = rest.iter_mut().filter_map(|page| page.peek().map(|(name, _)| *name)).min()?;
        let found = rest
            .iter_mut()
            .map(|page| page.next_if(|(name, _)| *name == next).map(|(_, found)| found));
        Some((next, found.collect()))
    })
}

/// Builds the listing entry for the lock `name` from the nodes' copies.
///
/// Returns `None` if too few nodes can have the lock for it to be held. If more than one lease
/// might have a quorum, chooses the one that the most nodes store.
fn resolve_lock(
    name: &LockName,
    found: &[Option<&NodeLockCopy>],
    pages: &[NodeLockPage],
    quorum: Quorum,
) -> Option<LockListingEntry> {
    // A name that only guards protect is listed too, but has no owner that a filter could match.
    let omits_guards = pages.iter().any(NodeLockPage::filters_holders);
    let unscanned = quorum.listed() - pages.len();
    let lease = *found
        .iter()
        .flatten()
        .filter(|copy| !(omits_guards && is_guard(&copy.value)))
        .filter(|copy| count_possible_copies(copy, found, pages) + unscanned >= quorum.min_copies())
        .max_by_key(|copy| (!is_guard(&copy.value), copies_of(copy, found).count()))?;

    let shared_holders =
        copies_of(lease, found).map(|copy| copy.shared_holders).max().unwrap_or_default();
    let ends: Vec<u64> =
        copies_of(lease, found).map(|copy| copy.ends_ms.unwrap_or(u64::MAX)).collect();
    let nodes = ends.len();
    let earliest = ends.iter().copied().min();
    let ends_ms = quorum.reached_by_quorum(ends).or(earliest).filter(|ms| *ms != u64::MAX);

    Some(LockListingEntry {
        name: name.clone(),
        value: lease.value.clone(),
        ends_ms,
        nodes,
        shared_holders,
    })
}

fn copies_of<'a>(
    lease: &NodeLockCopy,
    found: &[Option<&'a NodeLockCopy>],
) -> impl Iterator<Item = &'a NodeLockCopy> {
    found.iter().flatten().copied().filter(move |copy| copy.is_same_lock(lease))
}

/// Counts the scanned nodes that do not rule out `lease`.
fn count_possible_copies(
    lease: &NodeLockCopy,
    found: &[Option<&NodeLockCopy>],
    pages: &[NodeLockPage],
) -> usize {
    debug_assert_eq!(found.len(), pages.len(), "each page has one entry");

    let mut count = 0;
    for (copy, page) in found.iter().zip(pages) {
        // A guard may stand for any lease, and a node without a vote may have lost it.
        let may_match =
            copy.is_some_and(|copy| is_guard(&copy.value) || copy.may_be_same_lock(lease));
        if may_match || page.has_no_vote {
            count += 1;
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use proptest::prelude::*;

    fn name(text: &str) -> LockName {
        LockName::new(text).unwrap()
    }

    fn spec(after: Option<LockName>, size: usize) -> LockPageQuery {
        LockPageQuery {
            prefix: NamePrefix::new("").unwrap(),
            after,
            size,
            seen_by: None,
            owner: None,
        }
    }

    fn stored(value: u8, left_ms: Option<u64>) -> StoredLock {
        StoredLock { value: Some([value].as_slice().into()), left_ms, shared_holders: 0 }
    }

    /// A node's locks: the value and remaining time for each name.
    type Content = BTreeMap<String, (u8, Option<u64>)>;

    /// Simulates a complete scan that returns the keys in a shuffled order, some of them twice.
    fn scan(content: &Content, spec: &LockPageQuery, order: u64) -> NodeLockPage {
        let mut page = NodeLockPage::new(spec);
        let mut scan_order: Vec<_> =
            content.iter().chain(content.iter().take(3)).enumerate().collect();
        scan_order
            .sort_by_key(|(place, _)| (*place as u64 + 1).wrapping_mul(order | 1).rotate_left(17));
        for (_, (name, (value, left_ms))) in scan_order {
            page.put(name, stored(*value, *left_ms), 0);
            assert!(page.found.len() <= spec.size, "memory is bounded");
        }
        page
    }

    /// Fetches all pages in order, using only the nodes that reply.
    fn all_pages(nodes: &[Node], size: usize, order: u64) -> Vec<LockListingEntry> {
        let quorum = Quorum::of(nodes.len()).unwrap();
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let spec = spec(after.clone(), size);
            let replied = nodes.iter().filter(|node| node.replied);
            let pages: Vec<NodeLockPage> = replied
                .map(|node| {
                    let mut page = scan(&node.content, &spec, order);
                    if node.has_no_vote {
                        page.mark_as_non_voting();
                    }
                    page
                })
                .collect();
            let page = LockPage::merge(&pages, size, quorum);
            assert!(page.listed.len() <= size);
            all.extend(page.listed);
            if page.next_after.is_none() {
                return all;
            }
            assert!(page.next_after > after, "each page advances");
            after = page.next_after;
        }
    }

    #[derive(Clone, Debug)]
    struct Node {
        content: Content,
        replied: bool,
        has_no_vote: bool,
    }

    /// Generates nodes with few names and values, so that they sometimes agree. A majority always
    /// replies.
    fn nodes() -> impl Strategy<Value = Vec<Node>> {
        let content = prop::collection::btree_map(
            "[a-c*]{1,3}|ü",
            (0_u8..2, prop::option::of(1_u64..100)),
            0..25,
        );
        let node = (content, prop::bool::weighted(0.8), prop::bool::weighted(0.2));
        prop::collection::vec(node, 1..=5).prop_map(|nodes| {
            let quorum = Quorum::of(nodes.len()).unwrap().size();
            let with = |(place, (content, replied, forgetful))| Node {
                content,
                replied: replied || place < quorum,
                has_no_vote: forgetful,
            };
            nodes.into_iter().enumerate().map(with).collect()
        })
    }

    /// Returns the number of nodes that store `value` under `name`.
    fn holders(nodes: &[Node], name: &str, value: u8) -> usize {
        nodes
            .iter()
            .filter(|node| node.content.get(name).is_some_and(|(held, _)| *held == value))
            .count()
    }

    /// Computes, without paging, the names that a quorum may hold and the highest vote count of
    /// each.
    fn expected(nodes: &[Node]) -> Vec<(String, usize)> {
        let quorum = Quorum::of(nodes.len()).unwrap().size();
        let replied: Vec<Node> =
            nodes.iter().filter(|node| node.replied && !node.has_no_vote).cloned().collect();
        let names: BTreeSet<&String> =
            replied.iter().flat_map(|node| node.content.keys()).collect();
        let most = |name: &String| {
            let votes = |value: u8| {
                let votes = holders(&replied, name, value);
                (votes > 0 && replied.len() - votes < quorum).then_some(votes)
            };
            (0..2).filter_map(votes).max()
        };
        names.into_iter().filter_map(|name| Some((name.clone(), most(name)?))).collect()
    }

    proptest! {
        #[test]
        fn the_pages_together_are_all_names_that_may_be_held(nodes in nodes(), size in 1_usize..12, order: u64) {
            let listed = all_pages(&nodes, size, order);
            let listed: Vec<_> = listed.iter().map(|listed| (listed.name.as_str().to_owned(), listed.nodes)).collect();
            prop_assert_eq!(listed, expected(&nodes));
        }

        #[test]
        fn a_held_name_is_listed_despite_missing_and_non_voting_nodes(nodes in nodes(), size in 1_usize..12, order: u64) {
            let quorum = Quorum::of(nodes.len()).unwrap().size();
            let is_held = |name: &&String| (0..2).any(|value| holders(&nodes, name, value) >= quorum);
            let names: BTreeSet<&String> = nodes.iter().flat_map(|node| node.content.keys()).collect();
            let empty = |node: &Node| if node.has_no_vote { Content::new() } else { node.content.clone() };
            let now: Vec<Node> = nodes.iter().map(|node| Node { content: empty(node), ..node.clone() }).collect();
            let is_known = |name: &&String| now.iter().any(|node| node.replied && node.content.contains_key(*name));
            let listed = all_pages(&now, size, order);
            for name in names.into_iter().filter(is_held).filter(is_known) {
                prop_assert!(listed.iter().any(|listed| listed.name.as_str() == name), "{} is left out", name);
            }
        }
    }

    fn ends(lefts: &[Option<u64>], nodes: usize) -> Option<u64> {
        let content = |left: &Option<u64>| Content::from([("a".to_owned(), (7, *left))]);
        let pages: Vec<NodeLockPage> =
            lefts.iter().map(|left| scan(&content(left), &spec(None, 5), 0)).collect();
        LockPage::merge(&pages, 5, Quorum::of(nodes).unwrap()).listed[0].ends_ms
    }

    #[test]
    fn a_lock_lasts_as_long_as_a_quorum_keeps_it() {
        assert_eq!(ends(&[Some(10), Some(30), Some(20)], 3), Some(20));
        assert_eq!(ends(&[Some(10), None, Some(20)], 3), Some(20));
        assert_eq!(ends(&[None, None, Some(20)], 3), None, "made persistent by hand");
        assert_eq!(ends(&[Some(10), Some(30), Some(20)], 5), Some(10));
        // With fewer known copies than a quorum, the earliest expiry counts.
        assert_eq!(
            ends(&[Some(30), Some(20)], 4),
            Some(20),
            "two copies are fewer than the quorum of three"
        );
    }

    #[test]
    fn a_time_counts_from_when_its_node_was_asked() {
        let mut page = NodeLockPage::new(&spec(None, 5));
        page.put("a", stored(7, Some(100)), 40);
        let page = LockPage::merge(&[page], 5, Quorum::of(1).unwrap());
        assert_eq!(page.listed[0].ends_ms, Some(140));
    }

    #[test]
    fn keys_that_are_not_locks_are_ignored() {
        let mut page = NodeLockPage::new(&spec(Some(name("b")), 5));
        for (name, value) in
            [("", 1), ("a\nb", 1), ("redlockd:member", 1), ("a", 1), ("b", 1), ("c", 2)]
        {
            page.put(name, stored(value, None), 0);
        }
        page.put("d", StoredLock::default(), 0);
        let page = LockPage::merge(&[page], 5, Quorum::of(1).unwrap());
        let names: Vec<&str> = page.listed.iter().map(|listed| listed.name.as_str()).collect();
        assert_eq!(names, ["c"]);
        assert_eq!(page.next_after, None);
    }

    #[test]
    fn a_page_that_is_full_is_the_last_one_if_nothing_comes_after_it() {
        let content: Content = ["a", "b", "c"].map(|name| (name.to_owned(), (7, None))).into();
        let page = |size| {
            LockPage::merge(&[scan(&content, &spec(None, size), 0)], size, Quorum::of(1).unwrap())
        };
        assert_eq!(page(3).next_after, None);
        assert_eq!(page(2).next_after, Some(name("b")));
    }

    #[test]
    fn a_filter_finds_any_holder_of_a_shared_lock() {
        let holder = |value: &str, shared_holders| StoredLock {
            value: Some(value.as_bytes().into()),
            left_ms: Some(9),
            shared_holders,
        };
        let lease = |owner| LockValue::new(7, None, OwnerLabel::new(owner).unwrap().as_ref());
        let (wanted, other) = (lease("app@web-1:1"), lease("app@web-2:2"));
        let by_owner = NodeLockPage::new(&LockPageQuery {
            owner: OwnerLabel::new("app@web-1:1").unwrap().map(OwnerFilter::Label),
            ..spec(None, 5)
        });
        for mut page in [by_owner, NodeLockPage::new(&spec(None, 5)).on_host(Some("web-1"))] {
            assert!(page.needs_all_holders("a", &holder(other.as_str(), 3)));
            assert!(!page.needs_all_holders("a", &holder(wanted.as_str(), 3)));
            assert!(!page.is_candidate("a", &holder(other.as_str(), 1)));
            for value in [wanted.as_str(), crate::lease::resync_guard::SHARED, other.as_str()] {
                page.put("a", holder(value, 3), 0);
            }
            let listed = LockPage::merge(&[page], 5, Quorum::of(1).unwrap()).listed;
            assert_eq!(&*listed[0].value, wanted.as_str().as_bytes());
        }
    }

    #[test]
    fn a_guard_does_not_hide_a_lease() {
        let owner = OwnerLabel::new("worker").unwrap();
        let lease = LockValue::new(7, None, owner.as_ref());
        let list = |values: [Option<&str>; 3], owner: &Option<OwnerLabel>| {
            let pages = values.map(|value| {
                let mut page = NodeLockPage::new(&LockPageQuery {
                    owner: owner.clone().map(OwnerFilter::Label),
                    ..spec(None, 5)
                });
                page.put(
                    "a",
                    StoredLock {
                        value: value.map(|text| text.as_bytes().into()),
                        left_ms: Some(9),
                        shared_holders: 0,
                    },
                    0,
                );
                page
            });
            LockPage::merge(&pages, 5, Quorum::of(3).unwrap())
                .listed
                .pop()
                .map(|listed| LockValue::public_label(&listed.value))
        };
        for filter in [&None, &owner] {
            assert_eq!(
                list([Some(lease.as_str()), Some("blocked:1"), None], filter),
                Some(owner.clone())
            );
            assert_eq!(list([None, Some("blocked:1"), None], filter), None);
        }
        let guards = [Some("blocked:1"), Some("blocked:2"), None];
        assert_eq!((list(guards, &None), list(guards, &owner)), (Some(None), None));
    }
}
