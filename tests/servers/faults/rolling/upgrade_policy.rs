//! Tests changes of the data loss policy while an earlier version runs beside this one.

use redlockd::proto::{AcquireRequest, NodeState};

use crate::support::{
    Cluster, Deployment, Proxy, Redis, contended, granted, is_held, old_version, request_for, run,
    seconds, token, until,
};

fn job() -> AcquireRequest {
    AcquireRequest { ttl: seconds(300), ..request_for("job") }
}

async fn wait_for_policy(proxy: &Proxy, policy: &str) {
    until("the policy to be in effect", || async {
        let settings = proxy.nodes().await.groups.pop()?.settings?;
        (settings.on_data_loss == policy).then_some(())
    })
    .await;
}

/// Changes the policy through the first proxy, and waits until both use it.
async fn set_policy(proxies: [&Proxy; 2], policy: &str) {
    assert_eq!(run(proxies[0], &["nodes", "on-data-loss", policy]).code, 0);

    for proxy in proxies {
        wait_for_policy(proxy, policy).await;
    }
}

async fn lose_all_data(cluster: &mut Cluster, proxies: [&Proxy; 2]) {
    cluster.nodes.iter_mut().for_each(Redis::kill);
    for proxy in proxies {
        proxy.wait_for_voting(0).await;
    }
    cluster.nodes.iter_mut().for_each(Redis::restart_empty);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make prove-upgrade builds the earlier version"]
async fn both_versions_follow_the_policy_through_a_data_loss_and_a_rollback() {
    for nodes in [1, 3] {
        let mut cluster = Deployment::nodes(nodes).patient().bootstrap().await;
        let old_builder = cluster.proxy().program(&old_version::program());
        let old = old_builder.start().await;
        let new = cluster.proxy().start().await;
        let first = granted(&mut new.client().await, job()).await;

        set_policy([&new, &old], "resume").await;
        lose_all_data(&mut cluster, [&old, &new]).await;
        old.wait_for_voting(nodes as u32).await;
        new.wait_for_voting(nodes as u32).await;

        let second = granted(&mut old.client().await, job()).await;
        assert!(token(&second) > token(&first));
        contended(&mut new.client().await, job()).await;

        set_policy([&old, &new], "wait").await;
        lose_all_data(&mut cluster, [&old, &new]).await;
        for proxy in [&old, &new] {
            until("a quarantine", || async {
                let node = proxy.node(0).await;
                node.quarantine_left.filter(|_| node.state() == NodeState::Quarantined)
            })
            .await;
            assert!(proxy.client().await.acquire(job()).await.is_err());
        }

        set_policy([&new, &old], "resume").await;
        new.wait_for_voting(nodes as u32).await;
        let third = granted(&mut new.client().await, job()).await;
        assert!(token(&third) > token(&second));

        drop(new);
        let rolled_back = old_builder.start().await;
        assert!(is_held(&mut rolled_back.client().await, &third.lock_id).await);
        wait_for_policy(&rolled_back, "resume").await;
    }
}
