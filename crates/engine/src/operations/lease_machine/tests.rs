use super::*;
use crate::lease::{AcquireAttemptId, Ttl};
use crate::quorum::node_incarnation::KnownIncarnations;
use crate::voting::reply::{NodeError, NodeErrorKind, StoredLock};

const HELD: Reply = Reply::Held { left_ms: 900 };
const RELEASED: Reply = Reply::Released { subscribers: Some(0) };
const DOWN: Reply =
    Reply::Unknown(NodeError { kind: NodeErrorKind::Silent, may_have_landed: false });
const LOST_REPLY: Reply =
    Reply::Unknown(NodeError { kind: NodeErrorKind::Silent, may_have_landed: true });
const UNDECIDED: Outcome = Outcome::Undecided(GroupRole::Serving);

fn ttl() -> Ttl {
    Ttl::from_millis(1_000, Ttl::LONGEST).unwrap()
}

fn value() -> LockValue {
    LockValue::with_head(7 << 32, None, None)
}

fn adopted() -> LockValue {
    value().adopted(AcquireAttemptId { request: 1, attempt: 1, try_number: 1 })
}

fn other(value: &LockValue, shared_holders: u32) -> Reply {
    Reply::Other(StoredLock {
        value: Some(value.as_str().as_bytes().into()),
        left_ms: Some(500),
        shared_holders,
    })
}

/// An operation on an exclusive lease in groups of three nodes.
struct Run(KeyStateMachine);

impl Run {
    fn new(operation: LeaseOperation, is_migrating: bool) -> Self {
        let serving = Quorum::of(3).unwrap();
        let destination = is_migrating.then_some(serving);
        let entry = LeasedKey {
            value: value(),
            mode: HoldMode::Exclusive,
            serving,
            destination,
            may_receive_copies: false,
        };
        Self(KeyStateMachine::new(operation, entry))
    }

    fn reply(
        &mut self,
        step: LeaseOperationStep,
        node: NodeIndex,
        reply: Reply,
    ) -> Vec<DriverAction> {
        let (mut actions, has_replied) = (Vec::new(), !matches!(reply, Reply::Unknown(_)));
        let (proof, node_us) =
            (has_replied.then(MembershipProof::default), has_replied.then_some(5));
        self.0.record(step, NodeResponse { node, reply, proof, node_us }, &mut actions);
        actions
    }

    /// Delivers one reply per node, in node order.
    fn replies<const N: usize>(
        &mut self,
        step: LeaseOperationStep,
        replies: [Reply; N],
    ) -> Vec<DriverAction> {
        replies
            .into_iter()
            .enumerate()
            .flat_map(|(node, reply)| self.reply(step, node, reply))
            .collect()
    }

    fn verdict(&self) -> Verdict {
        self.0.verdict().unwrap()
    }
}

fn release() -> LeaseOperation {
    LeaseOperation::Release(ReleasedBy::Holder)
}

fn tombstone(role: GroupRole, kind: TombstoneKind) -> DriverAction {
    DriverAction::Notify(role, NodeRequest::Tombstone(kind))
}

const STORE_TOMBSTONE: DriverAction = DriverAction::Send(
    LeaseOperationStep::Tombstone,
    NodeRequest::Tombstone(TombstoneKind::Released),
);

#[test]
fn a_release_that_reaches_every_node_needs_no_tombstone() {
    let mut run = Run::new(release(), false);
    assert_eq!(
        (run.replies(LeaseOperationStep::Primary, [RELEASED, RELEASED]), run.0.verdict()),
        (vec![], None)
    );
    assert_eq!(
        (run.reply(LeaseOperationStep::Primary, 2, RELEASED), run.verdict().outcome),
        (vec![], Outcome::Held)
    );
}

#[test]
fn a_release_that_misses_a_node_succeeds_only_with_its_tombstone_on_a_quorum() {
    for last in [Reply::Absent, DOWN] {
        for (second, outcome) in [(Reply::Yes, Outcome::Held), (DOWN, UNDECIDED)] {
            let mut run = Run::new(release(), false);
            assert_eq!(
                run.replies(LeaseOperationStep::Primary, [RELEASED, RELEASED, last.clone()]),
                [STORE_TOMBSTONE]
            );
            assert_eq!(run.0.verdict(), None);
            run.replies(LeaseOperationStep::Tombstone, [Reply::Yes, second, DOWN]);
            assert_eq!(run.verdict().outcome, outcome);
        }
    }
}

#[test]
fn a_slow_node_is_skipped_only_after_the_quorum_and_can_still_complete_the_release() {
    let (mut run, mut actions) = (Run::new(release(), false), Vec::new());
    run.0.skip_slow_nodes(&mut actions);
    assert_eq!(actions, []);
    assert_eq!(run.replies(LeaseOperationStep::Primary, [RELEASED, RELEASED]), [STORE_TOMBSTONE]);
    assert_eq!(
        (run.reply(LeaseOperationStep::Primary, 2, RELEASED), run.verdict().outcome),
        (vec![], Outcome::Held)
    );
}

#[test]
fn a_tombstone_does_not_count_after_a_releasing_node_has_lost_its_data() {
    let mut run = Run::new(release(), false);
    run.replies(LeaseOperationStep::Primary, [RELEASED, RELEASED, DOWN]);
    let proof =
        Some(MembershipProof { incarnations: KnownIncarnations::new([1, 0, 0]), block_end: 0 });
    for node in 0..3 {
        run.0.record(
            LeaseOperationStep::Tombstone,
            NodeResponse { node, reply: Reply::Yes, proof, node_us: Some(5) },
            &mut Vec::new(),
        );
    }
    assert_eq!(run.verdict().outcome, UNDECIDED);
}

#[test]
fn no_tombstone_precedes_the_quorum_or_follows_an_undelivered_lease() {
    assert_eq!(
        Run::new(release(), false).replies(LeaseOperationStep::Primary, [RELEASED, DOWN, DOWN]),
        []
    );
    let mut run = Run::new(LeaseOperation::Release(ReleasedBy::Proxy), false);
    assert_eq!(run.replies(LeaseOperationStep::Primary, [RELEASED, RELEASED, DOWN]), []);
}

#[test]
fn a_partly_downgraded_lease_is_released_in_two_steps() {
    let mut run = Run::new(release(), false);
    let actions = run.replies(LeaseOperationStep::Primary, [RELEASED, Reply::Absent, DOWN]);
    assert_eq!(actions, [DriverAction::Send(LeaseOperationStep::Fallback, NodeRequest::End(0))]);
    let actions = run.replies(LeaseOperationStep::Fallback, [Reply::Absent, RELEASED]);
    assert_eq!(actions, [STORE_TOMBSTONE, DriverAction::WakeWaiters]);
    run.replies(LeaseOperationStep::Tombstone, [Reply::Yes, Reply::Yes]);
    assert_eq!(run.verdict().outcome, Outcome::Held);
}

#[test]
fn a_release_whose_reply_was_lost_is_not_denied_by_its_fallback() {
    let mut run = Run::new(release(), false);
    run.replies(LeaseOperationStep::Primary, [RELEASED, LOST_REPLY, Reply::Absent]);
    run.replies(
        LeaseOperationStep::Fallback,
        [Reply::Absent, other(&LockValue::with_head(9 << 32, None, None), 0), Reply::Absent],
    );
    assert_eq!(run.verdict().outcome, UNDECIDED);
}

#[test]
fn a_later_version_denies_only_with_a_quorum() {
    let check = |replies: [Reply; 3]| {
        let mut run = Run::new(LeaseOperation::Check, false);
        assert_eq!(
            run.replies(LeaseOperationStep::Primary, replies),
            [],
            "a check sends nothing else"
        );
        run.verdict().outcome
    };
    assert_eq!(check([other(&adopted(), 0), HELD, Reply::Absent]), UNDECIDED);
    assert_eq!(
        check([other(&adopted(), 0), HELD, other(&adopted(), 1)]),
        Outcome::NotHeld(Loss::Adopted)
    );
    assert_eq!(
        check([other(&adopted(), 0), Reply::Absent, Reply::Absent]),
        Outcome::NotHeld(Loss::Missing)
    );
}

#[test]
fn a_renewal_counts_both_modes_and_repairs_as_shared() {
    let mut run = Run::new(LeaseOperation::Renew(ttl()), false);
    let actions =
        run.replies(LeaseOperationStep::Primary, [Reply::Absent, HELD, other(&value(), 1)]);
    assert_eq!(
        actions,
        [DriverAction::Repair { node: 0, mode: HoldMode::Shared, ends_at_us: 1_000_005 }]
    );
    assert_eq!(run.verdict(), Verdict { left_ms: Some(1_000), ..Verdict::held(true) });
}

#[test]
fn a_revoked_lease_gets_only_the_time_that_both_groups_guarantee() {
    let revoked = || other(&value().in_form(LeaseForm::Revoked), 0);
    let mut run = Run::new(LeaseOperation::Renew(ttl()), true);
    assert_eq!(
        run.replies(LeaseOperationStep::Primary, [revoked(), revoked()]),
        [DriverAction::Send(LeaseOperationStep::Fallback, NodeRequest::Check)]
    );
    let actions = run.replies(LeaseOperationStep::Fallback, [revoked(), Reply::Absent, HELD]);
    assert_eq!(actions, [DriverAction::Send(LeaseOperationStep::Destination, NodeRequest::Check)]);
    run.replies(LeaseOperationStep::Destination, [DOWN, Reply::Absent]);
    let verdict = run.verdict();
    assert!(verdict.outcome == Outcome::NotHeld(Loss::Revoked) && verdict.depends_on_commit());
    assert_eq!(
        [0, 200, 9_000].map(|ms| verdict.with_commit_in(ms).left_ms),
        [Some(0), Some(200), Some(500)]
    );
}

#[test]
fn a_revocation_awaits_its_tombstone_and_the_destination() {
    let mut run = Run::new(LeaseOperation::Revoke, true);
    let actions = run.replies(LeaseOperationStep::Primary, [HELD, HELD, HELD]);
    assert_eq!(
        actions,
        [DriverAction::Send(
            LeaseOperationStep::Tombstone,
            NodeRequest::Tombstone(TombstoneKind::Closed)
        )]
    );
    let actions = run.replies(LeaseOperationStep::Tombstone, [Reply::Yes, Reply::Yes]);
    let expected = [
        tombstone(GroupRole::Destination, TombstoneKind::Closed),
        DriverAction::Send(LeaseOperationStep::Destination, NodeRequest::Revoke),
    ];
    assert_eq!((actions, run.0.verdict()), (expected.to_vec(), None));
    run.replies(LeaseOperationStep::Destination, [Reply::Absent, DOWN, DOWN]);
    assert_eq!(
        (run.verdict().outcome, run.0.is_applied()),
        (Outcome::Undecided(GroupRole::Destination), true)
    );
}

#[test]
fn a_stale_release_leaves_the_destination_alone() {
    for (found, reaches_destination) in [(other(&adopted(), 0), false), (Reply::Absent, true)] {
        let mut run = Run::new(release(), true);
        run.replies(LeaseOperationStep::Primary, [Reply::Absent, Reply::Absent]);
        let actions = run.replies(LeaseOperationStep::Fallback, [found.clone(), found]);
        assert_eq!(!actions.is_empty(), reaches_destination);
    }
}

#[test]
fn keys_combine_to_the_worst_outcome_and_the_shortest_time() {
    let of = |outcome, left_ms| Verdict { outcome, left_ms: Some(left_ms), ..Verdict::held(false) };
    let (held, revoked, unknown) =
        (of(Outcome::Held, 900), of(Outcome::NotHeld(Loss::Revoked), 500), of(UNDECIDED, 900));
    for (one, other, ends_lease, outcome, left_ms) in [
        (held, revoked, false, revoked.outcome, Some(500)),
        (held, unknown, false, UNDECIDED, None),
        (revoked, unknown, false, revoked.outcome, None),
        (revoked, unknown, true, UNDECIDED, None),
    ] {
        for combined in [one.and(other, ends_lease), other.and(one, ends_lease)] {
            assert_eq!((combined.outcome, combined.left_ms), (outcome, left_ms));
        }
    }
}
