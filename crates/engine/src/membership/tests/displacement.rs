//! Tests which new servers an in-use entry blocks.

use super::*;
use crate::node_identity::{IdentityReading, InUseEntry};

/// Reads the identity of a node at `endpoint`. Another proxy uses the node `a` through a tunnel.
fn read_identity(world: &mut TestCluster, node: NodeIndex, endpoint: &str) {
    let entry = InUseEntry {
        node: "a".into(),
        instance: IncarnationId::NONE.to_string().into(),
        endpoint: "tunnel:7000".into(),
        ttl: Duration::from_secs(10),
    };
    let reading = IdentityReading {
        record: MembershipRecord::parse(&world.texts[node]),
        in_use: vec![entry],
        run_id: RUN.into(),
        endpoint: endpoint.into(),
        ..IdentityReading::default()
    };
    world.members.on_identity(node, &reading, world.now).unwrap();
}

#[test]
fn a_restart_is_recognized_at_the_address_of_either_proxy() {
    for (endpoint, is_blocked) in [("a:6379", false), ("tunnel:7000", false), ("x:6379", true)] {
        let record = format_1_record(RUN).replace("a,b,c,d,e", "a,b");
        let mut world = TestCluster::of(cluster(&NAMES[..2]), &record);
        world.settle();
        world.advance(ALL_NODES_TIMEOUT);
        read_identity(&mut world, 0, "a:6379");
        read_identity(&mut world, 1, "b:6379");
        world.texts[0].clear();
        read_identity(&mut world, 0, endpoint);
        world.settle();
        assert_eq!(world.members.is_blocked(0), is_blocked, "{endpoint}");
        assert_eq!(world.texts[0].is_empty(), is_blocked, "{endpoint}");
    }
}
