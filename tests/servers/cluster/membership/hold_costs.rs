//! Tests that proxies do not read the long holds when nothing can be repaired.

use super::*;

#[tokio::test]
async fn the_repairs_stop_while_a_node_is_down() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let bootstrap_reads = cluster.nodes[0].command_count("zrange");
    let proxy = cluster.proxy().start().await;
    granted(&mut proxy.client().await, long_hold("daily")).await;

    cluster.nodes[2].kill();
    proxy.wait_for_voting(2).await;

    // Only a read of the hold index uses ZRANGE. A repeated repair would run every 2 seconds.
    until("five seconds without a repair", || async {
        let reads = cluster.nodes[0].command_count("zrange");
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        (reads > bootstrap_reads && cluster.nodes[0].command_count("zrange") == reads).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_only_node_resumes_without_reading_its_holds() {
    let mut cluster = Deployment::nodes(1).patient().flags(&RESUME).without_bootstrap();
    let first = cluster.proxy().start().await;
    cluster.wait_for_id().await;
    granted(&mut first.client().await, long_hold("daily")).await;
    drop(first);

    // An index of the wrong type fails every read, so a recovery that reads it never ends.
    let node = &mut cluster.nodes[0];
    node.cli(&["SET", "redlockd:holds", "unreadable"]);
    node.cli(&["SAVE"]);
    node.kill();
    node.restart();

    let proxy = cluster.proxy().start().await;
    contended(&mut proxy.client().await, request_for("daily")).await;
}
