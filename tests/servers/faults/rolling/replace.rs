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
    let cluster = Cluster::of((0..NODES).map(|_| Redis::start(&[])).collect());
    let names = SimulatedDns::of(&cluster.nodes).await;
    let mut proxies = Vec::new();
    for number in 0..PROXIES {
        proxies.push(Proxy::start_without_counter_server(&names.urls(number), &[]).await);
    }
    let mut world = RollingDeployment { cluster, proxies, record: CycleRecorder::default() };
    world.wait_until_healthy().await;
    let load = SteadyLoad::start(&world.proxies, &world.record, pace).await;
    world.wait_for_cycles(Instant::now()).await;
    // Keep the old servers running until the end of the test.
    let mut old = Vec::new();
    for _ in 0..rolls {
        for index in 0..NODES {
            let (began, next) = (Instant::now(), Redis::start(&[]));
            names.redirect_to(index, next.port);
            world.wait_until_connected_to(&next).await;
            old.push(std::mem::replace(&mut world.cluster.nodes[index], next));
            world.finish_restart(format!("node {} replaced", index + 1), began).await;
            assert!(
                !world.cluster.nodes[index].keys().is_empty(),
                "it votes, and holds nothing of what is held all along"
            );
            load.assert_leases_held().await;
        }
    }
    load.end().await;
    world.cluster.wait_for_no_keys().await;
    drop(old);
    world.assert_no_violations(rolls * NODES);
}
