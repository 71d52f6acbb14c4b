//! Tests of the checks that keep an unsafe server from granting locks.

use super::*;
use crate::nodes::node_identity::DataLossPolicy;

fn evicting(policy: &str) -> ServerState {
    let eviction = EvictionSettings {
        policy: Some(policy.into()),
        has_memory_limit: true,
        reports_evictions: true,
    };
    ServerState { eviction, ..ServerState::default() }
}

const CHECKS: [SafetyCheck; 2] = [SafetyCheck::Eviction, SafetyCheck::ReplicationId];

fn enforcing(checks: impl IntoIterator<Item = SafetyCheck>) -> TestCluster {
    let mut world = TestCluster::new(&format_1_record(RUN));
    world.members.enforce(checks);
    world.settle();
    world
}

impl TestCluster {
    /// Reports a probe of the first node, and returns that node's hazard.
    fn hazard_after(&mut self, state: &ServerState) -> Option<Hazard> {
        self.members.on_server_state(0, state, self.now);
        self.members.hazard(0)
    }
}

#[test]
fn only_a_policy_that_leaves_no_evidence_is_a_hazard() {
    for (policy, has_memory_limit, reports_evictions, is_hazard) in [
        (Some("allkeys-lru"), true, true, true),
        (Some("allkeys-lru"), false, true, false),
        (Some("volatile-lru"), true, true, false),
        (Some("volatile-lru"), true, false, true),
        (Some("noeviction"), true, false, false),
        (None, true, true, false),
    ] {
        let policy = policy.map(Arc::from);
        let settings = EvictionSettings { policy, has_memory_limit, reports_evictions };
        assert_eq!(settings.can_evict_unnoticed(None), is_hazard, "{settings:?}");
    }
}

#[test]
fn every_probe_decides_anew_and_the_node_keeps_its_vote() {
    let mut world = enforcing(CHECKS);
    assert_eq!(world.hazard_after(&evicting("allkeys-lfu")), Some(Hazard::HiddenEviction));
    assert_eq!(world.members.vote_status(0, world.now), VoteStatus::Unsafe(Hazard::HiddenEviction));
    assert!(world.batch(0), "renewals need the vote");
    assert_eq!(world.members.hazard(1), None);
    assert!(!world.members.has_been_safe(0));

    assert_eq!(world.hazard_after(&evicting("noeviction")), None);
    assert_eq!(world.members.vote_status(0, world.now), VoteStatus::Voting);

    assert!(world.hazard_after(&evicting("allkeys-lfu")).is_some());
    assert!(world.members.has_been_safe(0));
}

#[test]
fn the_policy_from_config_get_applies_if_info_has_none() {
    let mut world = enforcing(CHECKS);
    world.members.on_settings(0, false, Some("allkeys-lru".into()));
    assert_eq!(world.hazard_after(&evicting("noeviction")), None);

    let mut silent = evicting("");
    silent.eviction.policy = None;
    assert_eq!(world.hazard_after(&silent), Some(Hazard::HiddenEviction));
}

#[test]
fn a_missing_replication_id_is_a_hazard_if_the_server_may_have_replicas() {
    for (replid, has_others, refuses_config, expected) in [
        ("", true, false, Some(Hazard::HiddenFailover)),
        ("", false, true, Some(Hazard::HiddenFailover)),
        ("", false, false, None),
        ("r", true, true, None),
    ] {
        let mut world = enforcing(CHECKS);
        let info = ReplicationInfo { has_others, ..replication(replid, false) };
        world.members.on_connected(0, RUN.into(), info, world.now);
        world.members.on_settings(0, refuses_config, None);
        assert_eq!(world.hazard_after(&evicting("noeviction")), expected);
    }
}

#[test]
fn an_override_lifts_only_its_own_check() {
    let hazard = |check| {
        let mut world = enforcing([check]);
        world.members.on_connected(0, RUN.into(), replication("", false), world.now);
        world.members.on_settings(0, true, None);
        world.hazard_after(&evicting("allkeys-lru"))
    };
    assert_eq!(hazard(SafetyCheck::Eviction), Some(Hazard::HiddenEviction));
    assert_eq!(hazard(SafetyCheck::ReplicationId), Some(Hazard::HiddenFailover));
}

#[test]
fn resume_lifts_the_checks() {
    let mut configured = enforcing(CHECKS);
    configured.members.configure_identity(None, DataLossPolicy::Resume);
    assert_eq!(configured.hazard_after(&evicting("allkeys-lru")), None);

    let mut stored = enforcing(CHECKS);
    stored.members.set_data_loss_policy(DataLossPolicy::Resume);
    assert_eq!(stored.hazard_after(&evicting("allkeys-lru")), None);
    stored.members.set_data_loss_policy(DataLossPolicy::Wait);
    assert_eq!(stored.members.hazard(0), Some(Hazard::HiddenEviction));
}
