//! Migrates prefixes between two groups and back for `DURATION`. Each migration also replaces a
//! node with an empty server and restarts a proxy.
//!
//! Both groups use the quorum counter. The proxies run one, two and three threads.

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

    // The first half of the nodes is the default group, and the second half is `eu`.
    let cluster = Deployment::nodes(2 * NODES).patient().flags(&SHORT_TTL).without_bootstrap();
    let gates = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls: Vec<String> = gates.iter().map(FaultGate::url).collect();
    let file = group_file("", &urls[NODES..], "fencing.counter = \"quorum\"");
    let builder = cluster.proxy().urls(&urls[..NODES]).config_file(file.path());
    builder.bootstrap().await;

    let mut proxies = Vec::new();
    for threads in ["1", "2", "3"] {
        proxies.push(builder.clone().flags(&["--threads", threads]).start().await);
    }
    let mut deployment = RollingDeployment::new(cluster, proxies).await;
    let load = SteadyLoad::start(&deployment.proxies, &deployment.record, 100).await;

    let started = Instant::now();
    let mut migrations = 0;
    while migrations < 2 || started.elapsed() < duration {
        let prefix = PREFIXES[migrations % PREFIXES.len()];
        let to = ["eu", "default"][migrations / PREFIXES.len() % 2];
        deployment.start_migration(migrations % PROXIES, prefix, to).await;

        // A stride of 7 alternates between the groups and eventually reaches every node.
        let began = Instant::now();
        let index = 7 * migrations % gates.len();
        let replacement = Redis::start(&[]);
        gates[index].redirect_to(replacement.port);
        deployment.wait_until_connected_to(&replacement).await;
        let _old_server = std::mem::replace(&mut deployment.cluster.nodes[index], replacement);
        deployment.finish_restart(format!("node {} replaced", index + 1), began).await;

        deployment.restart_proxy(migrations / 2 % PROXIES).await;
        deployment.wait_for_migration(prefix, to).await;
        load.assert_leases_held().await;

        migrations += 1;
        println!("move {migrations}, after {} s: {prefix} is in {to}", started.elapsed().as_secs());
    }

    load.end().await;
    deployment.cluster.wait_for_no_keys().await;
    deployment.assert_no_violations(2 * migrations);
}
