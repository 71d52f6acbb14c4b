//! Tests that proxies do not read the long holds when nothing can be repaired.

use super::*;

async fn hold(proxy: &Proxy) {
    let request = proto::AcquireRequest {
        mode: proto::LockMode::Hold.into(),
        hold_for: seconds(7_200),
        ..long_lease("daily")
    };
    granted(&mut proxy.client().await, request).await;
}

#[tokio::test]
async fn the_repairs_stop_while_a_node_is_down() {
    let mut cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    hold(&proxy).await;
    cluster.nodes[2].kill();
    wait_for_voting(&proxy, 2).await;

    // Only a read of the hold index uses ZRANGE. A repeated repair would run every 2 seconds.
    until("five seconds without a repair", || async {
        let reads = cluster.nodes[0].command_count("zrange");
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        (reads > 0 && cluster.nodes[0].command_count("zrange") == reads).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_only_node_resumes_without_reading_its_holds() {
    let mut cluster = fresh_cluster(1);
    let first = Proxy::start_without_counter_server(&cluster.urls(), &RESUME).await;
    cluster.wait_for_id().await;
    hold(&first).await;
    drop(first);

    // An index of the wrong type fails every read, so a recovery that reads it never ends.
    let node = &mut cluster.nodes[0];
    node.cli(&["SET", "redlockd:holds", "unreadable"]);
    node.cli(&["SAVE"]);
    node.kill();
    node.restart();

    let proxy = Proxy::start_without_counter_server(&cluster.urls(), &RESUME).await;
    wait_for_voting(&proxy, 1).await;
    contended(&mut proxy.client().await, request_for("daily")).await;
}
