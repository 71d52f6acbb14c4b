//! Migrates prefixes between two groups and back for `DURATION`. Each migration also replaces a
//! node with an empty server and restarts a proxy.
//!
//! One group uses a designated counter and the other a quorum counter. The proxies run one, two and
//! three threads.

use std::time::Duration;

use redlockd::proto::MoveNamesRequest;
use redlockd::proto::operator_service_client::OperatorServiceClient;

use super::*;
use crate::cluster::groups::group_file;
use crate::support::SHORT_TTL;
use crate::support::fault_gate::{self, FaultGate};

/// The prefixes that the load uses: long-held leases, contended locks and all other locks.
const PREFIXES: [&str; 3] = ["leader/", "hot/", "job/"];

impl RollingDeployment {
    async fn start_migration(&self, proxy: usize, prefix: &str, to: &str) {
        let request = MoveNamesRequest {
            prefix: prefix.to_owned(),
            group: to.to_owned(),
            ..Default::default()
        };
        let operator = OperatorServiceClient::new(self.proxies[proxy].channel().await);
        until("the move to begin", || async {
            operator.clone().move_names(request.clone()).await.ok()
        })
        .await;
    }

    async fn wait_for_migration(&self, prefix: &str, to: &str) {
        for proxy in &self.proxies {
            until("the move to end", || async {
                proxy
                    .nodes()
                    .await
                    .routes
                    .into_iter()
                    .find(|route| route.prefix == prefix && route.group == to)
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn prefixes_migrate_while_nodes_are_replaced_and_proxies_restart() {
    let duration = std::env::var("DURATION")
        .map_or(Duration::ZERO, |text| humantime::parse_duration(&text).unwrap());
    let cluster = Cluster::of((0..2 * NODES).map(|_| Redis::start(&[])).collect());
    let names = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls: Vec<String> = names.iter().map(FaultGate::url).collect();
    let file = group_file("", &urls[NODES..], "fencing.counter = \"quorum\"");
    let mut proxies = Vec::new();
    for threads in ["1", "2", "3"] {
        let flags = [
            &SHORT_TTL[..],
            &["--config", file.path().to_str().unwrap(), "--threads", threads],
        ]
        .concat();
        proxies.push(Proxy::start_without_counter_server(&urls[..NODES], &flags).await);
    }
    let mut world = RollingDeployment { cluster, proxies, record: CycleRecorder::default() };
    world.wait_until_healthy().await;
    let load = SteadyLoad::start(&world.proxies, &world.record, 100).await;
    let (started, mut moves) = (Instant::now(), 0);
    while moves < 2 || started.elapsed() < duration {
        let (prefix, to) =
            (PREFIXES[moves % PREFIXES.len()], ["eu", "default"][moves / PREFIXES.len() % 2]);
        world.start_migration(moves % PROXIES, prefix, to).await;
        // A stride of 7 alternates between the groups and eventually reaches every node.
        let (began, index, next) = (Instant::now(), 7 * moves % names.len(), Redis::start(&[]));
        names[index].redirect_to(next.port);
        world.wait_until_connected_to(&next).await;
        let _lives_on = std::mem::replace(&mut world.cluster.nodes[index], next);
        world.finish_restart(format!("node {} replaced", index + 1), began).await;
        world.restart_proxy(moves / 2 % PROXIES).await;
        world.wait_for_migration(prefix, to).await;
        load.assert_leases_held().await;
        moves += 1;
        println!("move {moves}, after {} s: {prefix} is in {to}", started.elapsed().as_secs());
    }
    load.end().await;
    world.cluster.wait_for_no_keys().await;
    world.assert_no_violations(2 * moves);
}
