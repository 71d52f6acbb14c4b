//! Tests of the oracle: it must accept a valid history and reject one violation of each invariant.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::history::{
    Call, ClockStep, ExtraKey, Fault, HeldInterval, History, KeyRemoval, Lease, LeaseDenial,
    LeftoverKey, MinimumHold, ObservedEvent, ObservedEventKind, RecoveryCheck, SlotGrant,
    StaleLockIdUse, SubtreeGrant, UninformedGrant, UninformedRestart, ValidityPromise, Wait, Write,
    WriterWait,
};
use super::{Assumptions, Violation, check_history, overlaps, stale_writes_accepted};

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn lease(client: &str, token: u64, granted: u64, until: u64) -> Lease {
    Lease {
        name: "a".to_owned(),
        shared: false,
        client: client.to_owned(),
        token: Some(token),
        not_before: at(granted),
        granted_by: at(granted + 2),
        held: Some(HeldInterval { from: at(granted + 3), until: at(until) }),
    }
}

fn wait(joined: u64, got: Option<u64>, left: Option<u64>) -> Wait {
    Wait {
        name: "n".to_owned(),
        queue: "a".to_owned(),
        client: "one".to_owned(),
        shared: false,
        slots: 1,
        slot: 0,
        joined: at(joined),
        got: got.map(at),
        left: left.map(at),
    }
}

fn session_event(said: ObservedEventKind, ms: u64, until: u64) -> ObservedEvent {
    ObservedEvent {
        at: at(ms),
        stream: 1,
        proxy: "proxy 1".to_owned(),
        lease: 0,
        kind: said,
        counts_from: at(ms - 5),
        until: at(until),
        hold_ends: Some(at(100)),
    }
}

fn write(lease: usize, token: u64, ms: u64, accepted: bool) -> Write {
    Write { at: at(ms), name: "a".to_owned(), lease, token, reads: false, accepted }
}

/// Returns a history with two consecutive leases, their writes, and one rejected stale write.
fn valid_history() -> History {
    History {
        leases: vec![lease("one", 7, 10, 100), lease("two", 8, 110, 200)],
        writes: vec![
            write(0, 7, 50, true),
            write(1, 8, 150, true),
            write(0, 7, 160, false),
            write(1, 8, 170, true),
        ],
        calls: vec![Call {
            what: "acquire".to_owned(),
            sent: at(1),
            answered: Some(at(13)),
            due: at(20),
        }],
        // Two waiters are granted in order, one leaves without the lock, and two still wait: a
        // later one and one in another queue.
        waits: vec![
            wait(10, Some(20), Some(20)),
            wait(11, None, Some(25)),
            wait(12, Some(30), Some(30)),
            wait(13, None, None),
            Wait { queue: "b".to_owned(), ..wait(5, None, None) },
        ],
        session_events: vec![
            session_event(ObservedEventKind::Granted, 10, 60),
            session_event(ObservedEventKind::AtRisk, 40, 60),
            session_event(ObservedEventKind::Renewed, 45, 95),
            session_event(ObservedEventKind::AtRisk, 80, 95),
            session_event(ObservedEventKind::Lost { not_held: false }, 90, 95),
        ],
        promises: vec![ValidityPromise { lease: 0, until: at(100), kept_until: at(100) }],
        removals: vec![KeyRemoval {
            at: at(99),
            node: "n1".to_owned(),
            key: "lock:a".to_owned(),
            old_value: "v".to_owned(),
            by: "v".to_owned(),
        }],
        stale_id_uses: vec![StaleLockIdUse {
            at: at(150),
            lease: 0,
            what: "release".to_owned(),
            worked: false,
        }],
        leftovers: vec![LeftoverKey {
            node: "n1".to_owned(),
            key: "lock:a".to_owned(),
            excused: Some("cut".to_owned()),
        }],
        recoveries: vec![RecoveryCheck {
            name: "a".to_owned(),
            asked: at(300),
            granted: Some(at(310)),
            due: at(400),
        }],
        ..History::default()
    }
}

fn invariants(history: &History, assumptions: Assumptions) -> Vec<&'static str> {
    check_history(history, assumptions)
        .iter()
        .map(|Violation { invariant, .. }| *invariant)
        .collect()
}

/// The most severe class of faults under which an invariant must still hold.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WorstFaultClass {
    Hold,
    Guarded,
    Broken,
}

/// Applies `spoil` to the valid history. Asserts that the oracle reports exactly `invariant` for
/// fault classes up to `holds_in`, and nothing for more severe ones.
fn assert_rejected(
    invariant: &'static str,
    holds_in: WorstFaultClass,
    spoil: impl FnOnce(&mut History),
) {
    let mut history = valid_history();
    spoil(&mut history);
    let classes = [
        (WorstFaultClass::Hold, Assumptions::Hold),
        (WorstFaultClass::Guarded, Assumptions::Guarded),
        (WorstFaultClass::Broken, Assumptions::Broken),
    ];
    for (class, assumptions) in classes {
        let expected = if class <= holds_in { vec![invariant] } else { vec![] };
        assert_eq!(invariants(&history, assumptions), expected, "{assumptions:?}");
    }
}

#[test]
fn a_valid_history_passes() {
    assert_eq!(check_history(&valid_history(), Assumptions::Hold), []);
    assert_eq!(overlaps(&valid_history()), 0);
}

#[test]
fn two_holders_at_one_instant_are_rejected() {
    assert_rejected("exclusion", WorstFaultClass::Guarded, |history| {
        history.leases[0].held = Some(HeldInterval { from: at(13), until: at(114) })
    });
    // Overlaps are also found between leases that are not adjacent in grant order.
    assert_rejected("exclusion", WorstFaultClass::Guarded, |history| {
        history.leases.push(lease("three", 9, 210, 300));
        history.leases[1].held = Some(HeldInterval { from: at(120), until: at(130) });
        history.leases[0].held = Some(HeldInterval { from: at(13), until: at(119) });
        history.leases[2].held = Some(HeldInterval { from: at(125), until: at(300) });
    });
}

/// Shared leases may overlap and have tokens in any order, but must not overlap an exclusive lease.
#[test]
fn shared_leases_may_overlap() {
    let sharing = || {
        let mut history = valid_history();
        history.leases.iter_mut().for_each(|lease| lease.shared = true);
        history.writes.iter_mut().for_each(|write| (write.reads, write.accepted) = (true, true));
        history.waits.iter_mut().for_each(|wait| wait.shared = true);
        (history.leases[0].held, history.leases[0].token) =
            (Some(HeldInterval { from: at(13), until: at(300) }), Some(8));
        (history.waits[1].left, history.writes[0].token) = (None, 8);
        history
    };

    assert_eq!(check_history(&sharing(), Assumptions::Hold), []);

    let mut alone = sharing();
    alone.leases.push(lease("three", 9, 210, 250));
    assert_eq!(invariants(&alone, Assumptions::Hold), ["exclusion"]);

    alone.leases[2].token = Some(8);
    assert_eq!(invariants(&alone, Assumptions::Broken), ["tokens"]);

    alone.leases[2].token = Some(9);
    alone.writes.push(write(2, 9, 220, true));
    assert_eq!(invariants(&alone, Assumptions::Broken), [""; 0]);

    alone.writes.push(Write { reads: true, ..write(0, 8, 230, true) });
    assert_eq!(
        invariants(&alone, Assumptions::Broken),
        ["register"],
        "what it reads was written by a later holder"
    );
}

/// Every name of a multi-name lease is checked for conflicts, not only the first.
#[test]
fn a_conflict_on_any_name_of_a_multi_name_lease_is_rejected() {
    let several = |other: &'static str| {
        move |history: &mut History| {
            history.leases.push(Lease { name: "b".to_owned(), ..lease("three", 9, 120, 150) });
            history.extra_keys.push(ExtraKey { lease: 2, name: other.to_owned(), shared: false });
        }
    };
    assert_rejected("exclusion", WorstFaultClass::Guarded, several("a"));
    let mut history = valid_history();
    several("c")(&mut history);
    assert_eq!(check_history(&history, Assumptions::Hold), []);
}

/// A subtree lock conflicts with every lock below it and with exclusive locks above it.
#[test]
fn a_lock_that_conflicts_with_a_tree_is_rejected() {
    let beside_a_tree = |name: &'static str, shared: bool| {
        move |history: &mut History| {
            history.leases[1].name = "//a/b".to_owned();
            history.trees.push(SubtreeGrant { lease: 1, top: "//a/b".to_owned() });
            history.leases.push(Lease {
                name: name.to_owned(),
                shared,
                ..lease("three", 9, 120, 150)
            });
        }
    };

    for (name, shared) in [("//a/b/c", false), ("//a/b/c/d", true), ("//a/b", true), ("//a", false)]
    {
        assert_rejected("exclusion", WorstFaultClass::Guarded, beside_a_tree(name, shared));
    }

    for (name, shared) in [("//a", true), ("//a/bc", false), ("//a/c", false), ("//a/b#1", false)] {
        let mut history = valid_history();
        beside_a_tree(name, shared)(&mut history);
        assert_eq!(check_history(&history, Assumptions::Hold), [], "{name}");
    }
}

#[test]
fn a_downgraded_lease_still_conflicts_with_exclusive_leases() {
    let let_in = |shared: bool| {
        move |history: &mut History| {
            history.leases[1].held = Some(HeldInterval { from: at(113), until: at(120) });
            history.downgrade(1, HeldInterval { from: at(120), until: at(200) });
            history.leases.push(Lease { shared, ..lease("three", 9, 121, 150) });
        }
    };
    assert_rejected("exclusion", WorstFaultClass::Guarded, let_in(false));
    let mut history = valid_history();
    let_in(true)(&mut history);
    assert_eq!(check_history(&history, Assumptions::Hold), []);
}

#[test]
fn a_long_lease_overlaps_with_all_that_it_covers() {
    let mut history = valid_history();
    history.leases.push(lease("three", 9, 210, 300));
    history.leases[0].held = Some(HeldInterval { from: at(13), until: at(400) });
    assert_eq!(overlaps(&history), 2);
}

#[test]
fn leases_that_touch_or_never_reached_their_clients_do_not_overlap() {
    let mut history = valid_history();
    history.leases[0].held = Some(HeldInterval { from: at(13), until: at(113) });
    assert_eq!(overlaps(&history), 0);
    history.leases[0].held = None;
    history.leases[1].held = Some(HeldInterval { from: at(1), until: at(500) });
    assert_eq!(overlaps(&history), 0);
    let mut other_name = valid_history();
    other_name.leases[1].name = "b".to_owned();
    other_name.leases[0].held = Some(HeldInterval { from: at(13), until: at(500) });
    assert_eq!(overlaps(&other_name), 0);
}

#[test]
fn validity_beyond_the_key_expiry_is_rejected() {
    assert_rejected("validity", WorstFaultClass::Hold, |history| {
        history.promises[0].kept_until = at(99)
    });
}

#[test]
fn an_uninformed_restart_excuses_only_the_tokens_that_it_has_missed() {
    for (at_ms, base, highest_token, violations) in
        [(105, 10, 50, 0), (105, 10, 49, 2), (105, 11, 50, 2), (300, 10, 50, 2)]
    {
        let at = Duration::from_millis(at_ms);
        let history = History {
            leases: vec![lease("one", 50, 10, 100), lease("two", 11, 110, 200)],
            writes: vec![write(0, 50, 50, true), write(1, 11, 150, false)],
            uninformed_restarts: vec![UninformedRestart { at, base, highest_token }],
            ..History::default()
        };

        assert_eq!(check_history(&history, Assumptions::Guarded).len(), violations);
    }
}

#[test]
fn a_decreasing_or_repeated_token_is_rejected() {
    assert_rejected("tokens", WorstFaultClass::Broken, |history| {
        history.leases[1].token = Some(6);
        history.writes.clear();
    });
    assert_rejected("tokens", WorstFaultClass::Broken, |history| {
        history.leases[1].token = Some(7);
        history.writes.clear();
    });
}

#[test]
fn grants_at_the_same_time_may_have_their_tokens_in_any_order() {
    let mut history = valid_history();
    history.leases[0].granted_by = at(111);
    history.leases[0].token = Some(9);
    history.writes.clear();
    assert_eq!(invariants(&history, Assumptions::Broken), [""; 0]);
}

#[test]
fn an_accepted_stale_write_is_rejected() {
    assert_eq!(stale_writes_accepted(&valid_history()), 0);
    assert_rejected("register", WorstFaultClass::Broken, |history| {
        history.writes[2].accepted = true;
        assert_eq!(stale_writes_accepted(history), 1);
    });
}

#[test]
fn a_resource_that_refuses_the_newer_holder_is_rejected() {
    assert_rejected("register", WorstFaultClass::Broken, |history| {
        history.writes[1].accepted = false
    });
}

/// The client of the later lease may have sent its request first and then waited.
#[test]
fn a_resource_may_refuse_a_holder_whose_successor_requested_first() {
    let mut history = valid_history();
    history.leases.push(Lease { not_before: at(5), ..lease("three", 9, 210, 300) });
    // A lease that is granted between the two, and whose write arrives late.
    history.leases.push(Lease {
        not_before: at(201),
        granted_by: at(202),
        ..lease("four", 10, 202, 205)
    });
    history.leases[2].token = Some(11);
    history.writes.extend([write(2, 11, 220, true), write(3, 10, 230, false)]);
    assert_eq!(check_history(&history, Assumptions::Hold), []);
}

#[test]
fn a_removal_by_a_non_holder_is_rejected() {
    assert_rejected("ownership", WorstFaultClass::Hold, |history| {
        history.removals[0].by = "w".to_owned()
    });
}

#[test]
fn an_ended_lease_that_works_again_is_rejected() {
    assert_rejected("finality", WorstFaultClass::Guarded, |history| {
        history.stale_id_uses[0].worked = true
    });
}

#[test]
fn reporting_a_valid_lease_as_lost_is_rejected() {
    assert_rejected("ownership", WorstFaultClass::Hold, |history| {
        history.denials.push(LeaseDenial { at: at(60), lease: 0, what: "release".to_owned() });
    });
}

#[test]
fn a_grant_during_a_minimum_hold_is_rejected() {
    assert_rejected("kept", WorstFaultClass::Guarded, |history| {
        history.minimum_holds.push(MinimumHold { lease: 0, from: at(100), until: at(114) })
    });
}

#[test]
fn a_slot_outside_the_requested_range_is_rejected() {
    let got = |name: &'static str| {
        move |history: &mut History| {
            history.leases[0].name = name.to_owned();
            history.slots.push(SlotGrant { lease: 0, semaphore: "a".to_owned(), slots: 3 });
        }
    };

    for name in ["a", "a#1", "a#2"] {
        let mut history = valid_history();
        got(name)(&mut history);
        assert!(
            check_history(&history, Assumptions::Broken)
                .iter()
                .all(|found| found.invariant != "slots"),
            "{name}"
        );
    }

    assert_rejected("slots", WorstFaultClass::Broken, got("a#3"));
    assert_rejected("slots", WorstFaultClass::Broken, got("b"));
}

#[test]
fn a_leftover_key_that_no_fault_explains_is_rejected() {
    assert_rejected("leftovers", WorstFaultClass::Hold, |history| {
        history.leftovers[0].excused = None
    });
}

#[test]
fn a_name_that_stays_locked_is_rejected() {
    assert_rejected("recovery", WorstFaultClass::Broken, |history| {
        history.recoveries[0].granted = None
    });
    assert_rejected("recovery", WorstFaultClass::Broken, |history| {
        history.recoveries[0].granted = Some(at(401))
    });
}

#[test]
fn a_grant_out_of_queue_order_is_rejected() {
    assert_rejected("fifo", WorstFaultClass::Broken, |history| {
        history.waits[1].left = Some(at(31))
    });
    assert_rejected("fifo", WorstFaultClass::Broken, |history| history.waits[1].left = None);
    assert_rejected("fifo", WorstFaultClass::Broken, |history| history.waits[3].joined = at(11));
}

#[test]
fn semaphore_waiters_may_be_overtaken_up_to_a_limit() {
    let line = |others: u64, slots| {
        let all = (0..=others).map(|n| Wait {
            slots: 3,
            slot: 2,
            ..wait(n, Some(100 - n), Some(100 - n))
        });
        let mut waits: Vec<Wait> = all.collect();
        waits[0].slots = slots;
        History { waits, ..History::default() }
    };
    let found = |history: &History| invariants(history, Assumptions::Broken);
    assert_eq!(found(&line(15, 3)), Vec::<&str>::new());
    assert_eq!(found(&line(16, 3)), ["fifo"]);
    assert_eq!(found(&line(16, 2)), Vec::<&str>::new(), "it does not want what the others got");
}

#[test]
fn a_missing_or_late_response_is_rejected() {
    assert_rejected("liveness", WorstFaultClass::Broken, |history| {
        history.calls[0].answered = None
    });
    assert_rejected("liveness", WorstFaultClass::Broken, |history| {
        history.calls[0].answered = Some(at(21))
    });
}

#[test]
fn the_history_hash_depends_only_on_the_log_lines() {
    let mut histories = [History::default(), History::verbose(), History::default()];
    for history in &mut histories {
        history.note(at(1), format_args!("grant {}", 7));
    }
    histories[2].note(at(1), format_args!("write"));
    let [plain, verbose, longer] = histories;
    assert_eq!(plain.hash(), verbose.hash());
    assert_ne!(plain.hash(), longer.hash());
    assert_eq!((plain.lines().len(), verbose.lines().len()), (0, 1));
}

#[test]
fn a_reader_that_joins_long_after_a_writer_was_blocked_is_rejected() {
    let found = |joins_at: u64, writer_leaves_at: u64| {
        let readers = [lease("first", 1, 0, 14_000), lease("late", 2, joins_at, 30_000)];
        let history = History {
            leases: readers.map(|reader| Lease { shared: true, ..reader }).into(),
            writer_waits: vec![WriterWait {
                name: "a".to_owned(),
                client: "writer".to_owned(),
                from: at(1_000),
                until: at(writer_leaves_at),
            }],
            ..History::default()
        };
        invariants(&history, Assumptions::Hold)
    };

    assert_eq!(found(11_000, 40_000), ["writer starvation"]);
    assert_eq!(found(1_010, 40_000), Vec::<&str>::new(), "the writer has only just arrived");
    assert_eq!(found(11_000, 10_000), Vec::<&str>::new(), "the writer has given up");
}

/// In a run without faults, a waiter may see at most 150 consecutive grants to another queue.
#[test]
fn a_starved_wait_queue_is_rejected() {
    let elsewhere = |count: u64| {
        let grants = (0..count)
            .map(|n| Wait { queue: "b".to_owned(), ..wait(n, Some(100 + n), Some(100 + n)) });
        History {
            waits: grants.chain([wait(1, Some(1_000), Some(1_000))]).collect(),
            ..History::default()
        }
    };

    assert_eq!(invariants(&elsewhere(150), Assumptions::Hold), Vec::<&str>::new());
    assert_eq!(invariants(&elsewhere(151), Assumptions::Hold), ["starvation"]);

    let mut own_turn = elsewhere(200);
    own_turn.waits.push(wait(0, Some(200), Some(200)));
    assert_eq!(invariants(&own_turn, Assumptions::Hold), Vec::<&str>::new(), "its line had a turn");

    let mut faulty = elsewhere(200);
    faulty.faults.push(Fault {
        what: "stopped".to_owned(),
        to: "proxy 1".to_owned(),
        from: at(0),
        until: at(1),
    });
    assert_eq!(
        invariants(&faulty, Assumptions::Hold),
        Vec::<&str>::new(),
        "what went wrong explains it"
    );
}

const LOST: ObservedEventKind = ObservedEventKind::Lost { not_held: false };

#[test]
fn surplus_session_events_and_excess_validity_are_rejected() {
    assert_rejected("words", WorstFaultClass::Broken, |history| {
        history.session_events.push(session_event(ObservedEventKind::Renewed, 92, 99))
    });
    assert_rejected("words", WorstFaultClass::Broken, |history| {
        history.session_events.insert(2, session_event(ObservedEventKind::AtRisk, 42, 60))
    });
    assert_rejected("words", WorstFaultClass::Broken, |history| {
        history.session_events[2].until = at(101)
    });
}

#[test]
fn missing_or_late_session_events_are_rejected() {
    let in_silence = |history: &mut History| {
        history.session_events = vec![
            session_event(ObservedEventKind::Granted, 10, 60),
            session_event(ObservedEventKind::Nothing, 61, 60),
        ]
    };
    assert_rejected("words", WorstFaultClass::Broken, in_silence);
    assert_rejected("words", WorstFaultClass::Broken, |history| {
        drop(history.session_events.remove(3))
    });

    let too_late = |history: &mut History| {
        history.session_events = vec![
            session_event(ObservedEventKind::Granted, 10, 60),
            session_event(ObservedEventKind::AtRisk, 40, 60),
            session_event(LOST, 62, 60),
        ]
    };
    assert_rejected("words", WorstFaultClass::Broken, too_late);

    // A deleted key cannot be predicted, so its loss needs no preceding `AtRisk` event.
    let mut deleted = valid_history();
    deleted.session_events = vec![
        session_event(ObservedEventKind::Granted, 10, 60),
        session_event(ObservedEventKind::Lost { not_held: true }, 20, 60),
    ];
    assert_eq!(invariants(&deleted, Assumptions::Hold), Vec::<&str>::new());
}

#[test]
fn missing_session_events_are_allowed_if_the_proxy_or_client_paused() {
    for said in [LOST, ObservedEventKind::Nothing] {
        let mut history = valid_history();
        history.session_events =
            vec![session_event(ObservedEventKind::Granted, 10, 60), session_event(said, 61, 60)];
        let stopped = |to: &str, from, until| Fault {
            what: "stopped".to_owned(),
            to: to.to_owned(),
            from: at(from),
            until: at(until),
        };

        history.faults = vec![
            stopped("proxy 2", 20, 50),
            stopped("proxy 1", 1, 4),
            stopped("proxy 1", 62, 70),
            stopped("proxy 1", 20, 22),
        ];
        assert_eq!(
            invariants(&history, Assumptions::Hold),
            ["words"],
            "not then, not for so short, or not that one"
        );

        history.faults.push(stopped("proxy 1", 30, 55));
        assert_eq!(invariants(&history, Assumptions::Hold), Vec::<&str>::new());

        history.faults.clear();
        history.session_events.insert(1, session_event(ObservedEventKind::Unheard, 15, 60));
        assert_eq!(invariants(&history, Assumptions::Hold), Vec::<&str>::new());

        history.session_events.insert(2, session_event(ObservedEventKind::Renewed, 20, 60));
        assert_eq!(
            invariants(&history, Assumptions::Hold),
            ["words"],
            "the client received events again"
        );
    }
}

#[test]
fn an_uninformed_grant_may_overlap_only_a_lease_from_before_the_clock_step() {
    let leases = vec![lease("one", 1, 10, 100), lease("two", 2, 50, 80), lease("three", 3, 85, 90)];
    let after_step = |ms| History {
        leases: leases.clone(),
        uninformed_grants: vec![UninformedGrant { lease: 1, stepped_at: at(ms) }],
        ..History::default()
    };

    assert_eq!(check_history(&after_step(5), Assumptions::Guarded).len(), 2);
    assert_eq!(check_history(&after_step(40), Assumptions::Guarded).len(), 1);
    assert_eq!(overlaps(&after_step(40)), 2);
}

#[test]
fn a_clock_step_excuses_only_a_lease_that_it_expired_on_the_only_node_under_resume() {
    let violated = |step, second_token| {
        let leases = vec![lease("one", 5, 100, 9_000), lease("two", second_token, 3_000, 4_000)];
        let history = History { leases, clock_steps: vec![step], ..History::default() };
        Vec::from_iter(check_history(&history, Assumptions::Guarded).iter().map(|it| it.invariant))
    };

    let step = ClockStep { at: at(1_000), by: at(10_000), nodes: 1, resumes: true };
    assert!(violated(step, 6).is_empty());
    assert_eq!(violated(step, 5), ["tokens"]);
    assert_eq!(violated(step, 4), ["tokens"]);

    for other in [
        ClockStep { resumes: false, ..step },
        ClockStep { nodes: 3, ..step },
        ClockStep { by: at(5_000), ..step },
        ClockStep { at: at(50), ..step },
        ClockStep { at: at(3_500), ..step },
    ] {
        assert_eq!(violated(other, 6), ["exclusion"], "{other:?}");
    }
}
