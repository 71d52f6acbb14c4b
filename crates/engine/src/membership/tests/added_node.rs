//! Tests of a step that adds the node d to a, b and c, while c loses its data.

use super::*;

const C: NodeIndex = 2;
const D: NodeIndex = 3;

/// Returns the cluster right after the step, when only a and b vote.
fn after_the_step() -> TestCluster {
    let mut world = TestCluster::of(cluster(&NAMES[..4]), "");
    let step = format!("listed_ms={} before=a,b,c nodes=a,b,c,d", world.clocks_us[0] / 1_000);
    let record = format_1_record(RUN).replace("listed_ms=0 nodes=a,b,c,d,e", &step);
    world.texts[..C].fill(record);
    assert_eq!(world.settle(), [true, true, false, false]);
    world
}

fn nodes(indexes: &[NodeIndex]) -> NodeSet {
    indexes.iter().copied().fold(NodeSet::default(), NodeSet::with)
}

#[test]
fn only_the_added_node_receives_renewals_and_only_while_the_previous_list_votes() {
    let mut world = after_the_step();
    assert!(world.members.withholds_renewals(C));
    assert!(!world.members.withholds_renewals(D));

    world.advance(quarantine());
    world.settle();
    assert!(world.members.withholds_renewals(D));
}

#[test]
fn a_quorum_of_the_previous_list_counts_until_its_last_leases_have_expired() {
    let mut world = after_the_step();
    assert!(!world.members.are_recent_quorum(nodes(&[0, D])));

    world.advance(quarantine());
    world.settle();
    assert!(world.members.are_recent_quorum(nodes(&[0, 1])));

    world.advance(quarantine());
    world.settle();
    assert!(!world.members.are_recent_quorum(nodes(&[0, 1])));
}
