//! Enumerates the cases. Of those that differ only in the numbering of nodes, one is kept.

use redlockd_engine::membership::FencingCounterKind;

use super::case::{
    Case, CaseOperation, Event, Fault, Kind, ListChange, MigrationEnd, NodeSet, Start,
};

const KINDS: [Kind; 10] = [
    Kind::Exclusive,
    Kind::Shared,
    Kind::TwoReaders,
    Kind::Semaphore,
    Kind::MultiName,
    Kind::Subtree,
    Kind::Path,
    Kind::Hold,
    Kind::RepairedHold,
    Kind::ReturningHold,
];

const OPERATIONS: [CaseOperation; 11] = [
    CaseOperation::None,
    CaseOperation::Renew,
    CaseOperation::Adopt,
    CaseOperation::Downgrade,
    CaseOperation::Revoke,
    CaseOperation::RevokeNow,
    CaseOperation::MinimumHold,
    CaseOperation::Release,
    CaseOperation::RivalLeftover,
    CaseOperation::PausedVote,
    CaseOperation::PausedRaise,
];

const FAULTS: [Fault; 10] = [
    Fault::RestartEmpty,
    Fault::Restore(Start::BeforeGrant),
    Fault::Restore(Start::BeforeOperation),
    Fault::Failover(Start::BeforeGrant),
    Fault::Failover(Start::BeforeOperation),
    Fault::HiddenFailover,
    Fault::Failback,
    Fault::RestartDuringPipeline,
    Fault::RestartWithOtherPrefix,
    Fault::PartitionedFailover,
];

/// Returns every case, smaller clusters first.
pub fn all_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for nodes in [3, 5] {
        for ([holders, ahead, reached], event) in layouts(nodes) {
            for counter in [FencingCounterKind::Designated, FencingCounterKind::Quorum] {
                for kind in KINDS {
                    let case = |operation| Case {
                        nodes,
                        counter,
                        kind,
                        holders,
                        ahead,
                        operation,
                        reached,
                        event,
                    };
                    cases.extend(
                        OPERATIONS
                            .map(case)
                            .into_iter()
                            .filter(|case| is_possible(case) && is_in_scope(case)),
                    );
                }
            }
        }
    }

    cases
}

/// Returns each combination of `[holders, ahead, reached]` and an event, up to symmetry.
fn layouts(nodes: usize) -> Vec<([NodeSet; 3], Event)> {
    let subsets = || (0..1 << nodes).map(NodeSet);
    let events = events(nodes);
    let mut layouts = Vec::new();

    for holders in (nodes / 2 + 1..=nodes).map(|count| NodeSet::from_iter(0..count)) {
        for sets in
            subsets().flat_map(|ahead| subsets().map(move |reached| [holders, ahead, reached]))
        {
            // Exactly one numbering of the nodes sorts them by role.
            let role = |node, event| {
                (
                    sets.map(|set| set.contains(node)),
                    targets(event).map(|target| target == Some(node)),
                )
            };
            let is_canonical =
                |event: &&Event| (0..nodes).rev().map(|node| role(node, **event)).is_sorted();
            layouts.extend(events.iter().filter(is_canonical).map(|event| (sets, *event)));
        }
    }

    layouts
}

/// Returns the nodes that an event singles out.
fn targets(event: Event) -> [Option<usize>; 2] {
    let removed = |change| if let ListChange::Remove(node) = change { Some(node) } else { None };
    match event {
        Event::Node(node, _) => [Some(node), None],
        Event::List { change, restart, .. } => [removed(change), restart],
        Event::ListTwice(first, second) => [removed(first), removed(second)],
        Event::Counter(_) | Event::Migration { .. } => [None, None],
    }
}

fn events(nodes: usize) -> Vec<Event> {
    let mut events = Vec::from(FAULTS.map(Event::Counter));
    events.extend((0..nodes).flat_map(|node| FAULTS.map(|fault| Event::Node(node, fault))));

    let changes = || (0..nodes).map(ListChange::Remove).chain([ListChange::Add]);
    for change in changes() {
        for restart in (0..nodes).map(Some).chain([None]) {
            events.extend([Start::BeforeGrant, Start::AfterOperation].map(|start| Event::List {
                change,
                start,
                restart,
            }));
        }
        events.extend(changes().map(|second| Event::ListTwice(change, second)));
    }

    for end in [MigrationEnd::Running, MigrationEnd::Commit, MigrationEnd::Abort] {
        events.push(Event::Migration { start: Start::AfterOperation, copies: 0, end });
        for copies in [0, nodes / 2, nodes / 2 + 1, nodes] {
            events.extend(
                [Start::BeforeGrant, Start::BeforeOperation].map(|start| Event::Migration {
                    start,
                    copies,
                    end,
                }),
            );
        }
    }

    events
        .retain(|event| !matches!(targets(*event), [Some(first), Some(second)] if first == second));
    events
}

/// Returns whether the combination can occur and differs from the simpler ones.
fn is_possible(case: &Case) -> bool {
    let Case { nodes, counter, kind, holders, ahead, operation, reached, event } = *case;
    let has_write = !operation.is_paused_acquire() && operation != CaseOperation::None;

    let fits_kind = match operation {
        // A renewal changes no key of a hold, and a hold is extended only after its acquire.
        CaseOperation::Renew
        | CaseOperation::Downgrade
        | CaseOperation::PausedVote
        | CaseOperation::PausedRaise
            if kind.is_hold() =>
        {
            false
        }
        // Proxies with two groups always repair holds.
        _ if kind == Kind::Hold && matches!(event, Event::Migration { .. }) => false,
        _ if kind == Kind::ReturningHold
            && !matches!(event, Event::Migration { end: MigrationEnd::Commit, .. }) =>
        {
            false
        }
        CaseOperation::Downgrade => matches!(kind, Kind::Exclusive | Kind::MultiName | Kind::Path),
        CaseOperation::MinimumHold => {
            matches!(kind, Kind::Exclusive | Kind::Semaphore | Kind::Path) || kind.is_hold()
        }
        // The two readers cover every node, so a rival cannot leave a key anywhere.
        CaseOperation::RivalLeftover => kind != Kind::TwoReaders,
        _ => true,
    };

    let fits_nodes = match operation {
        CaseOperation::None => reached == NodeSet::EMPTY,
        CaseOperation::RivalLeftover => {
            reached != NodeSet::EMPTY && reached.without(holders) == reached
        }
        CaseOperation::PausedVote => {
            reached.is_subset(holders) && (1..=nodes / 2).contains(&reached.count())
        }
        CaseOperation::PausedRaise => {
            // A token block always has a quorum. Failed acquires can raise the bucket of any node.
            let behind = holders.without(ahead);
            let is_uneven = behind != holders
                && (counter == FencingCounterKind::Quorum || ahead.count() > nodes / 2);
            is_uneven
                && holders.count() == nodes / 2 + 1
                && reached.is_subset(behind)
                && reached != behind
        }
        _ => holders.without(reached) != holders,
    };

    let fits_event = match event {
        // A hold is lost with the last listed node that stores it (see `docs/lock-types.md`).
        Event::List { change: ListChange::Remove(removed), restart: Some(emptied), .. }
            if kind.is_hold() && holders == NodeSet::from_iter([removed, emptied]) =>
        {
            false
        }
        Event::Counter(fault) if fault.needs_third_proxy() => false,
        Event::Node(_, fault) if fault.needs_third_proxy() => {
            operation == CaseOperation::None
                || (fault == Fault::RestartWithOtherPrefix && operation == CaseOperation::Release)
        }
        Event::Counter(_) => {
            counter == FencingCounterKind::Designated
                && (!has_write || operation == CaseOperation::Release)
        }
        Event::Node(
            node,
            Fault::Restore(Start::BeforeOperation) | Fault::Failover(Start::BeforeOperation),
        ) => operation == CaseOperation::None || (has_write && reached.contains(node)),
        // Once a removal has begun, the removed node no longer counts towards the previous list.
        Event::List { change: ListChange::Remove(node), start: Start::BeforeGrant, .. } => {
            !holders.contains(node) && !ahead.contains(node) && kind != Kind::TwoReaders
        }
        // A proxy with one node cannot store its list on a quorum of two.
        Event::ListTwice(ListChange::Remove(_), ListChange::Remove(_)) if nodes == 3 => false,
        Event::Node(..) | Event::List { .. } => true,
        Event::ListTwice(..) => operation == CaseOperation::None,
        Event::Migration { start: Start::AfterOperation, end, .. } => {
            end == MigrationEnd::Running || !operation.is_paused_acquire()
        }
        Event::Migration { copies, .. } => match operation {
            CaseOperation::None | CaseOperation::RivalLeftover => copies == 0,
            _ => has_write,
        },
    };

    fits_kind
        && fits_nodes
        && fits_event
        && (operation == CaseOperation::PausedRaise || ahead == holders)
}

/// Returns whether the case is within the bounds that limit the running time.
fn is_in_scope(case: &Case) -> bool {
    let Case { nodes, counter, kind, holders, operation, reached, event, .. } = *case;
    let is_single_key = matches!(kind, Kind::Exclusive | Kind::Shared);
    let is_empty_restart = matches!(event, Event::Node(_, Fault::RestartEmpty));
    if operation == CaseOperation::None || (is_single_key && (nodes == 3 || is_empty_restart)) {
        return true;
    }
    // Operations on an existing lease issue no token, so one counter kind suffices.
    let needs_counter = counter == FencingCounterKind::Quorum || operation.is_paused_acquire();
    let is_bare_quorum = holders.count() == nodes / 2 + 1;
    let is_plain_reach = reached.is_subset(holders)
        || reached.count() == nodes
        || operation == CaseOperation::RivalLeftover;
    needs_counter
        && is_bare_quorum
        && is_plain_reach
        && (nodes == 3 || is_single_key || is_empty_restart)
}

#[test]
fn symmetry_reduction_keeps_one_layout_of_each_class() {
    for nodes in [3, 5] {
        let class = |sets: [NodeSet; 3], target: usize| {
            let mut roles: Vec<_> = (0..nodes)
                .map(|node| (node == target, sets.map(|set| set.contains(node))))
                .collect();
            roles.sort_unstable();
            roles
        };

        let all = (0..1_u16 << (3 * nodes))
            .map(|bits| [0, 1, 2].map(|set| NodeSet((bits >> (set * nodes)) % (1 << nodes))));
        let expected: std::collections::BTreeSet<_> =
            all.filter(|sets| sets[0].count() > nodes / 2).map(|sets| class(sets, 0)).collect();

        let restart = |(sets, event)| {
            if let Event::Node(node, Fault::RestartEmpty) = event {
                Some(class(sets, node))
            } else {
                None
            }
        };
        let mut kept: Vec<_> = layouts(nodes).into_iter().filter_map(restart).collect();
        kept.sort_unstable();

        assert_eq!(kept, Vec::from_iter(expected));
    }
}
