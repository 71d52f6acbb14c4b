//! Tests that proxies which reach different nodes do not split them between two node lists.

use super::*;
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
