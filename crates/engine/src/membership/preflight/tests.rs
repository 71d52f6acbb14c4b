//! Tests the rules on facts that differ from a healthy group's in one respect.

use std::sync::Arc;
use std::time::Duration;

use super::refusals::GRANT_PERMISSION;
use super::*;
use crate::membership::{AnonymousServerConflict, EvictionSettings, ReplicationInfo};
use crate::nodes::node_identity::DataLossPolicy;

/// Returns `nodes` healthy and new lock nodes, followed by a counter server.
fn group(nodes: usize) -> GroupFacts {
    let server = |index: usize| ServerFacts {
        address: format!("n{index}").into(),
        votes: index < nodes,
        uses_tls: false,
        skips_verification: false,
        is_discovered: false,
        placement: None,
        failed_sentinels: Vec::new(),
        server: Ok(ServerProperties {
            run_id: format!("run-{index}").into(),
            version: "redis 7.0.15".into(),
            role: "master".into(),
            eviction: Some("noeviction".into()),
            round_trip: Duration::from_micros(300),
            ..ServerProperties::default()
        }),
        node: NodeFacts::default(),
    };

    GroupFacts {
        servers: (0..=nodes).map(server).collect(),
        config: ConfigFacts { timeout: Duration::from_millis(50), ..ConfigFacts::default() },
        stored: StoredFacts { listed_nodes: nodes, ..StoredFacts::default() },
    }
}

fn properties(group: &mut GroupFacts, index: usize) -> &mut ServerProperties {
    group.servers[index].server.as_mut().unwrap()
}

/// Returns a group of three nodes after changing the servers with these indexes.
fn changed(indexes: &[usize], change: impl Fn(&mut ServerProperties)) -> GroupFacts {
    let mut group = group(3);
    for index in indexes {
        change(properties(&mut group, *index));
    }
    group
}

fn names(group: &GroupFacts) -> Vec<(&'static str, Rating)> {
    let found = findings(group, &[group]);
    found.iter().map(|finding| (finding.check.name(), finding.rating)).collect()
}

/// Returns the findings after changing one node.
fn found(change: impl Fn(&mut ServerProperties)) -> Vec<(&'static str, Rating)> {
    names(&changed(&[1], change))
}

/// Makes `server` a managed service that reports neither its settings nor a replication ID.
fn hide_failovers(server: &mut ServerProperties) {
    server.tests = Some(TestResults::default());
}

#[test]
fn a_good_set_has_no_findings() {
    assert_eq!(names(&group(3)), []);
}

#[test]
fn each_problem_is_found_and_only_it() {
    use Rating::{Refused, Warning};
    assert_eq!(found(|server| server.role = "slave".into()), [("replica", Refused)]);
    assert_eq!(found(|server| server.cluster = true), [("cluster-mode", Refused)]);
    assert_eq!(found(|server| server.run_id = "run-0".into()), [("same-server", Refused)]);
    assert_eq!(
        found(|server| server.eviction = Some("allkeys-lru".into())),
        [("eviction", Refused)]
    );
    assert_eq!(found(|server| server.version = "redis 4.0.0".into()), []);
    let lacks_option = |server: &mut ServerProperties| {
        server.version = "redis 5.0.14".into();
        server.refused.push("ERR syntax error (SET with KEEPTTL in a script)".into());
    };
    assert_eq!(found(lacks_option), [("version", Refused), ("capability", Warning)]);
    assert_eq!(found(|server| server.has_replicas = true), [("replicas", Warning)]);
    assert_eq!(found(|server| server.clock_offset_us = -2_000_000), [("clock-offset", Warning)]);
    assert_eq!(
        found(|server| server.round_trip = Duration::from_millis(30)),
        [("round-trip", Warning)]
    );
    assert_eq!(found(|server| server.refused.push("NOPERM x".into())), [("permission", Warning)]);
    assert_eq!(
        found(|server| server.refused.push("error from the server: OOM x".into())),
        [("writes", Warning)]
    );
    let script = "@user_script: 9: Write commands not allowed after non deterministic commands";
    assert_eq!(
        found(|server| server.refused.push(script.into())),
        [("writes", Warning)],
        "this is not a permission error"
    );
    assert_eq!(found(|server| server.eviction = None), [("settings", Warning)]);
    assert_eq!(names(&group(2)), [("even", Warning)]);
}

#[test]
fn a_blocked_server_is_not_reported_as_recovering() {
    let mut group = group(3);
    group.servers[1].node.membership = MembershipStatus::Joining("x".into());
    assert_eq!(names(&group), [("quarantined", Rating::Warning), ("no-marker", Rating::Warning)]);

    group.servers[1].node.blocked = Some("x".into());
    assert_eq!(names(&group), [("server-in-use", Rating::Warning)]);
}

/// A minority of incompatible nodes only loses its votes. Without a compatible quorum, the proxy's
/// configuration may be wrong.
#[test]
fn incompatible_records_are_unsafe_unless_a_quorum_is_compatible() {
    let foreign = |nodes: &[usize]| {
        let mut group = group(3);
        for (index, server) in group.servers.iter_mut().enumerate().take(3) {
            server.node.membership = if nodes.contains(&index) {
                MembershipStatus::Foreign("x".into())
            } else {
                MembershipStatus::Member
            };
        }
        names(&group)
    };
    assert_eq!(foreign(&[1]), [("foreign", Rating::Warning)]);
    assert_eq!(foreign(&[1, 2]), [("foreign", Rating::Refused); 2]);
    assert_eq!(foreign(&[0, 1, 2]), [("foreign", Rating::Refused); 3]);
}

#[test]
fn the_counters_server_may_be_a_node_too() {
    let mut group = changed(&[3], |counter| counter.run_id = "run-0".into());
    assert_eq!(names(&group), []);

    let failure =
        Failure { message: "refused".into(), cause: FailureCause::Other, step: FailedStep::Other };
    group.servers[3].server = Err(failure);
    assert_eq!(names(&group), [("unreachable", Rating::Unreachable)]);
}

#[test]
fn an_override_is_advised_only_if_locks_can_be_granted_with_it() {
    let works = |replicas: &[usize]| {
        works_without_unusable_servers(&changed(replicas, |it| it.role = "slave".into()).servers)
    };
    assert_eq!(
        [works(&[0]), works(&[0, 1]), works(&[3])],
        [true, false, false],
        "server 3 is the counter"
    );
    let one_server = changed(&[0, 1, 2, 3], |server| server.run_id = "one".into());
    assert!(!works_without_unusable_servers(&one_server.servers));

    use Check::*;
    let never = [SameShard, OldVersion, OldCluster, OverwrittenSharedLock, Foreign];
    let with_spares = [SameServer, Replica, ClusterMode, NotACluster];
    let always = [Eviction, UnfencedPrimary, ReplicationId];
    for (checks, expected) in
        [(&never[..], [false, false]), (&with_spares, [false, true]), (&always, [true, true])]
    {
        for check in checks {
            assert!(UNSAFE_FINDINGS.contains(&check.name()), "{check:?}");
            let advised = [false, true].map(|spare| check.override_effect(spare).is_some());
            assert_eq!(advised, expected, "{check:?}");
        }
    }
}

#[test]
fn only_acl_errors_get_acl_advice() {
    let advice = |error: &str| {
        let group = changed(&[0], |server| server.refused.push(error.into()));
        findings(&group, &[&group]).remove(0).advice
    };
    assert_eq!(
        advice("NOPERM this user has no permissions to run the 'eval' command"),
        GRANT_PERMISSION
    );
    assert!(
        advice("CROSSSLOT Keys in request don't hash to the same slot").contains("?slots=16383")
    );
    assert!(advice("ERR Unknown Redis command called from script").contains("rename-command"));
}

#[test]
fn an_unread_record_does_not_count_as_missing() {
    assert!(has_no_records(&group(3).servers));
    assert!(!has_no_records(&changed(&[0, 1, 2], |server| server.cluster = true).servers));

    let mut one_replica = changed(&[0], |server| server.role = "slave".into());
    for node in &mut one_replica.servers[1..3] {
        node.node.membership = MembershipStatus::Member;
    }
    assert_eq!(names(&one_replica), [("replica", Rating::Refused)]);
}

#[test]
fn a_managed_server_without_a_replication_id_is_reported() {
    let found = |append_only: Option<&str>, replid: &str| {
        found(|server| {
            let replication = ReplicationInfo { replid: replid.into(), ..Default::default() };
            server.append_only = append_only.map(Arc::from);
            server.tests = Some(TestResults { replication, ..TestResults::default() });
        })
    };
    assert_eq!(found(None, ""), [("replication-id", Rating::Refused)]);
    assert_eq!(found(None, "id"), []);
    assert_eq!(found(Some("no"), ""), []);
}

#[test]
fn a_hidden_failover_prevents_a_restart_only_if_no_probe_checks_the_server() {
    let used = |index| {
        let mut group = changed(&[index], hide_failovers);
        group.stored.shows_earlier_use = true;
        group
    };
    let (on_node, mut on_counter) = (used(1), used(3));
    assert_eq!(names(&on_node), [("replication-id", Rating::Enforced)]);
    assert_eq!(names(&on_counter), [("replication-id", Rating::Refused)]);

    on_counter.servers[1].address = "other".into();
    on_counter.servers[3].address = on_node.servers[1].address.clone();
    let found = findings(&on_counter, &[&on_node, &on_counter]);
    assert_eq!(found[0].rating, Rating::Enforced, "the counter server is a node of another group");

    on_counter.config.allow_unsafe.push(REPLICATION_ID.into());
    assert_eq!(names(&on_counter), [("replication-id", Rating::AcceptedUnsafe)]);
}

#[test]
fn an_anonymous_server_is_not_also_reported_for_its_failovers() {
    let mut group = changed(&[1], hide_failovers);
    group.servers[1].node.anonymous = Some(AnonymousServerConflict::SeveralNodes);
    assert_eq!(names(&group), [("anonymous", Rating::Warning)]);
}

#[test]
fn resume_accepts_the_lost_locks_of_a_service_that_is_the_only_server() {
    let mut group = group(1);
    hide_failovers(properties(&mut group, 0));
    properties(&mut group, 0).eviction = None;
    group.config.policy = DataLossPolicy::Resume;
    group.stored.policy = DataLossPolicy::Resume;

    let both = |rating| [("settings", rating), ("replication-id", rating)];
    assert_eq!(names(&group), both(Rating::Warning), "the group has a counter server");
    group.servers.pop();
    assert_eq!(names(&group), both(Rating::AcceptedWarning));
}

#[test]
fn an_eviction_policy_is_unsafe_only_if_it_can_lose_a_lock_unnoticed() {
    let evicting = |policy: &str, has_memory_limit| {
        changed(&[1], |server| {
            let mut tests = TestResults::default();
            tests.state.eviction =
                EvictionSettings { policy: None, has_memory_limit, reports_evictions: true };
            server.tests = Some(tests);
            server.eviction = Some(policy.into());
            server.append_only = Some("no".into());
        })
    };
    assert_eq!(names(&evicting("allkeys-lru", false)), []);
    assert_eq!(names(&evicting("volatile-lru", true)), [("eviction", Rating::Warning)]);

    let mut group = evicting("allkeys-lru", true);
    assert_eq!(names(&group), [("eviction", Rating::Refused)]);
    group.stored.shows_earlier_use = true;
    assert_eq!(names(&group), [("eviction", Rating::Enforced)]);
    group.config.allow_unsafe.push(EVICTION.into());
    assert_eq!(names(&group), [("eviction", Rating::Allowed)]);
    group.config.policy = DataLossPolicy::Resume;
    assert_eq!(names(&group), [("eviction", Rating::Warning)]);
}

#[test]
fn a_majority_on_one_machine_is_found() {
    let on = |hosts: [&str; 3]| {
        let mut group = group(3);
        for (index, host) in hosts.into_iter().enumerate() {
            group.servers[index].address = format!("{host}:{}", 6379 + index).into();
        }
        names(&group)
    };
    assert_eq!(on(["a", "b", "a"]), [("one-machine", Rating::Warning)]);
    assert_eq!((on(["a", "b", "c"]), on(["127.0.0.1"; 3])), (vec![], vec![]));
}

#[test]
fn cluster_settings_are_reported_only_beyond_their_limits() {
    let names = |keys, timeout_ms, margin| {
        let mut group = group(1);
        group.config.failover_margin = Duration::from_secs(margin);
        group.servers[0].placement = Some(Placement {
            keys_per_scan: keys,
            node_timeout: Some(Duration::from_millis(timeout_ms)),
            ..Placement::default()
        });
        Vec::from_iter(names(&group).into_iter().map(|(name, _)| name))
    };
    assert_eq!(names(1_000_000, 10_000, 20), [""; 0]);
    assert_eq!(names(1_000_000, 60_000, 30), [""; 0], "the proxy raises the default margin");
    assert_eq!(names(1_000_001, 10_001, 20), ["node-timeout", "scan-cost"]);
}
