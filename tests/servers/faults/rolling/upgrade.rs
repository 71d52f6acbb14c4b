//! Tests a rolling upgrade of the proxies from an earlier version to this one and back, under load.

use redlockd::dev::redis_cluster::RedisCluster;
use redlockd_redis::node::address::topology::DEFAULT_SLOTS;

use super::*;
use crate::support::{
    BOOTSTRAP_NOW, DeploymentBuilder, PROGRAM, RESUME, contended, granted, is_held, old_version,
    request_for, seconds,
};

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

/// Returns a cluster whose first proxy writes the records.
pub fn empty_cluster(builder: DeploymentBuilder) -> Cluster {
    builder.patient().named_nodes().flags(&BOOTSTRAP_NOW).without_bootstrap()
}

impl RollingDeployment {
    async fn start_old(counter: CounterType, [node_rules, counter_rules]: [&str; 2]) -> Self {
        let nodes = (0..NODES).map(|_| start_server(node_rules)).collect();
        let mut cluster = empty_cluster(Deployment::on(nodes));

        let urls = Vec::from_iter(cluster.nodes.iter().map(proxy_url));
        let builder = cluster.proxy().program(&old_version::program()).urls(&urls);
        let builder = match counter {
            CounterType::Designated => {
                cluster.counter_server = Some(start_server(counter_rules));
                builder.counter_url(&proxy_url(cluster.counter()))
            }
            CounterType::Quorum => builder,
        };

        let mut proxies = Vec::new();
        for _ in 0..PROXIES {
            proxies.push(builder.spawn().await);
        }
        Self::new(cluster, proxies).await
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

/// Upgrades and rolls back every proxy under load. `acls` has the rules for the nodes and for the
/// counter.
async fn upgrade(counter: CounterType, acls: [&str; 2]) {
    let mut deployment = RollingDeployment::start_old(counter, acls).await;
    let load = SteadyLoad::start(&deployment.proxies, &deployment.record, rolls_and_pace().1).await;
    deployment.wait_for_cycles(Instant::now()).await;

    for index in 0..PROXIES {
        deployment.resync_node(index, &load).await;
        deployment.proxies[index].program = PROGRAM.into();
        deployment.restart_proxy(index).await;
        load.assert_leases_held().await;
    }
    deployment.resync_node(PROXIES, &load).await;
    let id = deployment.cluster.wait_for_id().await;

    for index in 0..PROXIES {
        deployment.proxies[index].program = old_version::program();
        deployment.restart_proxy(index).await;
    }

    deployment.resync_node(0, &load).await;
    deployment.proxies[0].program = PROGRAM.into();
    deployment.restart_proxy(0).await;
    assert_eq!(deployment.cluster.wait_for_id().await, id);

    load.assert_leases_held().await;
    load.assert_leases_moved();
    load.end().await;
    deployment.cluster.wait_for_no_keys().await;
    deployment.assert_no_violations(3 * PROXIES + 3);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn an_old_proxy_respects_a_lease_that_survives_a_resumption() {
    let mut cluster = empty_cluster(Deployment::on(vec![Redis::start(&ALWAYS_FSYNC)]));
    let builder = cluster.proxy().flags(&RESUME);
    let new = builder.start().await;
    let old = builder.program(&old_version::program()).spawn().await;
    old.ready().await;

    let request = redlockd::proto::AcquireRequest { ttl: seconds(300), ..request_for("job") };
    let lease = granted(&mut old.client().await, request.clone()).await;

    cluster.nodes[0].kill();
    for proxy in [&old, &new] {
        proxy.wait_for_voting(0).await;
    }

    cluster.nodes[0].restart();
    for proxy in [&old, &new] {
        proxy.ready().await;
        contended(&mut proxy.client().await, request.clone()).await;
        assert!(is_held(&mut proxy.client().await, &lease.lock_id).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn an_old_proxy_respects_a_lease_during_lossless_failovers() {
    let cluster = RedisCluster::start(None, 3, 1, |_| Vec::new()).unwrap();
    let builder = Proxy::builder().urls(&[cluster.url()]).patient().flags(&BOOTSTRAP_NOW);
    let new = builder.spawn().await;
    new.wait_for_voting(3).await;
    let old = builder.program(&old_version::program()).spawn().await;
    old.wait_for_voting(3).await;

    let request = redlockd::proto::AcquireRequest { ttl: seconds(300), ..request_for("job") };
    let lease = granted(&mut old.client().await, request.clone()).await;

    // A paused old proxy lets the new one prove the failover. Otherwise the two race.
    for is_paused in [true, false] {
        for (node, slot) in DEFAULT_SLOTS.into_iter().enumerate() {
            let demoted = new.node(node).await.run_id;
            old.process.signal(if is_paused { Signal::SIGSTOP } else { Signal::SIGCONT });
            cluster.fail_over(slot).unwrap();
            cluster.wait_until_stable().unwrap();

            for proxy in [&new, &old] {
                until("the promoted server", || async {
                    (proxy.node(node).await.run_id != demoted).then_some(())
                })
                .await;
                proxy.wait_for_voting(3).await;
                contended(&mut proxy.client().await, request.clone()).await;
                assert!(is_held(&mut proxy.client().await, &lease.lock_id).await);
                old.process.signal(Signal::SIGCONT);
            }
        }
    }

    assert!(new.metric_sum("redlock_node_lossless_failovers_total", "").await >= 1.0);
}
