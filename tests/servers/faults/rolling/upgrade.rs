//! Tests a rolling upgrade of the proxies from an earlier version to this one, under load.

use super::*;
use crate::support::old_version;

const UNRESTRICTED: &str = "on >password ~* &* +@all";

/// Starts a server without persistence whose user `proxy` has these ACL rules, also after a
/// restart. Only the test knows the password of the default user.
fn start_server(rules: &str) -> Redis {
    let options: Vec<&str> = ["--requirepass", "admin", "--user", "proxy"]
        .into_iter()
        .chain(rules.split_whitespace())
        .collect();
    Redis::start_with_client(&options, &["-a", "admin"])
}

fn proxy_url(server: &Redis) -> String {
    format!("redis://proxy:password@{}", server.address())
}

impl RollingDeployment {
    async fn start_old(counter: CounterType, [node_rules, counter_rules]: [&str; 2]) -> Self {
        let cluster = Cluster {
            nodes: (0..NODES).map(|_| start_server(node_rules)).collect(),
            fence: start_server(counter_rules),
        };
        let (urls, counter_url): (Vec<String>, _) =
            (cluster.nodes.iter().map(proxy_url).collect(), proxy_url(&cluster.fence));
        let flags = match counter {
            CounterType::Designated => ["--fencing-url", &counter_url],
            CounterType::Quorum => ["--fencing-counter", "quorum"],
        };
        let mut proxies = Vec::new();
        for _ in 0..PROXIES {
            proxies.push(Proxy::start_version_with(&old_version::program(), &urls, &flags).await);
        }
        let world = Self { cluster, proxies, record: CycleRecorder::default() };
        world.wait_until_healthy().await;
        world
    }

    /// Restarts a node without its data. Only a resync lets it vote again before the test times
    /// out, because the quarantine would last five minutes.
    async fn resync_node(&mut self, index: usize, load: &SteadyLoad) {
        self.restart_node(index).await;
        let node = &self.cluster.nodes[index];
        self.wait_until_connected_to(node).await;
        self.wait_until_healthy().await;
        assert!(
            node.pttl("leader/0/0").is_some(),
            "node {} votes without a lock that is held",
            index + 1
        );
        load.assert_leases_held().await;
    }
}

/// Upgrades every proxy under load. `acls` has the rules for the nodes and for the counter.
async fn upgrade(counter: CounterType, acls: [&str; 2]) {
    let mut world = RollingDeployment::start_old(counter, acls).await;
    let load = SteadyLoad::start(&world.proxies, &world.record, rolls_and_pace().1).await;
    world.wait_for_cycles(Instant::now()).await;
    let old_can_resync = !old_version::is_first();
    for index in 0..PROXIES {
        if old_can_resync {
            world.resync_node(index, &load).await;
        }
        world.restart_proxy(index).await;
        load.assert_leases_held().await;
    }
    world.resync_node(PROXIES, &load).await;
    load.assert_leases_moved();
    load.end().await;
    world.cluster.wait_for_no_keys().await;
    world.assert_no_violations(if old_can_resync { 2 * PROXIES + 1 } else { PROXIES + 1 });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn proxies_are_upgraded_under_load_and_no_lock_is_lost() {
    upgrade(CounterType::Designated, [UNRESTRICTED; 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn the_documented_acls_suffice_with_the_designated_counter() {
    let [node, counter, _] = old_version::documented_acls();
    upgrade(CounterType::Designated, [&node, &counter]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn the_documented_acls_suffice_with_the_quorum_counter() {
    let [node, counter, additions] = old_version::documented_acls();
    upgrade(CounterType::Quorum, [&format!("{node} {additions}"), &counter]).await;
}
