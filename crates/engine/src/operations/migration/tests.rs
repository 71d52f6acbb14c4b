use proptest::prelude::*;

use super::*;
use crate::quorum::Quorum;
use crate::quorum::vote_tally::MembershipProof;
use crate::voting::reply::Reply;

const WINDOW: Duration = Duration::from_secs(10);

fn ready(phase: MigrationPhase) -> MigrationState {
    MigrationState {
        phase,
        source_is_ready: true,
        destination_is_ready: true,
        phase_age: WINDOW,
        longest_lease: WINDOW,
        wants_abort: false,
        ballot: Some(open(WINDOW)),
        counter_is_raised: false,
    }
}

fn open(age: Duration) -> CommitVoteReading {
    CommitVoteReading::Read {
        written: CommitVoteCounters::default(),
        merged: CommitVoteCounters::default(),
        quorum_age: age,
        longest_age: 2 * WINDOW,
    }
}

fn stored(
    number: u64,
    CommitVoteCounters { commit, abort }: CommitVoteCounters,
    age: Duration,
) -> Reply {
    Reply::Ballot { number, commit, abort, age }
}

#[test]
fn a_commit_needs_the_full_age_both_groups_and_a_raised_counter() {
    let advance = MigrationStep::Publish(MigrationTransition::Advance);
    assert_eq!(next_step(&ready(MigrationPhase::Copying)), advance);
    let frozen = ready(MigrationPhase::Frozen);
    assert_eq!(next_step(&frozen), MigrationStep::RaiseCounter);
    let raised = MigrationState { counter_is_raised: true, ..frozen };
    assert_eq!(
        next_step(&raised),
        MigrationStep::Exchange(CommitVoteCounters { commit: 1, abort: 0 })
    );
    for state in [ready(MigrationPhase::Copying), raised] {
        assert_eq!(
            next_step(&MigrationState { ballot: Some(open(WINDOW / 2)), ..state }),
            MigrationStep::Wait
        );
        assert_eq!(
            next_step(&MigrationState { source_is_ready: false, ..state }),
            MigrationStep::Wait
        );
        assert_eq!(
            next_step(&MigrationState { destination_is_ready: false, ..state }),
            MigrationStep::Wait
        );
    }
}

#[test]
fn an_abort_needs_nothing_from_the_destination() {
    let state = MigrationState {
        destination_is_ready: false,
        wants_abort: true,
        ..ready(MigrationPhase::Copying)
    };
    assert_eq!(
        next_step(&state),
        MigrationStep::Exchange(CommitVoteCounters { commit: 0, abort: 1 })
    );
}

#[test]
fn a_lost_ballot_restarts_the_migration_only_with_the_destination() {
    let state = MigrationState {
        ballot: Some(CommitVoteReading::Lost),
        wants_abort: true,
        ..ready(MigrationPhase::Frozen)
    };
    assert_eq!(next_step(&state), MigrationStep::Publish(MigrationTransition::Restart));
    assert_eq!(
        next_step(&MigrationState { destination_is_ready: false, ..state }),
        MigrationStep::Wait
    );
}

#[test]
fn a_forced_move_waits_for_old_leases_but_not_for_the_source() {
    let state = MigrationState { source_is_ready: false, ..ready(MigrationPhase::Forced) };
    assert_eq!(next_step(&MigrationState { phase_age: WINDOW / 2, ..state }), MigrationStep::Wait);
    assert_eq!(next_step(&state), MigrationStep::RaiseCounter);
}

#[test]
fn only_voters_with_this_ballot_count() {
    let reading = |replies: [(u64, bool); 3]| {
        let mut tally =
            CommitVoteTally::new(Quorum::of(3).unwrap(), 5, CommitVoteCounters::default());
        for (node, (number, votes)) in replies.into_iter().enumerate() {
            tally.record(
                node,
                &stored(number, CommitVoteCounters::default(), WINDOW * node as u32),
                votes.then(MembershipProof::default),
            );
        }
        tally.reading()
    };
    assert_eq!(reading([(5, true); 3]), open(WINDOW));
    assert_eq!(reading([(5, true), (0, true), (5, false)]), CommitVoteReading::Lost);
    assert_eq!(reading([(5, true), (9, true), (5, false)]), CommitVoteReading::Unavailable);
}

/// A proxy that sends its current ballot request to one node at a time.
struct Proposer {
    state: MigrationState,
    request: Option<(CommitVoteCounters, CommitVoteTally)>,
    outcome: Option<MigrationTransition>,
}

impl Proposer {
    fn advance(&mut self, nodes: &mut [CommitVoteCounters], node: usize) {
        let quorum = Quorum::of(nodes.len()).unwrap();
        let Some((written, tally)) = &mut self.request else {
            match next_step(&self.state) {
                MigrationStep::Exchange(ballot) => {
                    self.request = Some((ballot, CommitVoteTally::new(quorum, 1, ballot)))
                }
                MigrationStep::Publish(outcome) => self.outcome = Some(outcome),
                step => panic!("unexpected step {step:?}"),
            }
            return;
        };
        nodes[node] = nodes[node].merge(*written);
        tally.record(node, &stored(1, nodes[node], WINDOW), Some(MembershipProof::default()));
        if quorum.reached(tally.stored_on()) {
            (self.state.ballot, self.request) = (Some(tally.reading()), None);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    #[test]
    fn racing_proxies_publish_one_outcome(
        nodes in prop::sample::select(vec![1, 3, 5]),
        schedule in prop::collection::vec((0_usize..4, 0_usize..15, 1_usize..8), 0..40),
    ) {
        let mut ballots = vec![CommitVoteCounters::default(); nodes];
        let mut proxies = [false, true, false, true].map(|wants_abort| Proposer {
            state: MigrationState { wants_abort, counter_is_raised: true, ballot: None, ..ready(MigrationPhase::Frozen) },
            request: None,
            outcome: None,
        });
        // Each proxy finally runs alone, which must let it finish.
        for (proxy, first, steps) in schedule.into_iter().chain((0..4).map(|proxy| (proxy, 0, 60))) {
            (first..first + steps).for_each(|node| proxies[proxy].advance(&mut ballots, node % nodes));
        }
        prop_assert!(proxies[0].outcome.is_some());
        prop_assert!(proxies.iter().all(|proxy| proxy.outcome == proxies[0].outcome));
    }
}
