//! Tests that proxies agree on the next node list, and on the time at which it is due.

use super::*;
use crate::nodes::membership_record::STANDBY;
use crate::nodes::node_identity::InUseEntry;

/// Returns the nodes a to e as a proxy sees them that has the first `addresses` of them.
fn proxy_with(addresses: usize) -> TestCluster {
    let mut world = TestCluster::of(cluster(&NAMES[..addresses]), &format_1_record(RUN));
    world.settle();
    world
}

/// Pins `target`, and returns the first node that receives another list, with that list.
fn first_change(world: &mut TestCluster, target: &[&str]) -> Option<(NodeIndex, String)> {
    world.members.pin_nodes(cluster(target).nodes);
    (0..world.texts.len()).cycle().take(50).find_map(|node| {
        world.batch(node);
        Some((node, world.record(node).nodes.concat())).filter(|(_, list)| list != "abcde")
    })
}

#[test]
fn competing_steps_start_at_the_same_node() {
    let target = ["b", "c", "d"];
    assert_eq!(first_change(&mut proxy_with(5), &target), Some((1, "bcde".to_owned())));
    assert_eq!(first_change(&mut proxy_with(4), &target), Some((1, "abcd".to_owned())));
}

#[test]
fn a_node_that_another_proxy_uses_does_not_leave_early() {
    let entry = InUseEntry {
        node: "e".into(),
        instance: IncarnationId::NONE.to_string().into(),
        endpoint: "e:6379".into(),
        ttl: Duration::from_secs(10),
    };
    for (target, expected) in [(&NAMES[1..4], None), (&NAMES[..4], Some((0, "abcd".to_owned())))] {
        let mut world = proxy_with(4);
        world.members.nodes[0].in_use.on_read(std::slice::from_ref(&entry), world.now);
        assert_eq!(first_change(&mut world, target), expected, "{target:?}");
    }
}

#[test]
fn the_first_reply_after_max_ttl_is_no_vote_for_the_previous_list() {
    let mut world = proxy_with(5);
    first_change(&mut world, &NAMES[..4]);
    world.settle();
    let previous = world.members.previous_quorum().unwrap();

    // The time of a change is recorded as one second later.
    world.advance(quarantine());
    world.batch(0);
    assert!(world.members.votes_in(0, previous));

    world.advance(Duration::from_secs(1));
    world.batch(0);
    assert!(!world.members.votes_in(0, previous));
}

const LOWERED_TTL_MS: u64 = TTL_MS / 10;

/// Returns the nodes a to e, five lowered TTLs after e has left the list. Only the standby record
/// of e has the earlier `max_ttl`.
fn with_lowered_max_ttl() -> TestCluster {
    let mut world = TestCluster::new("");
    let mut record = MembershipRecord::parse(&format_1_record(RUN)).unwrap();
    record.listed_ms = world.clocks_us[0] / 1_000 - 5 * LOWERED_TTL_MS;
    record.nodes.pop();
    record.incarnations.pop();

    let standby = MembershipRecord { run_id: STANDBY.into(), ..record.clone() };
    let previous_nodes = cluster(&NAMES).nodes;
    let member = MembershipRecord { max_ttl_ms: LOWERED_TTL_MS, previous_nodes, ..record };
    world.texts.fill(member.to_string());
    world.texts[4] = standby.to_string();

    world.members.pin_max_ttl(Ttl::from_millis(LOWERED_TTL_MS, Ttl::LONGEST).unwrap());
    world
}

#[test]
fn a_standby_node_with_a_higher_max_ttl_does_not_withdraw_a_proposal() {
    let mut world = with_lowered_max_ttl();
    world.batch(4);
    world.members.pin_nodes(cluster(&NAMES).nodes);

    for node in (0..4).cycle().take(20) {
        world.batch(node);
        world.members.review();
        world.members.take_needs_broadcast();

        // Each broadcast causes another review, so a proxy would spin.
        world.members.review();
        assert!(!world.members.take_needs_broadcast());
    }
    assert_eq!(world.members.lists.names().concat(), "abcde");
}

#[test]
fn a_proxy_that_knows_a_higher_max_ttl_does_not_count_the_previous_list_for_longer() {
    let mut world = with_lowered_max_ttl();

    for node in [4, 3, 2, 1] {
        world.batch(node);
    }

    assert_eq!(world.members.quarantine(), quarantine());
    assert_eq!(world.members.previous_quorum(), None);
}
