//! Replaces each node in turn with an empty server at the same address, while the old servers keep
//! running.

use super::*;
use crate::support::fault_gate::{self, FaultGate};

/// Gates that simulate changing a node's DNS record.
///
/// The last proxy uses `kept`, whose connections to the old server stay open. That proxy must
/// reconnect once the other nodes report a newer incarnation.
struct SimulatedDns {
    moved: Arc<Vec<FaultGate>>,
    kept: Arc<Vec<FaultGate>>,
}

impl SimulatedDns {
    async fn of(nodes: &[Redis]) -> Self {
        let ports: Vec<u16> = nodes.iter().map(|node| node.port).collect();
        Self {
            moved: fault_gate::in_front_of_all(ports.iter().copied()).await,
            kept: fault_gate::in_front_of_all(ports).await,
        }
    }

    fn urls(&self, proxy: usize) -> Vec<String> {
        let gates = if proxy + 1 < PROXIES { &self.moved } else { &self.kept };
        gates.iter().map(FaultGate::url).collect()
    }

    fn redirect_to(&self, node: usize, port: u16) {
        self.kept[node].redirect_new_connections_to(port);
        self.moved[node].redirect_to(port);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn replacing_nodes_at_the_same_address_fails_no_call() {
    let (rolls, pace) = rolls_and_pace();
    let cluster = Deployment::nodes(NODES).patient().named_nodes().bootstrap().await;
    let dns = SimulatedDns::of(&cluster.nodes).await;
    let mut proxies = Vec::new();
    for number in 0..PROXIES {
        proxies.push(cluster.proxy().urls(&dns.urls(number)).start().await);
    }
    let mut deployment = RollingDeployment::new(cluster, proxies).await;

    let load = SteadyLoad::start(&deployment.proxies, &deployment.record, pace).await;
    deployment.wait_for_cycles(Instant::now()).await;

    // Keep the old servers running until the end of the test.
    let mut old_servers = Vec::new();
    for _ in 0..rolls {
        for index in 0..NODES {
            let began = Instant::now();
            let replacement = Redis::start(&[]);
            dns.redirect_to(index, replacement.port);
            deployment.wait_until_connected_to(&replacement).await;
            old_servers.push(std::mem::replace(&mut deployment.cluster.nodes[index], replacement));
            deployment.finish_restart(format!("node {} replaced", index + 1), began).await;

            assert!(
                !deployment.cluster.nodes[index].keys().is_empty(),
                "the node votes without the long-held locks"
            );
            load.assert_leases_held().await;
        }
    }

    load.end().await;
    deployment.cluster.wait_for_no_keys().await;
    drop(old_servers);
    deployment.assert_no_violations(rolls * NODES);
}
