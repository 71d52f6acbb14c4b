//! Tests of the rule that stops the votes of old primaries.

use super::*;
use crate::nodes::node_identity::DataLossPolicy;

const SECOND: Duration = Duration::from_secs(1);

/// The replica timeout of the default failover margin, in seconds.
const TIMEOUT: usize = 20;

/// A primary with its flag, and at most one replica.
#[derive(Clone, Default)]
struct Primary {
    state: ReplicaState,
    flag: String,
    /// Whether the replica acknowledges every write.
    is_followed: bool,
    is_unreachable: bool,
}

impl Primary {
    fn attach_replica(&mut self) {
        let replica = ListedReplica { port: 6379, is_online: true, offset: 1, lag_seconds: 0 };
        self.state.listed = vec![replica];
        self.state.connected = 1;
        self.state.offset.get_or_insert(1);
        self.state.has_backlog = true;
        self.is_followed = true;
    }

    fn detach_replica(&mut self) {
        self.state.listed.clear();
        self.state.connected = 0;
        self.is_followed = false;
    }

    /// Applies `action` as `replica_flag.lua` does.
    fn update_flag(&mut self, action: ReplicaFlagAction) {
        match action {
            ReplicaFlagAction::Read => return,
            ReplicaFlagAction::Refresh if self.flag.is_empty() => return,
            ReplicaFlagAction::Set | ReplicaFlagAction::Refresh => self.flag = RUN.into(),
            ReplicaFlagAction::Disown | ReplicaFlagAction::Clear => self.flag.clear(),
        }

        self.state.offset = self.state.offset.map(|offset| offset + 1);
        if self.is_followed {
            self.state.listed[0].offset = self.state.offset.unwrap_or_default();
        }
    }
}

struct Group {
    world: TestCluster,
    primaries: Vec<Primary>,
}

impl Group {
    /// Starts a proxy for nodes that store a record.
    fn on(primaries: Vec<Primary>) -> Self {
        let names = &NAMES[..primaries.len()];
        let record = format_1_record(RUN).replace("a,b,c,d,e", &names.join(","));
        let mut world = TestCluster::of(cluster(names), &record);
        world.members.enforce([SafetyCheck::UnfencedPrimary]);
        for (node, primary) in primaries.iter().enumerate() {
            world.members.on_server_state(node, &state_of(primary), world.now);
        }
        Self { world, primaries }
    }

    /// Starts a proxy for `nodes` nodes that each have a replica, and runs it for a while.
    fn replicated(nodes: usize) -> Self {
        let mut primary = Primary::default();
        primary.attach_replica();
        let mut group = Self::on(vec![primary; nodes]);
        group.run(5);
        group
    }

    /// Probes each reachable node once per second. Returns whether the first node votes at the end.
    fn run(&mut self, seconds: usize) -> bool {
        let mut votes = false;
        for _ in 0..seconds {
            self.world.advance(SECOND);
            for node in (0..self.primaries.len()).rev() {
                votes = !self.primaries[node].is_unreachable && self.probe(node);
            }
        }
        votes
    }

    fn probe(&mut self, node: NodeIndex) -> bool {
        let (members, primary) = (&mut self.world.members, &mut self.primaries[node]);
        let probe = members.replica_probe(node);
        members.on_server_state(node, &state_of(primary), self.world.now);
        if let Some(ReplicaProbe { action, .. }) = probe {
            primary.update_flag(action);
            members.on_replica_flag(node, &primary.flag, self.world.now);
        }
        self.world.batch(node)
    }

    fn status(&self) -> VoteStatus {
        self.world.members.vote_status(0, self.world.now)
    }

    /// Asserts that the first node votes for nearly the timeout, and no longer than that.
    #[track_caller]
    fn assert_stops_after_timeout(&mut self) {
        assert!(self.run(TIMEOUT - 3));
        assert!(!self.run(4));
    }
}

fn state_of(primary: &Primary) -> ServerState {
    ServerState { replicas: primary.state.clone(), ..ServerState::default() }
}

#[test]
fn the_timeout_is_two_thirds_of_the_margin_and_at_least_six_seconds() {
    assert_eq!([30, 90, 0].map(|margin| replica_timeout(margin * SECOND).as_secs()), [20, 60, 6]);
}

#[test]
fn a_server_without_replicas_is_read_once_and_never_written() {
    let mut group = Group::on(vec![Primary::default()]);
    assert!(!group.world.batch(0), "the flag is unread");
    assert!(group.run(2 * TIMEOUT));
    assert_eq!(group.world.members.replica_probe(0), None);
    assert_eq!(group.primaries[0].flag, "");
}

#[test]
fn only_a_responding_replica_that_can_be_promoted_sets_the_flag() {
    type Change = fn(&mut ReplicaState);
    let changes: [(Change, bool); 5] = [
        (|state| state.listed[0].lag_seconds = 2, true),
        (|state| state.listed[0].lag_seconds = 3, false),
        (|state| state.listed[0].port = 0, false),
        (|state| state.listed[0].is_online = false, false),
        (|state| state.offset = None, false),
    ];
    for (change, is_set) in changes {
        let mut primary = Primary::default();
        primary.attach_replica();
        change(&mut primary.state);
        let mut group = Group::on(vec![primary]);

        assert!(group.run(2 * TIMEOUT));
        assert_eq!(!group.primaries[0].flag.is_empty(), is_set, "{:?}", group.primaries[0].state);
    }
}

#[test]
fn votes_stop_without_the_replica_and_return_with_it() {
    let mut group = Group::replicated(1);
    group.primaries[0].detach_replica();
    assert!(group.run(1));
    let loss = group.world.members.lost_replica(0).expect("the loss shows at once");
    assert!(loss.to_string().contains("confirm-stopped a`"), "{loss}");

    assert!(group.run(TIMEOUT - 4));
    assert!(!group.run(4));
    assert_eq!(group.status(), VoteStatus::LostReplica(Arc::new(loss)));

    group.primaries[0].attach_replica();
    assert!(group.run(3));
    assert_eq!(group.world.record(0).recovery, None);
}

#[test]
fn a_low_lag_without_a_new_offset_is_no_evidence() {
    let mut group = Group::replicated(1);
    group.primaries[0].is_followed = false;
    group.assert_stops_after_timeout();

    group.run(2);
    assert_matches!(group.status(), VoteStatus::LostReplica(_));
}

#[test]
fn a_primary_that_has_hung_needs_a_new_acknowledgement() {
    let mut group = Group::replicated(1);
    group.primaries[0].is_followed = false;
    group.world.advance(DEFAULT_FAILOVER_MARGIN);
    assert!(!group.run(1));
}

#[test]
fn a_loading_replica_is_evidence() {
    let mut group = Group::replicated(1);
    group.primaries[0].is_followed = false;
    group.primaries[0].state.listed[0].offset = 0;
    assert!(group.run(2 * TIMEOUT));
    assert_eq!(group.world.members.lost_replica(0), None);
}

#[test]
fn one_node_vouches_for_all_while_it_is_reachable() {
    let mut with_replica = Group::replicated(3);
    let mut without_flag = Group::replicated(3);
    without_flag.primaries[2] = Primary::default();

    for group in [&mut with_replica, &mut without_flag] {
        group.primaries[..2].iter_mut().for_each(Primary::detach_replica);
        assert!(group.run(2 * TIMEOUT));
        group.primaries[2].is_unreachable = true;
        group.assert_stops_after_timeout();
    }
}

#[test]
fn a_server_that_is_no_member_does_not_vouch() {
    let mut group = Group::replicated(3);
    group.primaries[..2].iter_mut().for_each(Primary::detach_replica);
    group.world.texts[2] = "the record of another version".into();
    group.assert_stops_after_timeout();
}

#[test]
fn a_new_proxy_needs_an_acknowledgement() {
    let mut primaries = Group::replicated(1).primaries;
    let mut beside_replica = Group::on(primaries.clone());
    assert!(!beside_replica.run(1));
    assert_eq!(beside_replica.status(), VoteStatus::Unverified);
    assert!(beside_replica.run(3));

    primaries[0].detach_replica();
    assert!(!Group::on(primaries).run(5));
}

#[test]
fn a_reconnect_keeps_the_evidence() {
    let mut group = Group::on(vec![Primary::default()]);
    assert!(group.run(2 * TIMEOUT));

    // Another proxy has stored the flag for the first replica.
    group.primaries[0].attach_replica();
    group.primaries[0].flag = RUN.into();
    let TestCluster { members, now, .. } = &mut group.world;
    members.on_connected(0, RUN.into(), replication("r", false), *now);
    members.on_server_state(0, &state_of(&group.primaries[0]), *now);
    assert!(group.run(1));
}

#[test]
fn a_missing_flag_is_evidence_only_when_it_is_read_if_a_replica_can_attach_unnoticed() {
    let state = ReplicaState { has_backlog: true, ..ReplicaState::default() };
    let mut group = Group::on(vec![Primary { state, ..Primary::default() }]);
    assert!(group.run(5));

    group.world.advance(DEFAULT_FAILOVER_MARGIN);
    assert!(!group.world.batch(0));
    assert!(group.run(1));
}

#[test]
fn a_promoted_server_drops_the_flag_and_a_restarted_one_keeps_it() {
    for has_been_replica in [true, false] {
        let state = ReplicaState { has_been_replica, ..ReplicaState::default() };
        let flag = "another process".to_owned();
        let mut group = Group::on(vec![Primary { state, flag, ..Primary::default() }]);

        assert_eq!(group.run(5), has_been_replica);
        assert_eq!(group.primaries[0].flag.is_empty(), has_been_replica);
    }
}

#[test]
fn a_proxy_that_has_missed_the_confirmation_does_not_undo_it() {
    let mut group = Group::replicated(1);
    group.primaries[0].detach_replica();
    group.primaries[0].update_flag(ReplicaFlagAction::Clear);

    assert!(group.run(2 * TIMEOUT));
    assert_eq!(group.primaries[0].flag, "");
}

#[test]
fn sentinel_resume_and_the_override_lift_the_rule() {
    let lifts: [fn(&mut MembershipView); 3] = [
        |members| members.on_discovered(0),
        |members| members.set_data_loss_policy(DataLossPolicy::Resume),
        |members| members.enforce([]),
    ];
    for lift in lifts {
        let mut group = Group::replicated(1);
        lift(&mut group.world.members);
        group.primaries[0].detach_replica();

        assert!(group.run(2 * TIMEOUT));
        assert_eq!(group.world.members.lost_replica(0), None);
    }
}
