//! Tests that released leases and ended long holds leave the nodes.

use super::*;

const INDEX: &str = "redlockd:holds";

async fn wait_for_index_size(node: &Redis, size: usize) {
    until(&format!("{size} members in the hold index"), || async {
        (node.cli(&["ZCARD", INDEX]).trim() == size.to_string()).then_some(())
    })
    .await;
}

async fn wait_for_metadata_keys(node: &Redis, count: usize) {
    until(&format!("{count} metadata keys"), || async {
        let keys = node.cli(&["KEYS", "redlockd:about:[0-9a-f]*"]);
        (keys.split_whitespace().count() == count).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_release_deletes_the_metadata_unless_it_keeps_the_lock() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxy = cluster.proxy().start().await;
    let mut client = proxy.client().await;

    let daily = proto::AcquireRequest { reason: "report".into(), ..long_hold("daily") };
    let lock_id = granted(&mut client, daily).await.lock_id;
    client.release(proto::ReleaseRequest { lock_id, keep_for: seconds(7_200) }).await.unwrap();

    let old = granted(&mut client, long_lease("old")).await;
    wait_for_metadata_keys(&cluster.nodes[0], 2).await;
    release(&mut client, &old.lock_id).await;

    let with_reason = |name| proto::AcquireRequest { reason: "test".into(), ..long_lease(name) };
    let shared = proto::AcquireRequest { mode: proto::LockMode::Shared.into(), ..with_reason("b") };
    for request in [long_hold("hold"), with_reason("a"), with_reason("//c/d"), shared] {
        let lock_id = granted(&mut client, request).await.lock_id;
        let renewal = proto::RenewRequest { lock_id: lock_id.clone(), ..Default::default() };
        client.renew(renewal).await.unwrap();
        release(&mut client, &lock_id).await;
    }

    wait_for_metadata_keys(&cluster.nodes[0], 1).await;
    assert_contains(&format!("{:?}", get(&mut client, "daily").await), &["report"]);
    wait_for_index_size(&cluster.nodes[0], 1).await;
    proxy.wait_for_metric("redlock_group_hold_index_entries{group=\"default\"}", 1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_refusal_starts_the_pruning_of_a_full_index_while_a_node_is_down() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let add_ended_holds = "local now = redis.call('TIME')[1] * 1000 \
        for number = 1, 50000 do \
          local ends, hash = now + 3600000 + number, string.format('%032x', number) \
          redis.call('ZADD', KEYS[1], ends, 'h' .. hash .. 'lock:' .. number, ends, 'd' .. hash) \
        end";
    for node in &cluster.nodes[..2] {
        node.cli(&["EVAL", add_ended_holds, "1", "ended-holds"]);
    }

    let proxy = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    cluster.nodes[2].kill();
    proxy.wait_for_voting(2).await;
    let held = granted(&mut client, long_hold("held")).await;
    proxy.wait_for_metric("redlock_group_hold_index_entries{group=\"default\"}", 1).await;

    // The pause after a repair grows with its duration, so this must not delay the running one.
    let replace_index = "local members = redis.call('ZRANGE', KEYS[2], 0, -1, 'WITHSCORES') \
        for at = 1, #members, 2 do redis.call('ZADD', KEYS[1], members[at + 1], members[at]) end \
        redis.call('RENAME', KEYS[1], KEYS[2])";
    for node in &cluster.nodes[..2] {
        node.cli(&["EVAL", replace_index, "2", "ended-holds", INDEX]);
    }

    until("a new long hold", || async {
        proxy
            .client()
            .await
            .acquire(long_hold("new"))
            .await
            .ok()?
            .into_inner()
            .outcome
            .filter(|outcome| matches!(outcome, proto::acquire_response::Outcome::Granted(_)))
    })
    .await;
    assert_ne!(cluster.nodes[0].cli(&["ZSCORE", INDEX, "overflow"]).trim(), "");
    assert!(is_held(&mut client, &held.lock_id).await);
}
