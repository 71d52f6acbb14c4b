//! Tests that each check rejects a violation, and that each excuse applies only where it should.

use super::*;
use crate::faults::random::lease_history::{EndKind, MigrationWait};
use FaultAction::{ClockForward, Emptied, Killed, Paused, Refused};

const NAMING_THE_LEASE: [Operation; 4] =
    [Operation::Renew, Operation::SessionRenew, Operation::Adopt, Operation::Check];

fn ms(ms: u64) -> RunTime {
    Duration::from_millis(ms)
}

fn exchange(during: Range<u64>) -> Exchange {
    Exchange { proxy: 0, sent: ms(during.start), answered: ms(during.end) }
}

fn fault(action: FaultAction, targets: &[Target], during: Range<u64>) -> InjectedFault {
    InjectedFault {
        action,
        targets: targets.to_vec(),
        only_proxy: None,
        during: ms(during.start)..ms(during.end),
    }
}

fn on_nodes(action: FaultAction, nodes: Range<usize>, during: Range<u64>) -> InjectedFault {
    fault(action, &nodes.map(Target::Node).collect::<Vec<_>>(), during)
}

/// Returns a history with one lease in the default group, requested at 2 s, and one observation.
fn observed(
    operation: Operation,
    during: Range<u64>,
    held: bool,
    claim: Option<Claim>,
) -> LeaseHistory {
    let lease = LeaseInfo {
        name: "a".to_owned(),
        kind: "alone",
        migrates: false,
        requested: ms(2_000),
        lock_ids: Vec::new(),
    };
    let observations =
        vec![Observation { lease: 0, operation, exchange: exchange(during), held, claim }];
    LeaseHistory { leases: [(0, lease)].into(), observations, ..LeaseHistory::default() }
}

/// Returns a history in which the lease is released at 3 s, and `operation` reports it as held.
fn revived(operation: Operation, during: Range<u64>) -> LeaseHistory {
    let ends =
        vec![LeaseEnd { lease: 0, kind: EndKind::Release, exchange: exchange(2_990..3_000) }];
    LeaseHistory { ends, ..observed(operation, during, true, None) }
}

/// Returns a history in which the lease is valid until 5 s, and `operation` reports it as not held.
fn denied(operation: Operation, during: Range<u64>) -> LeaseHistory {
    observed(
        operation,
        during,
        false,
        Some(Claim { valid_until: ms(5_000), downgraded: false, adopted: false }),
    )
}

fn violated(history: &LeaseHistory) -> Vec<&'static str> {
    check(history).iter().map(|violation| violation.invariant).collect()
}

fn is_excused(history: LeaseHistory, faults: &[InjectedFault]) -> bool {
    assert_eq!(check(&history).len(), 1);
    check(&LeaseHistory { faults: faults.to_vec(), ..history }).is_empty()
}

#[test]
fn finality_rejects_only_a_success_that_was_requested_after_the_end() {
    for operation in NAMING_THE_LEASE {
        let mut history = revived(operation, 3_001..3_002);
        assert_eq!(violated(&history), ["finality"], "{operation:?}");

        history.observations[0].held = false;
        assert!(check(&history).is_empty());
        assert!(check(&revived(operation, 2_999..3_500)).is_empty());
    }

    assert!(check(&revived(Operation::Get, 3_001..3_002)).is_empty());
}

#[test]
fn finality_holds_when_the_ending_proxy_stops_or_loses_its_quorum() {
    let excuses = |fault| is_excused(revived(Operation::Renew, 6_000..6_010), &[fault]);
    assert!(!excuses(fault(Killed, &[Target::Proxy(0)], 3_100..4_000)));
    assert!(!excuses(fault(Paused, &[Target::Proxy(0)], 2_995..4_000)));
    assert!(!excuses(InjectedFault {
        only_proxy: Some(0),
        ..on_nodes(Refused, 0..3, 3_100..3_200)
    }));
}

#[test]
fn finality_is_excused_if_a_majority_loses_its_tombstones() {
    let excuses = |fault| is_excused(revived(Operation::Renew, 6_000..6_010), &[fault]);
    assert!(excuses(on_nodes(Emptied, 0..3, 4_000..4_100)));
    assert!(!excuses(on_nodes(Emptied, 0..2, 4_000..4_100)));
    assert!(!excuses(on_nodes(Killed, 0..3, 4_000..4_100)));
}

#[test]
fn denial_rejects_only_a_negative_response_to_an_undisturbed_valid_lease() {
    for operation in NAMING_THE_LEASE.into_iter().chain([Operation::Get, Operation::List]) {
        let mut history = denied(operation, 4_000..4_010);
        assert_eq!(violated(&history), ["denial"], "{operation:?}");

        history.observations[0].claim = None;
        assert!(check(&history).is_empty());
        assert!(check(&denied(operation, 4_990..5_001)).is_empty());
    }
}

#[test]
fn denial_allows_only_for_the_duration_of_a_get() {
    assert!(check(&denied(Operation::Get, 4_000..4_600)).is_empty());
    for operation in NAMING_THE_LEASE {
        assert_eq!(violated(&denied(operation, 3_000..4_600)), ["denial"], "{operation:?}");
    }
}

#[test]
fn denial_is_excused_only_if_a_majority_loses_data_during_the_lease() {
    let excuses =
        |faults: &[InjectedFault]| is_excused(denied(Operation::Check, 4_000..4_010), faults);
    assert!(excuses(&[
        on_nodes(Emptied, 0..2, 2_500..2_600),
        on_nodes(ClockForward, 2..3, 3_000..6_000)
    ]));
    assert!(!excuses(&[
        on_nodes(Emptied, 0..2, 2_500..2_600),
        on_nodes(ClockForward, 1..2, 3_000..6_000)
    ]));
    assert!(!excuses(&[on_nodes(Emptied, 0..3, 1_000..1_900)]));
    assert!(!excuses(&[on_nodes(Emptied, 0..3, 4_100..4_200)]));
    assert!(!excuses(&[on_nodes(Killed, 0..5, 2_500..2_600)]));

    let other_group = [on_nodes(Emptied, 5..7, 2_500..2_600)];
    assert!(!excuses(&other_group));

    let mut migrating = denied(Operation::Check, 4_000..4_010);
    migrating.leases.get_mut(&0).unwrap().migrates = true;
    assert!(is_excused(migrating, &other_group));
}

#[test]
fn a_migration_that_ends_late_or_never_is_rejected() {
    for (reached, expected) in [(None, 1), (Some(ms(11)), 1), (Some(ms(10)), 0)] {
        let migration_waits =
            vec![MigrationWait { what: "no migration".to_owned(), reached, due: ms(10) }];
        assert_eq!(
            violated(&LeaseHistory { migration_waits, ..LeaseHistory::default() }),
            vec!["migration"; expected]
        );
    }
}

#[test]
fn coverage_omits_responses_that_could_not_have_been_violations() {
    let with = |history, fault| coverage(&LeaseHistory { faults: vec![fault], ..history });
    let probed =
        with(revived(Operation::Renew, 6_000..6_010), on_nodes(Emptied, 0..1, 4_000..4_100));
    assert_eq!(probed["ended: Renew"], 1);
    assert_eq!(probed["ended: before a node restart"], 1);

    let excused =
        with(revived(Operation::Renew, 6_000..6_010), on_nodes(Emptied, 0..3, 4_000..4_100));
    assert_eq!(excused, [("excused: revivals".to_owned(), 1)].into());

    assert_eq!(coverage(&denied(Operation::Get, 4_000..4_010))["valid: Get"], 1);
    assert!(coverage(&denied(Operation::Get, 5_000..5_010)).is_empty());
}
