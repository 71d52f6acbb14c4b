//! Tests `redlockd nodes end-quarantine` after a restart of all servers and the proxy. Every
//! quarantine here outlasts the test's timeout.

use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::proto::AcquireRequest;

use crate::fixture::*;
use crate::sentinel::{ports, start_redis, three_sentinels, url};
use crate::support::*;

const SHORT_MARGIN: [&str; 2] = ["--nodes-failover-margin", "10s"];

async fn wait_for_quarantines(proxy: &Proxy, nodes: usize) {
    for node in 0..nodes {
        wait_for_node(proxy, node, "a quarantine", |node| node.quarantine_left.is_some()).await;
    }
}

/// Calls `restart` while no proxy runs, and then does what the error of an acquire says.
async fn restart_everything(url: &str, nodes: usize, is_durable: bool, mut restart: impl FnMut()) {
    let proxy = bootstrap_and_serve(url, &SHORT_MARGIN).await;
    let held = granted(&mut proxy.client().await, long_lease("held")).await;

    drop(proxy);
    restart();
    let proxy = patient_proxy(url).flags(&SHORT_MARGIN).spawn().await;
    follow_quarantine_advice(&proxy, "held").await;

    let mut client = proxy.client().await;
    if is_durable {
        proxy.wait_for_all_nodes().await;
        contended(&mut client, long_lease("held")).await;
        release_with_retries(&client, &held.lock_id).await;
    }
    let request = AcquireRequest { wait: seconds(30), ..long_lease("held") };
    assert!(token(&granted(&mut client, request).await) > token(&held));

    proxy.wait_for_all_nodes().await;
    assert_contains(&run(&proxy, &["nodes"]).stdout, &["on_data_loss in effect: wait"]);
    restart();
    wait_for_quarantines(&proxy, nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_leads_to_a_grant_after_a_restart_behind_sentinel() {
    for is_durable in [true, false] {
        let mut primary = start_redis(if is_durable { &DURABLE } else { &[] });
        let sentinels = three_sentinels(&primary, "").await;
        restart_everything(&url(ports(&sentinels)), 1, is_durable, || primary.restart()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_leads_to_a_grant_after_a_restart_of_a_redis_cluster() {
    for is_durable in [true, false] {
        let options = |_| if is_durable { DURABLE.map(str::to_owned).into() } else { Vec::new() };
        let mut cluster = RedisCluster::start(Some(&server_program()), 3, 0, options).unwrap();

        restart_everything(&cluster.url(), 3, is_durable, || {
            (0..3).for_each(|member| cluster.kill(member));
            (0..3).for_each(|member| cluster.restart(member).unwrap());
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn within_the_failover_margin_the_command_names_the_time_left_and_a_confirmation() {
    let mut primary = start_redis(&[]);
    let sentinels = three_sentinels(&primary, "").await;
    let margin = ["--nodes-failover-margin", "5m"];
    let proxy = bootstrap_and_serve(&url(ports(&sentinels)), &margin).await;

    primary.restart();
    wait_for_quarantines(&proxy, 1).await;
    let refused = run(&proxy, &["nodes", "end-quarantine"]);
    assert_eq!(refused.code, 1, "{}", refused.stderr);
    assert_contains(
        &refused.stderr,
        &["nothing was changed", "Stop it, and check again", "repeat the command in "],
    );

    let confirmation = refused.stderr.split('`').find_map(|it| it.strip_prefix("redlockd "));
    assert_eq!(run(&proxy, &Vec::from_iter(confirmation.unwrap().split(' '))).code, 0);
    run_until_done(&proxy, &["nodes", "end-quarantine"]).await;
    granted(&mut proxy.client().await, long_lease("a")).await;
}
