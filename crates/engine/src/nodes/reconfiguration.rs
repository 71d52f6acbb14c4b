//! Rules for adding and removing nodes.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Adding or removing a node".
//!
//! Compares a proxy's node list with the list stored on a node. The list changes by one node at a
//! time, with a minimum interval between changes. This ensures that quorums overlap for any two
//! lists under which leases might still be valid.

use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::format_duration;

use super::membership_record::MembershipRecord;
use crate::quorum::{MAX_NODES, Quorum};

/// The result of comparing this proxy's node list with the list stored on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeListMatch {
    /// Both lists contain the same nodes.
    Same,
    /// This proxy still uses the cluster's previous node list.
    ///
    /// That list stays valid for one `max_ttl` after a change.
    Previous,
    /// This proxy's node list may replace the stored one. The two lists differ by one node, and
    /// enough time has passed since the previous change.
    Next,
    /// The lists are incompatible. Contains a message for the operator.
    Incompatible(String),
}

/// Returns the nodes that are in only one of the two lists.
pub(crate) fn difference<'a>(ours: &'a [Arc<str>], theirs: &'a [Arc<str>]) -> Vec<&'a str> {
    let only_ours = ours.iter().filter(|name| !theirs.contains(name));
    let only_theirs = theirs.iter().filter(|name| !ours.contains(name));
    only_ours.chain(only_theirs).map(|name| &**name).collect()
}

/// Returns whether two lists contain the same nodes, in any order.
pub(crate) fn is_same(ours: &[Arc<str>], theirs: &[Arc<str>]) -> bool {
    ours == theirs || difference(ours, theirs).is_empty()
}

/// Compares this proxy's node list with the one in `record`.
///
/// `age_ms` is the time since the stored list last changed, and `longest_ms` is the maximum TTL
/// plus drift. `was_ours` means that this proxy has seen its own list on the node. The stored list
/// is then newer, and the proxy must not revert it.
pub(crate) fn match_node_list(
    ours: &[Arc<str>],
    record: &MembershipRecord,
    age_ms: u64,
    longest_ms: u64,
    was_ours: bool,
) -> NodeListMatch {
    if is_same(ours, &record.nodes) {
        return NodeListMatch::Same;
    }
    if is_same(ours, &record.previous_nodes) && age_ms < longest_ms {
        return NodeListMatch::Previous;
    }

    // Quorums must overlap for any two lists under which leases might still be valid.
    let differ = difference(ours, &record.nodes);
    let min_interval_ms = longest_ms.saturating_mul(2);
    match differ[..] {
        [one] if was_ours => NodeListMatch::Incompatible(format!(
            "the node's stored node list has changed, and now differs in {one} from the \
             list that this proxy uses; compare the proxies' lists with `redlockd nodes`"
        )),
        [_] if age_ms >= min_interval_ms => NodeListMatch::Next,
        [one] => NodeListMatch::Incompatible(format!(
            "the node's stored node list changed {} ago and differs in {one} from the \
             list that this proxy uses; node list changes must be at least {} apart",
            format_duration(Duration::from_millis(age_ms)),
            format_duration(Duration::from_millis(min_interval_ms))
        )),
        _ => NodeListMatch::Incompatible(format!(
            "the node's stored node list is {}, which differs in {} from the list that this \
             proxy uses. If the node belongs to no other cluster, delete its key redlockd:member",
            record.nodes.join(", "),
            differ.join(", "),
        )),
    }
}

/// Returns `stored` with one node added or removed to bring it closer to `target`, or `None` if the
/// lists are the same.
///
/// An unreachable node leaves first, because it cannot be a resync source for a new one. Otherwise
/// nodes join before others leave.
pub(crate) fn next_list(
    stored: &[Arc<str>],
    target: &[Arc<str>],
    is_reachable: impl Fn(&str) -> bool,
) -> Option<Vec<Arc<str>>> {
    let added = target.iter().filter(|name| !stored.contains(name)).min();
    let removed = stored
        .iter()
        .filter(|name| !target.contains(name))
        .min_by_key(|name| (is_reachable(name), *name));

    if let Some(removed) = removed {
        let can_add = added.is_some() && stored.len() != MAX_NODES;
        if !can_add || (stored.len() > 1 && !is_reachable(removed)) {
            return Some(stored.iter().filter(|name| *name != removed).cloned().collect());
        }
    }

    Some([stored, std::slice::from_ref(added?)].concat())
}

/// Returns whether a new node list may be used to grant locks.
///
/// `before` is the previous list. `on_ms` has one entry for each of its nodes that is known to
/// store the new list: the milliseconds for which the node has stored it.
///
/// The result is `true` if these nodes are a quorum of `before`. It is also `true` if the remaining
/// nodes are too few for a quorum and these nodes have stored the new list for `longest_ms`. After
/// that time, they no longer vote for the previous list.
pub(crate) fn is_committed(before: &[Arc<str>], on_ms: &[u64], longest_ms: u64) -> bool {
    let Some(quorum) = Quorum::of(before.len()) else { return true };
    let is_settled = on_ms.iter().all(|age_ms| *age_ms >= longest_ms);
    quorum.reached(on_ms.len()) || (quorum.impossible(on_ms.len()) && is_settled)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn names(names: &str) -> Vec<Arc<str>> {
        names.chars().map(|name| name.to_string().into()).collect()
    }

    fn record(before: &str, nodes: &str) -> MembershipRecord {
        let text = "redlockd/1 run_id=r max_ttl_ms=1 counter=quorum listed_ms=0 nodes=x";
        MembershipRecord {
            previous_nodes: names(before),
            nodes: names(nodes),
            ..MembershipRecord::parse(text).unwrap()
        }
    }

    #[test]
    fn the_list_changes_by_one_node_after_the_minimum_interval() {
        let fits = |ours: &str, theirs: &MembershipRecord, age_ms| {
            match_node_list(&names(ours), theirs, age_ms, 10_000, false)
        };
        let five = record("", "abcde");
        assert_eq!(fits("ecdba", &five, 0), NodeListMatch::Same);
        assert_eq!(
            (fits("abcd", &five, 20_000), fits("abcdef", &five, 20_000)),
            (NodeListMatch::Next, NodeListMatch::Next)
        );
        assert_matches!(
            fits("abcd", &five, 19_999), NodeListMatch::Incompatible(why) if why.contains("differs in e")
        );
        assert_matches!(
            fits("abc", &five, u64::MAX), NodeListMatch::Incompatible(why) if why.contains("d, e"),
            "a change of two nodes is never allowed"
        );
    }

    #[test]
    fn the_previous_list_is_valid_for_one_max_ttl_and_is_not_restored() {
        let changed = record("abcde", "abcd");
        let old =
            |age_ms, was_ours| match_node_list(&names("abcde"), &changed, age_ms, 10_000, was_ours);
        assert_eq!(old(9_999, true), NodeListMatch::Previous);
        assert_matches!(old(10_000, true), NodeListMatch::Incompatible(_));
        assert_matches!(old(20_000, true), NodeListMatch::Incompatible(_));
        assert_matches!(
            old(u64::MAX, true), NodeListMatch::Incompatible(why) if !why.contains("ago"),
            "a list that has never changed has no age"
        );
        assert_eq!(
            old(20_000, false),
            NodeListMatch::Next,
            "a newly configured proxy may change the list back"
        );
    }

    #[test]
    fn nodes_join_before_others_leave_unless_those_are_unreachable() {
        let steps = |stored: &str, target: &str, down: &str| {
            let next = |list: &[Arc<str>]| next_list(list, &names(target), |name| name != down);
            Vec::from_iter(
                std::iter::successors(next(&names(stored)), |list| next(list))
                    .map(|list| list.concat()),
            )
            .join(" ")
        };
        assert_eq!(steps("a", "cba", ""), "ab abc");
        assert_eq!(steps("abc", "abd", ""), "abcd abd");
        assert_eq!(steps("abc", "abd", "c"), "ab abd");
        assert_eq!(steps("a", "b", "a"), "ab b");
        assert_eq!(steps("abcdefghi", "abcdefghj", ""), "abcdefgh abcdefghj");
        assert_eq!(steps("abc", "cab", ""), "");
    }

    #[test]
    fn a_corrupt_max_ttl_does_not_shorten_the_interval_between_changes() {
        let result = match_node_list(&names("abcd"), &record("", "abcde"), 20_000, 1 << 63, false);
        assert_matches!(result, NodeListMatch::Incompatible(_));
    }

    #[test]
    fn a_new_list_is_committed_when_every_old_quorum_includes_it() {
        assert!(is_committed(&[], &[], 10_000), "there is no previous list");
        assert!(is_committed(&names("abcde"), &[0, 0, 0], 10_000));
        assert!(
            !is_committed(&names("abcd"), &[0, 0], 10_000),
            "these nodes still vote for the previous list"
        );
        assert!(
            !is_committed(&names("abcd"), &[10_000], 10_000)
                && is_committed(&names("abcd"), &[10_000, 10_000], 10_000)
        );
    }
}
