//! Tests of acquire rounds, lease rounds and holder surveys.
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::lease::AcquireAttemptId;
use crate::quorum::node_incarnation::KnownIncarnations;

fn quorum(nodes: usize) -> Quorum {
    Quorum::of(nodes).unwrap()
}

fn stored(value: &str, left_ms: u64) -> StoredLock {
    StoredLock { value: Some(value.as_bytes().into()), left_ms: Some(left_ms), shared_holders: 0 }
}

/// Returns the proof of a node that agrees with all others on the incarnation IDs.
fn vote() -> Option<MembershipProof> {
    Some(MembershipProof::default())
}

fn nodes(indexes: &[NodeIndex]) -> NodeSet {
    indexes.iter().fold(NodeSet::default(), |set, node| set.with(*node))
}

fn refusal() -> Reply {
    Reply::Other(stored("other", 500))
}

fn unknown(may_have_landed: bool) -> Reply {
    Reply::Unknown(NodeError {
        kind: NodeErrorKind::Timeout(Duration::from_millis(50)),
        may_have_landed,
    })
}

impl AcquireRound {
    /// Records a reply from a node that agrees with all others on the incarnation IDs.
    fn replied(&mut self, node: NodeIndex, reply: Reply) -> AcquireStep {
        self.record(node, reply, vote())
    }
}

/// Returns a round whose requests have all been sent.
fn sent(nodes: usize) -> AcquireRound {
    let mut round = AcquireRound::new(quorum(nodes));
    for node in 0..nodes {
        assert!(round.on_sending(node));
    }
    round
}

fn reply_kind() -> impl Strategy<Value = Reply> {
    prop_oneof![3 => Just(Reply::Yes), 2 => Just(refusal()), 2 => Just(unknown(true)), 1 => Just(unknown(false))]
}

/// Generates one reply for each of up to nine nodes, in a random order of arrival.
fn history() -> impl Strategy<Value = Vec<(NodeIndex, Reply)>> {
    (1_usize..=9)
        .prop_flat_map(|nodes| {
            (proptest::collection::vec(reply_kind(), nodes), any::<[Index; 9]>())
        })
        .prop_map(|(replies, order)| {
            let mut left: Vec<(NodeIndex, Reply)> = replies.into_iter().enumerate().collect();
            order
                .iter()
                .map_while(|i| (!left.is_empty()).then(|| left.remove(i.index(left.len()))))
                .collect()
        })
}

/// Returns the correct outcome for a complete set of replies.
fn expected_step(nodes: usize, replies: &[Reply]) -> AcquireStep {
    let yes = replies.iter().filter(|r| **r == Reply::Yes).count();
    let no = replies.iter().filter(|r| matches!(r, Reply::Other(_))).count();
    match () {
        () if yes > nodes / 2 => AcquireStep::Grant,
        () if yes + no > nodes / 2 => AcquireStep::GiveUp(QuorumFailure::Contended),
        () => AcquireStep::GiveUp(QuorumFailure::NoQuorum),
    }
}

/// Returns every combination of replies from `missing` nodes.
fn possible_replies(missing: usize) -> Vec<Vec<Reply>> {
    let kinds = [Reply::Yes, refusal(), unknown(true)];
    (0..3_usize.pow(u32::try_from(missing).unwrap()))
        .map(|code| {
            (0..missing)
                .map(|i| kinds[code / 3_usize.pow(u32::try_from(i).unwrap()) % 3].clone())
                .collect()
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// A round decides exactly once, at the first reply after which all possible remaining replies
    /// give the same outcome.
    #[test]
    #[ignore = "slow"]
    fn decided_as_early_as_possible_and_never_contradicted(history in history()) {
        let nodes = history.len();
        let mut round = sent(nodes);
        let mut seen = Vec::new();
        let mut decision = None;
        for (node, reply) in history {
            seen.push(reply.clone());
            let step = round.replied(node, reply);
            let outcomes: Vec<AcquireStep> = possible_replies(nodes - seen.len())
                .into_iter()
                .map(|rest| expected_step(nodes, &[seen.clone(), rest].concat()))
                .collect();
            let certain = outcomes.iter().all(|outcome| *outcome == outcomes[0]);
            match decision {
                Some(_) => prop_assert_eq!(step, AcquireStep::Wait, "decided twice"),
                None if certain => {
                    prop_assert_eq!(step, outcomes[0]);
                    decision = Some(step);
                }
                None => prop_assert_eq!(step, AcquireStep::Wait, "decided while it could still change"),
            }
        }
        prop_assert!(decision.is_some(), "all replied and nothing decided");
    }

    /// The clean-up of an abandoned attempt skips only the nodes that cannot store its value.
    #[test]
    fn every_node_that_did_not_refuse_is_cleaned_up(history in history(), replies in 0_usize..9, unsent in 0_usize..9) {
        let nodes = history.len();
        let unsent = unsent.min(nodes);
        let mut round = AcquireRound::new(quorum(nodes));
        for node in unsent..nodes {
            round.on_sending(node);
        }
        let replied: Vec<_> = history.into_iter().filter(|(node, _)| *node >= unsent).take(replies).collect();
        for (node, reply) in &replied {
            round.replied(*node, reply.clone());
        }
        let release = round.give_up();
        for node in 0..nodes {
            let reply = replied.iter().find(|(n, _)| *n == node).map(|(_, reply)| reply);
            let clean = node < unsent || matches!(reply, Some(Reply::Other(_))) || reply == Some(&unknown(false));
            prop_assert_eq!(release.contains(&node), !clean, "node {} of {}", node, nodes);
            prop_assert!(!round.on_sending(node), "a given-up attempt sends nothing more");
        }
    }

    #[test]
    fn a_lease_is_judged_from_a_quorum_of_the_configured_nodes(
        replies in (1_usize..=9).prop_flat_map(|n| proptest::collection::vec(0_u8..3, n))
    ) {
        let nodes = replies.len();
        let mut round = LeaseRound::new(quorum(nodes));
        let mut verdict = None;
        let (mut held, mut against) = (0, 0);
        for (node, kind) in replies.into_iter().enumerate() {
            let reply = match kind {
                0 => { held += 1; Reply::Held { left_ms: 10 } }
                1 => { against += 1; Reply::Absent }
                _ => unknown(true),
            };
            if let Some(found) = round.record(node, reply, vote()) {
                prop_assert_eq!(verdict, None, "decided twice");
                verdict = Some(found);
            }
        }
        let expected = if held > nodes / 2 {
            LeaseVerdict::Held
        } else if against > nodes / 2 {
            LeaseVerdict::NotHeld
        } else {
            LeaseVerdict::Unknown
        };
        prop_assert_eq!(verdict, Some(expected));
    }
}

#[test]
fn three_of_five_grant_and_the_rest_changes_nothing() {
    let mut round = sent(5);
    assert_eq!(round.replied(4, Reply::Yes), AcquireStep::Wait);
    assert_eq!(round.replied(0, unknown(true)), AcquireStep::Wait);
    assert_eq!(round.replied(2, Reply::Yes), AcquireStep::Wait);
    assert_eq!(round.replied(1, Reply::Yes), AcquireStep::Grant);
    assert_eq!(round.replied(3, refusal()), AcquireStep::Wait);
    assert_eq!(round.on_timeout(), AcquireStep::Wait);
}

#[test]
fn three_refusals_of_five_end_it_without_the_others() {
    let mut round = sent(5);
    assert_eq!(round.replied(0, refusal()), AcquireStep::Wait);
    assert_eq!(round.replied(1, refusal()), AcquireStep::Wait);
    assert_eq!(round.replied(2, refusal()), AcquireStep::GiveUp(QuorumFailure::Contended));
    assert_eq!(round.give_up(), [3, 4], "nodes that have not replied are cleaned up too");
}

#[test]
fn a_late_yes_still_counts_while_the_answer_is_open() {
    let mut round = sent(5);
    round.replied(0, unknown(true));
    round.replied(1, Reply::Yes);
    round.replied(2, Reply::Yes);
    assert_eq!(round.replied(0, Reply::Yes), AcquireStep::Grant);
}

#[test]
fn a_late_refusal_spares_the_clean_up() {
    let mut round = sent(5);
    round.on_timeout();
    assert_eq!(round.give_up(), [0, 1, 2, 3, 4]);
    round.replied(3, refusal());
    assert!(!round.needs_release(3));
    assert!(round.needs_release(4));
}

#[test]
fn an_error_is_not_a_refusal() {
    let mut round = sent(3);
    round.replied(0, unknown(true));
    assert_eq!(round.replied(1, unknown(true)), AcquireStep::GiveUp(QuorumFailure::NoQuorum));
    assert_eq!(round.give_up(), [0, 1, 2]);
}

#[test]
fn queued_requests_are_sent_after_a_grant_and_dropped_after_giving_up() {
    let mut round = AcquireRound::new(quorum(5));
    for node in 0..4 {
        round.on_sending(node);
    }
    for node in 0..3 {
        round.replied(node, Reply::Yes);
    }
    assert!(round.on_sending(4), "granted: the queued SET still goes out");
    let mut round = AcquireRound::new(quorum(5));
    round.on_sending(0);
    assert_eq!(round.give_up(), [0]);
    assert!(!round.on_sending(1), "given up: the queued SET is dropped");
}

#[test]
fn a_set_that_is_still_queued_at_the_time_out_is_not_sent_behind_the_clean_up() {
    let mut round = AcquireRound::new(quorum(3));
    round.on_sending(0);
    assert_eq!(round.on_timeout(), AcquireStep::GiveUp(QuorumFailure::NoQuorum));
    assert_eq!(round.give_up(), [0]);
    assert!(!round.on_sending(1));
}

#[test]
fn the_lock_can_be_free_when_enough_refusing_keys_have_expired() {
    let mut round = sent(5);
    for (node, left) in [(0, 900), (1, 100), (2, 400)] {
        round.replied(node, Reply::Other(stored("x", left)));
    }
    assert_eq!(round.free_in_ms(), Some(100), "two are free, one more makes three");
    round.replied(3, Reply::Other(stored("x", 300)));
    assert_eq!(round.free_in_ms(), Some(300));
    // A node that failed does not count as free.
    round.replied(4, unknown(false));
    assert_eq!(round.free_in_ms(), Some(400));
    let mut endless = sent(1);
    endless.replied(0, Reply::Other(StoredLock::default()));
    assert_eq!(endless.free_in_ms(), None);
}

#[test]
fn the_holder_is_the_value_on_most_refusing_nodes() {
    let value = |nonce, owner| {
        let owner = OwnerLabel::new(owner).unwrap();
        let value = crate::lease::LockValue::new(nonce, None, owner.as_ref());
        Reply::Other(stored(value.as_str(), 10))
    };
    let mut round = sent(5);
    round.replied(0, value(1, "loser"));
    round.replied(1, value(2, "winner"));
    round.replied(2, value(2, "winner"));
    assert_eq!(round.holder(), OwnerLabel::new("winner").unwrap());
}

#[test]
fn the_time_left_is_the_shortest_within_a_quorum() {
    let mut round = LeaseRound::new(quorum(5));
    assert_eq!(round.record(0, Reply::Held { left_ms: 700 }, vote()), None);
    assert_eq!(round.record(1, Reply::Absent, vote()), None);
    assert_eq!(round.record(2, Reply::Held { left_ms: 20 }, vote()), None);
    assert_eq!(round.left_ms(0), None, "two nodes are not a quorum");
    assert_eq!(round.record(3, Reply::Held { left_ms: 90 }, vote()), Some(LeaseVerdict::Held));
    assert_eq!(round.left_ms(0), Some(20));
    assert_eq!(round.left_ms(100), Some(100));
}

#[test]
fn a_tie_with_one_timeout_is_unknown() {
    let mut round = LeaseRound::new(quorum(5));
    for (node, reply) in
        [Reply::Yes, Reply::Yes, Reply::Absent, Reply::Absent].into_iter().enumerate()
    {
        assert_eq!(round.record(node, reply, vote()), None);
    }
    assert_eq!(round.record(4, unknown(true), vote()), Some(LeaseVerdict::Unknown));
}

#[test]
fn guards_and_nodes_without_a_vote_neither_confirm_nor_deny_a_lease() {
    // h: holds, d: denies, f: lost its data, o: old snapshot, g: guard, s: silent.
    let verdict = |nodes: &str| {
        let mut round = LeaseRound::new(quorum(nodes.len()));
        nodes.char_indices().find_map(|(node, kind)| match kind {
            'h' => round.record(node, Reply::Yes, vote()),
            'd' => round.record(node, Reply::Absent, vote()),
            'o' => round.record(node, Reply::Yes, None),
            'g' => round.record(node, Reply::Other(stored("blocked:1", 50)), vote()),
            'f' => round.record(node, Reply::Absent, None),
            _ => round.record(node, unknown(false), vote()),
        })
    };
    assert_eq!(["fddhh", "hhddf", "ffddh", "fds"].map(verdict), [Some(LeaseVerdict::Unknown); 4]);
    assert_eq!(
        ["hhfff", "ddfff", "hf", "f", "oos", "hod", "hgd", "hhdd"].map(verdict),
        [Some(LeaseVerdict::Unknown); 8]
    );
    assert_eq!(["fdddh", "ffddd", "odd", "gdd"].map(verdict), [Some(LeaseVerdict::NotHeld); 4]);
    assert_eq!(["ffhhh", "fdhhh"].map(verdict), [Some(LeaseVerdict::Held); 2]);
}

/// A release is resent after a lost reply and finds no key. The holder must not be informed that
/// the lease was lost.
#[test]
fn a_resent_release_does_not_count_its_own_delete_as_a_denial() {
    let mut round = LeaseRound::release(quorum(3));
    assert_eq!(round.record(1, unknown(true), vote()), None);
    assert_eq!(round.record(1, Reply::Absent, vote()), None);
    assert_eq!(round.record(2, Reply::Absent, vote()), None);
    assert_eq!(round.record(0, Reply::Yes, vote()), Some(LeaseVerdict::Unknown));

    let mut sent_once = LeaseRound::release(quorum(3));
    assert_eq!(sent_once.record(1, unknown(false), vote()), None);
    assert_eq!(sent_once.record(1, Reply::Absent, vote()), None);
    assert_eq!(sent_once.record(2, Reply::Absent, vote()), Some(LeaseVerdict::NotHeld));
}

#[test]
fn a_survey_waits_for_all_and_sees_the_holder_of_a_quorum() {
    let mut survey = LockHolderQuery::new(quorum(5));
    assert!(survey.record(0, Reply::Other(stored("a", 50)), vote()).is_none());
    assert!(survey.record(1, Reply::Other(stored("a", 70)), vote()).is_none());
    assert!(survey.record(2, Reply::Other(stored("b", 90)), vote()).is_none());
    assert!(survey.record(3, Reply::Other(stored("a", 60)), vote()).is_none());
    let found = survey.record(4, unknown(true), vote());
    assert!(
        found
            == Some(LockOccupancy::Held {
                value: b"a".as_slice().into(),
                left_ms: Some(50),
                shared_holders: 0,
                by: vec![0, 1, 3]
            })
    );
}

#[test]
fn a_survey_does_not_guess_what_silent_nodes_hold() {
    let survey = |replies: [Reply; 3]| {
        let mut survey = LockHolderQuery::new(quorum(3));
        replies
            .into_iter()
            .enumerate()
            .find_map(|(node, reply)| survey.record(node, reply, vote()))
            .unwrap()
    };
    let other = || Reply::Other(stored("a", 50));
    assert!(survey([other(), unknown(true), Reply::Absent]) == LockOccupancy::Unknown);
    assert!(survey([unknown(true), Reply::Absent, Reply::Absent]) == LockOccupancy::Free);
    assert!(survey([other(), Reply::Absent, Reply::Absent]) == LockOccupancy::Free);
    let wrong_type = || Reply::Other(StoredLock::default());
    assert!(survey([wrong_type(), wrong_type(), wrong_type()]) == LockOccupancy::Free);
}

#[test]
fn a_survey_does_not_report_free_while_resync_may_restore_a_lease() {
    let survey = |values: [&str; 3], voteless: &[usize]| {
        let mut survey = LockHolderQuery::new(quorum(3));
        let replies = values.map(|value| {
            if value.is_empty() { Reply::Absent } else { Reply::Other(stored(value, 50)) }
        });
        replies
            .into_iter()
            .enumerate()
            .find_map(|(node, reply)| {
                survey.record(node, reply, vote().filter(|_| !voteless.contains(&node)))
            })
            .unwrap()
    };
    assert!(survey(["a", "", ""], &[2]) == LockOccupancy::Unknown);
    assert!(survey(["a", "", "b"], &[2]) == LockOccupancy::Unknown);
    assert!(survey(["", "", "b"], &[2]) == LockOccupancy::Free);
    assert!(survey(["a", "", ""], &[1, 2]) == LockOccupancy::Unknown);
    assert!(
        survey(["a", "b", "b"], &[1, 2]) == LockOccupancy::Unknown,
        "old snapshots confirm nothing"
    );
    assert!(survey(["a", "blocked:1", ""], &[]) == LockOccupancy::Unknown);
    assert!(survey(["blocked:1", "blocked:1", ""], &[]) == LockOccupancy::Unknown);
    assert!(survey(["blocked:1", "", ""], &[]) == LockOccupancy::Free);
}

#[test]
fn a_release_that_fails_twice_does_not_count_its_own_delete_as_a_denial() {
    let unknown = |may_have_landed| {
        Reply::Unknown(NodeError { kind: NodeErrorKind::Silent, may_have_landed })
    };
    let mut round = LeaseRound::release(Quorum::of(3).unwrap());
    assert_eq!(round.record(0, unknown(true), vote()), None);
    assert_eq!(round.record(0, unknown(false), vote()), None, "the repeat was not even sent");
    assert_eq!(
        round.record(0, Reply::Absent, vote()),
        None,
        "the first request may have deleted the key"
    );
    assert_eq!(round.record(1, Reply::Absent, vote()), None, "only one denial counts");
    assert_eq!(round.record(2, Reply::Yes, vote()), Some(LeaseVerdict::Unknown));
}

/// The other nodes are asked only if the first did not refuse, and the attempt then proceeds as
/// usual.
///
/// See `docs/design/protocol/leases.md`, "Split votes".
#[test]
fn one_node_is_asked_before_the_others() {
    let round = || {
        let mut round = AcquireRound::with_first_nodes(quorum(5), nodes(&[2]));
        assert!(round.on_sending(2));
        round
    };
    assert_eq!(round().others().collect::<Vec<_>>(), [0, 1, 3, 4]);

    let mut refused = round();
    assert_eq!(refused.replied(2, refusal()), AcquireStep::GiveUp(QuorumFailure::Contended));
    assert_eq!(refused.free_in_ms(), Some(500), "the estimate uses the first node only");
    assert_eq!(refused.give_up(), Vec::<NodeIndex>::new(), "no node was asked");

    for first in [Reply::Yes, unknown(true), unknown(false)] {
        let mut going_on = round();
        assert_eq!(going_on.replied(2, first.clone()), AcquireStep::AskRemaining);
        let needed = if first == Reply::Yes { [0, 1].as_slice() } else { &[0, 1, 3] };
        for node in needed {
            assert!(going_on.on_sending(*node));
            let last = Some(node) == needed.last();
            assert_eq!(
                going_on.replied(*node, Reply::Yes),
                if last { AcquireStep::Grant } else { AcquireStep::Wait }
            );
        }
    }

    let mut silent = round();
    assert_eq!(silent.on_timeout(), AcquireStep::GiveUp(QuorumFailure::NoQuorum));
    assert_eq!(silent.replied(2, Reply::Yes), AcquireStep::Wait, "too late");
    assert_eq!(silent.give_up(), [2]);
    assert!(!silent.on_sending(0), "the others are not asked any more");
}

/// Node 0 grants the lock and then restarts. Nodes 3 and 4 reply after they have recorded its new
/// incarnation.
#[test]
fn votes_with_different_incarnation_ids_do_not_add_up() {
    let [before, after] = [[1, 1, 1, 1, 1], [2, 1, 1, 1, 1]]
        .map(|names| MembershipProof { incarnations: KnownIncarnations::new(names), block_end: 0 });
    let mut round = sent(5);
    assert_eq!(round.record(0, Reply::Yes, Some(before)), AcquireStep::Wait);
    assert_eq!(round.record(3, Reply::Yes, Some(after)), AcquireStep::Wait);
    assert_eq!(
        round.record(4, Reply::Yes, Some(after)),
        AcquireStep::Wait,
        "three grants, but only two agree"
    );
    assert_eq!(round.record(1, refusal(), Some(after)), AcquireStep::Wait);
    assert_eq!(round.record(2, Reply::Yes, Some(after)), AcquireStep::Grant);
    assert!(!round.granted_by().has(0) && round.needs_release(0));
    let mut renewal = LeaseRound::new(quorum(3));
    assert_eq!(renewal.record(0, Reply::Held { left_ms: 9 }, Some(before)), None);
    assert_eq!(renewal.record(1, Reply::Held { left_ms: 9 }, Some(after)), None);
    assert_eq!(renewal.record(2, Reply::Absent, vote()), Some(LeaseVerdict::Unknown));
}

#[test]
fn a_refusal_from_a_node_without_a_vote_is_not_contention() {
    let mut round = sent(3);
    assert_eq!(round.record(0, refusal(), None), AcquireStep::Wait);
    assert_eq!(round.record(1, refusal(), None), AcquireStep::GiveUp(QuorumFailure::NoQuorum));
}

#[test]
fn a_stored_block_does_not_add_up_with_a_voter_that_has_restarted() {
    let vote = |incarnations: [u32; 3], block_end| {
        Some(MembershipProof { incarnations: KnownIncarnations::new(incarnations), block_end })
    };
    let mut round = sent(3);
    round.record(0, Reply::Yes, vote([1, 1, 1], 7));
    round.record(1, Reply::Yes, vote([1, 1, 1], 3));
    round.on_block_stored(1, 7, vote([2, 1, 1], 3));
    assert_eq!(round.check_token(7), FencingTokenVerdict::StoreBlock(vec![]));
}

#[test]
fn a_token_is_valid_if_a_quorum_stores_its_block_and_no_voter_a_later_one() {
    let knows = |block_end| MembershipProof { block_end, ..MembershipProof::default() };
    let granted = |ends: [u64; 3]| {
        let mut round = sent(3);
        ends.into_iter()
            .enumerate()
            .for_each(|(node, end)| _ = round.record(node, Reply::Yes, Some(knows(end))));
        round
    };
    assert_eq!(granted([7, 7, 3]).check_token(7), FencingTokenVerdict::Valid);
    assert_eq!(granted([7, 9, 7]).check_token(7), FencingTokenVerdict::Stale { later: 9 });
    let mut round = granted([3, 7, 3]);
    assert_eq!(round.check_token(7), FencingTokenVerdict::StoreBlock(vec![0, 2]));
    round.on_block_stored(0, 7, None);
    assert_eq!(round.check_token(7), FencingTokenVerdict::StoreBlock(vec![2]));
    // Node 2 has restarted since its vote, so the vote no longer counts.
    let mut restarted = round;
    restarted.on_block_stored(
        2,
        7,
        Some(MembershipProof { incarnations: KnownIncarnations::new([0, 0, 5]), block_end: 7 }),
    );
    assert_eq!(restarted.check_token(7), FencingTokenVerdict::StoreBlock(vec![]));
    let mut round = granted([3, 7, 3]);
    round.on_block_stored(2, 7, Some(knows(7)));
    assert_eq!(round.check_token(7), FencingTokenVerdict::Valid);
}

#[test]
fn a_split_vote_waits_only_a_tenth_of_the_ttl_for_the_last_node() {
    let ttl = Ttl::from_millis(1_000, Ttl::LONGEST).unwrap();
    let proof = Some(MembershipProof::default());
    let mut round = AcquireRound::new(Quorum::of(3).unwrap());

    round.record(0, Reply::Yes, proof);
    assert_eq!(round.timeout(ttl), Duration::from_millis(500));

    assert_eq!(round.record(1, Reply::Other(StoredLock::default()), proof), AcquireStep::Wait);
    assert_eq!(round.timeout(ttl), Duration::from_millis(100));
}

#[test]
fn a_copy_of_the_request_is_the_holder_only_if_a_higher_attempt_would_win() {
    let value = |request, attempt, try_number| {
        let id = AcquireAttemptId { request, attempt, try_number };
        LockValue::new(try_number.into(), Some(id), None)
    };
    let refused_by = |value: LockValue| Reply::Other(stored(value.as_str(), 500));
    let (request, other_request) = (7, 8);
    let own = value(request, 2, 100);

    let copy = refused_by(value(request, 2, 99));
    let lower_attempt = refused_by(value(request, 1, 99));
    let higher_attempt = refused_by(value(request, 21, 99));
    let rival = refused_by(value(other_request, 2, 99));
    let (free, down) = (Reply::Yes, unknown(true));

    let cases: [(&[&Reply], bool); 11] = [
        (&[&copy], true),
        (&[&copy, &copy, &rival], true),
        (&[&copy, &free, &down], true),
        (&[&copy, &copy, &free, &down, &down], true),
        (&[&rival], false),
        (&[&lower_attempt], false),
        (&[&higher_attempt], false),
        (&[&copy, &rival, &rival], false),
        (&[&copy, &rival, &down], false),
        (&[&copy, &free, &rival, &rival, &down], false),
        (&[&free, &free, &rival], false),
    ];
    for (replies, expected) in cases {
        let mut round = sent(replies.len());
        for (node, reply) in replies.iter().enumerate() {
            round.replied(node, (*reply).clone());
        }
        assert_eq!(round.is_refused_by_copy(&own), expected, "{replies:?}");
    }
}

#[test]
fn a_holder_is_partial_only_if_it_has_a_quorum_and_another_voter_lacks_it() {
    let rival = || Reply::Other(stored("rival", 500));
    let reader = |value| Reply::Other(StoredLock { shared_holders: 1, ..stored(value, 500) });
    for (replies, expected) in [
        ([refusal(), Reply::Yes, refusal()], Some(nodes(&[0, 2]))),
        ([refusal(), refusal(), rival()], Some(nodes(&[0, 1]))),
        ([reader("one"), reader("two"), Reply::Yes], Some(nodes(&[0, 1]))),
        ([refusal(), refusal(), refusal()], None),
        ([refusal(), refusal(), unknown(true)], None),
        ([refusal(), rival(), Reply::Yes], None),
    ] {
        let mut round = sent(3);
        for (node, reply) in replies.iter().enumerate() {
            round.replied(node, reply.clone());
        }
        assert_eq!(round.nodes_of_partial_holder(), expected, "{replies:?}");
    }
}

#[test]
fn the_other_nodes_are_asked_as_soon_as_the_first_cannot_show_one_holder() {
    use AcquireStep::{AskRemaining, GiveUp, Wait};

    for (replies, expected) in [
        (vec![refusal(), refusal()], vec![Wait, GiveUp(QuorumFailure::Contended)]),
        (vec![refusal(), Reply::Other(stored("rival", 500))], vec![Wait, AskRemaining]),
        (vec![refusal(), Reply::Yes], vec![Wait, AskRemaining]),
        (vec![unknown(false)], vec![AskRemaining]),
        (vec![Reply::Yes, Reply::Yes], vec![AskRemaining, AcquireStep::Grant]),
    ] {
        let mut round = AcquireRound::with_first_nodes(quorum(3), nodes(&[0, 1]));
        let steps = replies.iter().enumerate().map(|(node, it)| round.replied(node, it.clone()));
        assert_eq!(Vec::from_iter(steps), expected, "{replies:?}");
    }
}
