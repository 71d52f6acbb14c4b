use super::index::{EARLY_END_MARK, EVICTION_MARKER, NEW_END_MARK, RELIABLE_MARKS, entry_text};
use super::*;
use crate::lease::tombstone::{TombstoneKind, Tombstones, lease_hash};
use crate::quorum::Quorum;
use crate::quorum::node_incarnation::{KnownIncarnations, NodeSet};
use crate::quorum::vote_tally::MembershipProof;
use crate::voting::reply::StoredLock;

const KEY: &str = "lock:a";
const GUARD: &str = "blocked:00000000000000000000000000000007";

fn lease(number: u128) -> LockValue {
    LockValue::with_head(number << 32, None, None)
}

/// Returns an index in which the first `nodes` nodes list the leases 1 and 2.
fn index_on(nodes: usize) -> HoldIndex {
    let mut index = HoldIndex::default();
    for (node, number) in (0..nodes).flat_map(|node| [(node, 1), (node, 2)]) {
        index.add(node, &entry_text(KEY, lease_hash(KEY, lease(number).identity().key)), 90_000);
    }
    index
}

fn index() -> HoldIndex {
    index_on(5)
}

/// Returns the value for `g`, a guard, or for a lease number and a letter: `a` is active, `s`
/// shared, `k` released, and a capital letter is the next version.
fn value(word: &str) -> String {
    let Ok(number) = word[..1].parse() else { return GUARD.to_owned() };
    let form = if word[1..2].eq_ignore_ascii_case("k") {
        LeaseForm::MinimumHold
    } else {
        LeaseForm::Active
    };
    let value = lease(number).in_form(form);
    if word.as_bytes()[1].is_ascii_uppercase() { value.next_version() } else { value }
        .as_str()
        .to_owned()
}

/// Reads one word per node: `?` is unread and `-` is empty. Other words are a [`value`], then
/// seconds.
fn read<'a>(index: &'a HoldIndex, nodes: &str) -> LockValuesByNode<'a> {
    let mut reading =
        LockValuesByNode::new(KEY, index, Quorum::of(nodes.split(' ').count()).unwrap());
    for (node, word) in nodes.split(' ').enumerate().filter(|(_, word)| *word != "?") {
        let stored = (word != "-").then(|| StoredLock {
            value: Some(value(word).as_bytes().into()),
            left_ms: Some(
                word.get(2..)
                    .filter(|it| !it.is_empty())
                    .map_or(90, |seconds| seconds.parse().unwrap())
                    * 1_000,
            ),
            shared_holders: word.contains('s').into(),
        });
        reading.record(
            node,
            stored,
            Some(MembershipProof { incarnations: KnownIncarnations::new([0; 5]), block_end: 0 }),
        );
    }
    reading
}

/// Returns the nodes' words after the steps towards `goal`, as the script would apply them.
fn apply(index: &HoldIndex, nodes: &str, goal: &DesiredHoldState<'_>) -> String {
    let reading = read(index, nodes);
    let after = nodes.split(' ').enumerate().map(|(node, word)| match reading.step(node, goal) {
        _ if word == "?" => word.to_owned(),
        NodeHoldUpdate::Delete(stored) if *stored == *value(word) => "-".to_owned(),
        NodeHoldUpdate::Store(write)
            if write.replaces.as_deref() == (word != "-").then(|| value(word)).as_deref() =>
        {
            let name = ["1a", "1A", "1k", "1K", "2a", "2k"]
                .into_iter()
                .find(|name| value(name) == write.value.as_str())
                .unwrap();
            let own_ms =
                if word[..1] == name[..1] { word[2..].parse::<u64>().unwrap() * 1_000 } else { 0 };
            format!(
                "{name}{}",
                own_ms.max(write.min_ms).min(write.max_ms.unwrap_or(u64::MAX)) / 1_000
            )
        }
        _ => word.to_owned(),
    });
    Vec::from_iter(after).join(" ")
}

fn goal<'a>(source: &'a LockValuesByNode<'a>) -> DesiredHoldState<'a> {
    DesiredHoldState { hold: source.best_copy(), witness: Some(source), longest_lease_ms: 10_000 }
}

fn repair(index: &HoldIndex, nodes: &str) -> String {
    apply(index, nodes, &goal(&read(index, nodes)))
}

#[test]
fn a_hold_is_copied_unless_a_quorum_lacks_it() {
    for (before, after) in [
        ("1a90 1a90 -", "1a90 1a90 1a90"),
        ("1a90 - ?", "1a90 1a90 ?"),
        ("1a90 1a90 - -", "1a90 1a90 1a90 1a90"),
        ("1a90 1a90 g", "1a90 1a90 1a90"),
        ("1a90 g -", "1a90 g 1a90"),
        ("1a90 1a90 2a5", "1a90 1a90 1a90"),
        ("1a90 1a90 3a5", "1a90 1a90 3a5"),
        ("1a90 2a30 ?", "1a90 2a30 ?"),
        ("1a90 - -", "- - -"),
        ("1a90 1a90 - - 3a9", "- - - - 3a9"),
        ("1a90 1s90 -", "1a90 1s90 -"),
        ("3a90 3a90 -", "3a90 3a90 -"),
        ("3a90 - -", "3a90 - -"),
        ("g - -", "- - -"),
        ("g - ?", "g - ?"),
    ] {
        assert_eq!(repair(&index(), before), after, "{before}");
    }
}

#[test]
fn every_node_gets_the_highest_version_the_latest_form_and_the_right_time() {
    for (before, after, cause) in [
        ("1A90 1A90 1a90", "1A90 1A90 1A90", "a node has missed an adoption"),
        ("1a90 1k30 1k30", "1k30 1k30 1k30", "a node has missed the release"),
        ("1a90 1k30 ?", "1k30 1k30 ?", "one released copy is enough"),
        ("1k90 1K30 ?", "1K30 1K30 ?", "a node has missed a change"),
        ("1k30 1k30 1K90", "1K90 1K90 1K90", "a change has reached one node"),
        ("1k500 1k90 1k90", "1k90 1k90 1k90", "a clock has stepped back"),
        ("1a500 1a90 1a90", "1a500 1a90 1a90", "a renewal may have extended one copy"),
        ("1a90 1a5 ?", "1a90 1a90 ?", "a renewal has repaired one node"),
        ("1a90 1a5 g", "1a90 1a90 1a90", "the guard may stand for a long copy"),
        ("1a90 1k2 1k2", "1k10 1k2 1k2", "no key is shortened below the longest lease"),
    ] {
        assert_eq!(repair(&index(), before), after, "{cause}");
        assert_eq!(repair(&index(), after), after, "{cause}: a second repair");
    }
}

#[test]
fn a_released_copy_that_missed_the_extension_does_not_set_the_time() {
    assert_eq!(repair(&index_on(1), "1a90 1k5 ?"), "1k90 1k90 ?");
}

#[test]
fn a_migration_replaces_whatever_the_source_proves_stale() {
    let index = index();
    for (source, before, after) in [
        ("2k90 2k90 2k90", "1k50 1k50 -", "2k90 2k90 2k90"),
        ("1k30 1k30 1k30", "1a90 1a90 1a90", "1k30 1k30 1k30"),
        ("- - -", "1k50 1k50 1k50", "- - -"),
        ("1k30 1k30 1k30", "1K90 1K90 -", "1K90 1K90 1k30"),
    ] {
        assert_eq!(apply(&index, before, &goal(&read(&index, source))), after, "from {source}");
    }
    let source = read(&index, "2k90 2k90 2k90");
    let undecided = DesiredHoldState { witness: None, ..goal(&source) };
    assert_eq!(
        apply(&index, "1k50 1k50 -", &undecided),
        "1k50 1k50 2k90",
        "the destination may have granted the other hold"
    );
}

#[test]
fn nodes_without_a_vote_never_cause_a_deletion() {
    let index = index();
    let mut reading = read(&index, "1a90 - ?");
    reading.record(2, None, None);
    assert_eq!(
        (reading.step(0, &goal(&reading)), reading.index_updates(false).len()),
        (NodeHoldUpdate::Keep, 1),
        "only lease 2 has ended"
    );
}

#[test]
fn a_tombstone_ends_a_hold_on_any_number_of_nodes() {
    let mut index = index();
    index.add(2, &TombstoneKind::Released.member(KEY, &lease(1)), 90_000);
    assert_eq!(repair(&index, "1a90 1a90 -"), "- - -");
    assert_eq!(read(&index, "1a90 - -").surviving_copy(), None);
}

#[test]
fn one_copy_survives_a_quarantine() {
    let (index, nodes) = (index(), "1a90 2a30 - g ?");
    let source = read(&index, nodes);
    let after = |hold| {
        apply(&index, nodes, &DesiredHoldState { hold, witness: None, longest_lease_ms: 10_000 })
    };
    assert_eq!(after(source.surviving_copy()), "1a90 1a90 1a90 1a90 ?");
    assert_eq!(after(source.surviving_copy().map(Hold::without_lease)), "1k90 1k90 1k90 1k90 ?");
}

#[test]
fn a_quarantine_ends_a_lease_unless_a_quorum_of_voters_may_have_renewed_it() {
    use QuarantineStage::{Over, Running, Skipped};
    let index = index();
    let is_released = |nodes, stage, is_previous_quorum| {
        read(&index, nodes).hold_to_restore(stage, |_| is_previous_quorum).unwrap().is_released()
    };

    assert!(!is_released("1a - - ?", Running, false) && !is_released("1a - - ?", Skipped, false));
    assert!(is_released("1a 1a - ?", Over, false));
    assert!(!is_released("1a 1a - ?", Over, true));
    assert!(!is_released("1a 1a 1a -", Over, false));
    assert!(is_released("1a 1k 1a -", Over, true));

    let mut without_votes = LockValuesByNode::new(KEY, &index, Quorum::of(1).unwrap());
    let stored = read(&index, "1a").stored().next().map(|(_, stored)| stored.clone());
    without_votes.record(0, stored, None);
    assert!(without_votes.hold_to_restore(Over, |_| false).unwrap().is_released());
}

#[test]
fn an_evicted_hold_is_replaced_unless_a_node_stores_it_or_a_tombstone_has_freed_its_lock() {
    let replacement = |tombstones: [TombstoneKind; 2], nodes| {
        let mut index = index();
        for (kind, number) in tombstones.into_iter().zip(1..) {
            index.add(0, &kind.member(KEY, &lease(number)), 90_000);
        }
        let restore =
            |index: &HoldIndex, stage| read(index, nodes).hold_to_restore(stage, |_| false);
        let is_replaced = |hold: Option<Hold>| hold.is_some_and(|hold| hold.is_replacement());
        assert!(!is_replaced(restore(&index, QuarantineStage::Over)), "without an eviction");

        index.add(0, EVICTION_MARKER, 90_000);
        assert!(!is_replaced(restore(&index, QuarantineStage::Running)));
        restore(&index, QuarantineStage::Skipped).filter(Hold::is_replacement)
    };
    use TombstoneKind::{Closed, Deleted, Released};

    let hold = replacement([Closed, Released], "- - -").unwrap();
    assert!(hold.is_released() && hold.left_ms == 90_000);
    assert_eq!(replacement([Closed, Deleted], "- g ?"), Some(hold));
    assert_eq!(replacement([Closed, Released], "- 1k -"), None);
    assert_eq!(replacement([Deleted, Released], "- - -"), None);
}

#[test]
fn a_copy_that_has_missed_a_shortening_neither_prevents_nor_causes_a_replacement() {
    let shortening = TombstoneKind::MinimumHold(0)
        .released_value_member(KEY, &lease(1).next_version())
        .unwrap()
        .replace(":0", "-90000");
    let is_replaced = |marks| {
        let mut index = index_with_marks(marks);
        index.add(0, &shortening, 90_000);
        let hold = read(&index, "- - 1k").hold_to_restore(QuarantineStage::Over, |_| false);
        hold.is_some_and(|hold| hold.is_replacement())
    };

    assert!(is_replaced("he he hm"), "the hold was lengthened again, and then evicted");
    assert!(!is_replaced("hex hex hm"), "the shortened hold has expired");
}

/// Builds an index of lease 1 from one word per node, with these letters: `h` is the entry, with 90 s
/// left, and `s` the entry with 6 s. `e` is the eviction marker, and `m` stands for reliable marks.
/// `x` is the mark of an early end, and a digit that of a new end in as many seconds.
fn index_with_marks(nodes: &str) -> HoldIndex {
    let hash = lease_hash(KEY, lease(1).identity().key);
    let mut index = HoldIndex::default();
    for (node, word) in nodes.split(' ').enumerate() {
        for letter in word.chars() {
            match letter {
                'h' => index.add(node, &entry_text(KEY, hash), 90_000),
                's' => index.add(node, &entry_text(KEY, hash), 6_000),
                'e' => index.add(node, EVICTION_MARKER, 90_000),
                'm' => index.add(node, RELIABLE_MARKS, 0),
                'x' => index.add(node, &format!("{EARLY_END_MARK}{hash:032x}"), 90_000),
                digit => {
                    let left_ms = u64::from(digit.to_digit(10).unwrap()) * 1_000;
                    index.add(node, &format!("{NEW_END_MARK}{hash:032x}"), left_ms);
                }
            }
        }
    }
    index
}

#[test]
fn a_missing_hold_is_replaced_for_the_longest_time_that_an_evicting_node_expects() {
    for (nodes, seconds) in [
        ("h h h", None),
        ("hm h h", Some(90)),
        ("he h h", Some(90)),
        ("m h h", None),
        ("hmx hmx hex", None),
        ("hmx h m", None),
        ("hmx hmx hm", Some(90)),
        ("hmx5 hmx7 hmx", Some(7)),
        ("hmx5 hmx5 hm", Some(90)),
        ("hmx5 hmx5 sm", Some(6)),
        ("hm hm sm", Some(90)),
        ("hx5 hx5 hx5", None),
    ] {
        let index = index_with_marks(nodes);
        let hold = read(&index, "- - -").hold_to_restore(QuarantineStage::Over, |_| false);
        assert_eq!(hold.map(|hold| hold.left_ms / 1_000), seconds, "{nodes}");
    }
}

#[test]
fn a_mark_ends_no_copy_and_is_removed_with_its_entry() {
    let index = index_with_marks("hmx hmx5 hm");
    assert_eq!(repair(&index, "- 1a90 1a90"), "1a90 1a90 1a90");
    assert_eq!(describe(read(&index, "- - -").index_updates(false)), "x0 y0 h0");
    assert_eq!(index.size(), 3);
}

#[test]
fn a_write_is_outdated_only_if_its_own_lease_has_changed() {
    let index = index();
    let is_outdated = |before, found| {
        let reading = read(&index, before);
        let goal = DesiredHoldState { hold: reading.surviving_copy(), ..goal(&reading) };
        let NodeHoldUpdate::Store(write) = reading.step(1, &goal) else { panic!("{before}") };
        let value = Some(String::as_bytes(&found).into());
        write.is_outdated(&StoredLock { value, left_ms: Some(0), shared_holders: 0 })
    };

    assert!(is_outdated("1a90 1a10 ?", String::new()));
    assert!(is_outdated("1a90 - ?", value("1A")));
    assert!(!is_outdated("1a90 - ?", "another program's value".to_owned()));
}

#[test]
fn only_a_released_hold_on_a_quorum_can_be_changed() {
    let index = index();
    let changed = |nodes| read(&index, nodes).best_copy().unwrap().with_time(20_000);
    assert_eq!((changed("1a90 1a90 1a90"), changed("1k90 - ?")), (None, None));
    let change =
        DesiredHoldState { hold: changed("1k90 1k90 -"), witness: None, longest_lease_ms: 0 };
    assert_eq!(apply(&index, "1k90 1k90 -", &change), "1K20 1K20 1K20");
}

/// Returns the first letter and the seconds of each written member.
fn describe(updates: Vec<IndexUpdate>) -> String {
    let words = updates.iter().flatten().map(|(text, ms)| format!("{}{}", &text[..1], ms / 1_000));
    Vec::from_iter(words).join(" ")
}

#[test]
fn the_tombstone_of_a_repair_replaces_that_of_the_release() {
    let mut index = index();
    index.add(0, &TombstoneKind::Released.member(KEY, &lease(1)), 90_000);
    assert_eq!(describe(read(&index, "2a9 2a9 ?").index_updates(false)), "d90 r0");
}

#[test]
fn pruning_starts_above_half_of_the_limit_on_one_node() {
    let two_members_per_node = index();
    assert!(!two_members_per_node.needs_pruning(4));
    assert!(two_members_per_node.needs_pruning(3));
}

#[test]
fn pruning_replaces_a_hold_that_a_quorum_lacks_with_the_marker() {
    let mut index = index();
    index.add(0, &TombstoneKind::Released.member(KEY, &lease(1)), 95_000);
    for (nodes, expected, case) in [
        ("2a9 2a9 ?", "o95 r0 h0", "a node is down"),
        ("2a9 2a9 g", "o95 r0 h0", "a guard may hide a copy"),
        ("2a9 2a9 2a9", "r0 h0", "no node can store a copy"),
        ("2a9 2a9 1a9", "d90 r0", "a copy still needs its entry"),
        ("2a9 g ?", "", "no quorum lacks the hold"),
    ] {
        assert_eq!(describe(read(&index, nodes).index_updates(true)), expected, "{case}");
    }
    assert_eq!(describe(read(&index, "2a9 2a9 ?").prune()), "o95 r0 h0");
    assert_eq!(describe(read(&index, "2a9 2a9 1a9").prune()), "");
}

#[test]
fn pruning_removes_tombstones_without_an_entry() {
    let mut index = index();
    index.add(0, &TombstoneKind::Deleted.member(KEY, &lease(1)), 90_000);
    index.add(0, &TombstoneKind::Released.member(KEY, &lease(3)), 70_000);
    assert_eq!(describe(index.prune_unlisted()), "o70 r0");
}

#[test]
fn after_pruning_only_a_quorum_keeps_a_lease_active() {
    let mut index = index();
    index.add(1, "overflow", 90_000);
    let best_copy = |nodes| read(&index, nodes).best_copy().unwrap();

    assert!(!best_copy("1a90 1a90 ?").is_released());
    assert!(best_copy("1a90 - ?").is_released());
    assert!(best_copy("1a90 - ?").may_be_pruned());
    assert!(!best_copy("1k90 - ?").may_be_pruned());
    assert!(read(&index, "1a90 - -").surviving_copy().unwrap().is_released());
}

#[test]
fn after_pruning_a_lease_survives_a_restart_of_all_nodes_with_their_data() {
    let mut index = index();
    index.add(1, "overflow", 90_000);
    let stored = read(&index, "1a90").nodes[0].clone().flatten();

    let mut without_votes = read(&index, "? ? ?");
    (0..3).for_each(|node| without_votes.record(node, stored.clone(), None));
    assert!(!without_votes.surviving_copy().unwrap().is_released());
}

#[test]
fn after_pruning_a_resync_doubts_only_the_active_leases_of_holds() {
    let mut index = index();
    let is_in_doubt = |index: &HoldIndex, value: LockValue, outlasts_leases| {
        let mut tombstones = Tombstones::default();
        index.report_pruning(&mut tombstones);
        tombstones.may_be_pruned(KEY, &value.identity(), outlasts_leases)
    };
    assert!(!is_in_doubt(&index, lease(1), true), "nothing was pruned");

    index.add(1, "overflow", 90_000);
    assert!(is_in_doubt(&index, lease(1), false), "a hold near its end");
    assert!(is_in_doubt(&index, lease(3), true), "a hold without an entry");
    assert!(!is_in_doubt(&index, lease(3), false), "an ordinary lease");
    assert!(!is_in_doubt(&index, lease(1).in_form(LeaseForm::MinimumHold), true), "a finished job");
}

#[test]
fn the_marker_stays_unless_all_nodes_list_only_holds_that_the_repair_reads() {
    let quorum = Quorum::of(3).unwrap();
    let first = |count| (0..count).fold(NodeSet::default(), NodeSet::with);
    let mut index = index_on(3);
    assert!(!index.allows_marker_deletion("lock:", first(3), quorum), "there is no marker");

    index.add(1, "overflow", 90_000);
    assert!(index.allows_marker_deletion("lock:", first(3), quorum));
    assert!(!index.allows_marker_deletion("lock:", first(2), quorum), "a node has not voted");

    index.add(2, &entry_text("other:a", 7), 90_000);
    assert!(!index.allows_marker_deletion("lock:", first(3), quorum), "another key prefix");
}

#[test]
fn the_marker_stays_while_a_node_may_store_a_pruned_hold() {
    let index = index();
    for (nodes, expected, case) in [
        ("- - -", true, "no copy"),
        ("1a9 1A9 -", true, "a quorum stores the lease"),
        ("1k9 - g", true, "a released hold has no lease to revive"),
        ("3a1 - -", true, "an ordinary lease"),
        ("3a9 - -", false, "a hold without an entry"),
        ("1a1 - -", false, "a hold near its end"),
        ("1a9 1a9 ?", false, "a node was not read"),
        ("- g 1a9", false, "a copy beside a guard"),
        ("2a9 2a9 1a9", false, "a copy beside the next hold"),
    ] {
        assert_eq!(read(&index, nodes).allows_marker_deletion(5_000), expected, "{case}");
    }

    let mut without_a_vote = read(&index, "- - ?");
    without_a_vote.record(2, None, None);
    assert!(!without_a_vote.allows_marker_deletion(5_000));
}

#[test]
fn an_ended_hold_has_a_tombstone_until_no_node_can_store_it() {
    let mut index = index();
    let updates = |index: &HoldIndex, nodes| describe(read(index, nodes).index_updates(false));
    assert_eq!(updates(&index, "- - -"), "h0 h0");
    assert_eq!(updates(&index, "1a9 1a9 3a9"), "h0");
    assert_eq!(updates(&index, "- - ?"), "d90 d90");
    assert_eq!(updates(&index, "- g ?"), "");
    (0..2).for_each(|node| index.add(node, &TombstoneKind::Deleted.member(KEY, &lease(1)), 90_000));
    assert_eq!(updates(&index, "2a9 2a9 ?"), "", "the nodes have the tombstone");
    assert_eq!(updates(&index, "2a9 2a9 -"), "d0 h0");
}

#[test]
fn only_a_released_hold_has_metadata_for_its_whole_time() {
    let index = index();
    let renewal = |nodes, stored_s: u64| {
        read(&index, nodes).best_copy().unwrap().metadata_renewal(stored_s * 1_000)
    };
    assert_eq!(
        [renewal("1a9000", 1_500), renewal("1a9000", 1_100), renewal("1a90", 90)],
        [None, Some(1_800_000), None]
    );
    assert_eq!([renewal("1k9000", 1_800), renewal("1k9000", 9_000)], [Some(9_000_000), None]);
}
