//! Tests of proxies with different key prefixes on the same nodes.

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

/// Returns a proxy with `prefix`, on nodes with the records and clocks of `earlier`.
fn proxy(prefix: &str, earlier: &TestCluster) -> TestCluster {
    let group = NodeGroupConfig { key_prefix: prefix.into(), ..NodeGroupConfig::default() };
    let world = TestCluster::of(
        ClusterConfig { group, can_resync: !prefix.is_empty(), ..cluster(&NAMES) },
        "",
    );
    TestCluster { texts: earlier.texts.clone(), clocks_us: earlier.clocks_us.clone(), ..world }
}

/// Starts one proxy for each prefix in turn, and returns the last.
fn after_proxies(prefixes: &[&str]) -> TestCluster {
    prefixes.iter().fold(TestCluster::new(&format_1_record(RUN)), |earlier, prefix| {
        let mut world = proxy(prefix, &earlier);
        assert_eq!(world.settle(), [true; 5]);
        world
    })
}

fn to_recover(world: &TestCluster, own: &str) -> String {
    world.members.prefixes_to_recover(&own.into()).join(" ")
}

#[test]
fn a_node_votes_only_for_the_prefixes_in_its_record() {
    let mut world = proxy("shop:", &after_proxies(&["billing:"]));
    assert_eq!(world.all(), [false; 5]);
    assert_eq!(world.settle(), [true; 5]);
    assert!(world.texts.iter().all(|text| listed_key_prefixes(text).join(" ") == "billing: shop:"));
}

#[test]
fn a_recovery_scans_each_key_once() {
    assert_eq!(to_recover(&after_proxies(&["a:b:", "c:", "a:", "a:c:"]), "a:c:"), "a: c:");
}

#[test]
fn an_empty_prefix_of_another_proxy_rules_out_a_resync() {
    let mut world = after_proxies(&["", "lock:"]);
    world.texts[0] = String::new();
    world.settle();
    world.advance(2 * RESYNC_DELAY);
    world.settle();
    assert_eq!(world.actions(), []);
    world.advance(quarantine());
    world.settle();
    assert_eq!(world.actions(), [(0, RecoveryAction::RestoreCounters)]);
}

#[test]
fn a_prefix_is_dropped_three_days_after_its_last_use() {
    let mut world = after_proxies(&["old:", "new:"]);
    for expected in ["new: old:", "new: old:", "new:", "new:"] {
        world.advance(DAY + Duration::from_secs(1));
        world.all();
        world.members.review();
        assert_eq!(world.settle(), [true; 5]);
        assert_eq!(
            [to_recover(&world, "new:"), listed_key_prefixes(&world.texts[0]).join(" ")],
            [expected; 2]
        );
    }
}

#[test]
fn an_entry_that_is_about_to_be_dropped_gives_no_vote() {
    let mut earlier = after_proxies(&["lock:"]);
    earlier.advance(2 * DAY + Duration::from_secs(1));
    let mut world = proxy("lock:", &earlier);
    assert_eq!((world.all(), world.settle()), (vec![false; 5], vec![true; 5]));
}

#[test]
fn prefixes_that_an_older_proxy_drops_are_restored_only_on_voting_nodes() {
    let mut world = after_proxies(&["billing:", "shop:"]);
    world.texts[0] = String::new();
    world.settle();
    world.texts = Vec::from_iter((0..5).map(|node| {
        MembershipRecord { prefixes: KeyPrefixes::default(), ..world.record(node) }.to_string()
    }));
    assert_eq!(world.all(), [false, true, true, true, true]);
    world.settle();
    assert_eq!(
        Vec::from_iter(world.texts.iter().map(|text| listed_key_prefixes(text).len())),
        [0, 2, 2, 2, 2]
    );
}

#[test]
fn the_stored_prefixes_stay_known_while_the_nodes_reconnect() {
    let mut world = after_proxies(&["billing:", "shop:"]);
    for node in 0..5 {
        world.members.on_connected(node, RUN.into(), replication("r", false), world.now);
    }
    assert_eq!(world.members.stored_key_prefixes().join(" "), "billing: shop:");
}
