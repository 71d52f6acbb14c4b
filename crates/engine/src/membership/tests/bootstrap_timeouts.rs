//! Tests of a bootstrap during which a node times out.

use super::*;

/// Returns a cluster of empty nodes, of which node 0 has timed out since its record was read. The
/// other checks of the bootstrap have passed.
fn bootstrap_with_a_timeout() -> TestCluster {
    let mut world = TestCluster::of(ClusterConfig { bootstrap: true, ..cluster(&NAMES) }, "");
    world.settle();
    world.members.on_lost(0, world.now);

    (0..5).for_each(|node| world.members.on_node_counters(node, true));
    world.members.on_counter(true);
    world
}

/// Lets node 0 reply again, and returns the number of nodes that are then admitted.
fn admissions_after_its_return(world: &mut TestCluster) -> usize {
    world.members.on_reachable(0);
    world.settle();
    world.members.on_node_counters(0, true);
    world.actions().len()
}

#[test]
fn a_bootstrap_waits_for_a_node_that_has_timed_out() {
    let mut world = bootstrap_with_a_timeout();
    assert!(world.members.may_be_new());
    assert_eq!(world.actions(), []);

    assert_eq!(admissions_after_its_return(&mut world), 5);
}

#[test]
fn a_node_that_has_voted_during_its_timeout_ends_the_bootstrap() {
    let mut world = bootstrap_with_a_timeout();
    world.admit(0);

    assert_eq!(admissions_after_its_return(&mut world), 0);
    assert!(!world.members.may_be_new());
}

#[test]
fn a_node_that_has_restarted_with_its_record_ends_the_bootstrap() {
    let mut world = bootstrap_with_a_timeout();
    world.members.on_connected(0, "run-2".into(), replication("r", false), world.now);
    world.batch(0);
    assert!(!world.members.may_be_new());

    assert_eq!(admissions_after_its_return(&mut world), 0);
}
