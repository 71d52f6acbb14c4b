//! Tests that redlockd neither changes nor shows an application's keys under the key prefix.

use crate::support::foreign_keys::{ForeignKeys, MARK};
use crate::support::*;

async fn wait_for_resync(proxy: &Proxy, node: usize) {
    until("the restarted node to vote", || async {
        let all = proxy.nodes().await;
        (all.nodes[node].restarts == 1 && all.voting as usize == all.nodes.len()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_resync_neither_creates_nor_deletes_foreign_keys() {
    for nodes in [3, 5] {
        let mut cluster = Deployment::nodes(nodes).patient().bootstrap().await;
        let mut expected = Vec::from_iter(cluster.nodes.iter().map(ForeignKeys::write));
        let proxy = cluster.proxy().start().await;

        cluster.nodes[0].restart_empty();
        expected[0] = ForeignKeys::default();
        wait_for_resync(&proxy, 0).await;

        cluster.nodes[1].cli(&["SAVE"]);
        cluster.nodes[1].restart();
        wait_for_resync(&proxy, 1).await;

        for (keys, node) in expected.iter().zip(&cluster.nodes) {
            keys.assert_unchanged(node);
        }
    }
}

#[tokio::test]
async fn foreign_keys_are_neither_listed_nor_revoked() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let keys = ForeignKeys::write(&cluster.nodes[0]);
    let proxy = cluster.proxy().start().await;
    assert_eq!(run(&proxy, &["acquire", "orders", "--ttl", "5m"]).code, 0);

    let page = until("the status page to show the lock", || async {
        Some(proxy.http_get("/locks.json").await.1).filter(|page| page.contains("orders"))
    });
    for listing in [page.await, run(&proxy, &["list"]).stdout] {
        assert_contains(&listing, &["orders"]);
        assert!(!listing.contains(MARK), "{listing}");
    }

    for name in ["application/hex", "application/hex/permanent"] {
        let revoked = run(&proxy, &["revoke", "--now", "--reason", "test", name]);
        assert_contains(&revoked.stderr, &["not written by redlockd"]);
    }
    keys.assert_unchanged(&cluster.nodes[0]);
}

#[tokio::test]
async fn check_counts_foreign_keys_without_their_names() {
    let node = Redis::start(&DURABLE);
    let check = || {
        let args = ["check", "--nodes-urls", &node.url(), "-o", "json"];
        CommandOutput::from(redlockd().args(args).args(RESUME).output().unwrap())
    };
    assert!(!check().stdout.contains("foreign-keys"));

    ForeignKeys::write(&node);
    // The scan has a time limit, which a busy machine can exceed.
    let checked = until("the finding", || async {
        Some(check()).filter(|it| it.stdout.contains("foreign-keys"))
    })
    .await;

    assert_contains(&checked.stdout, &["at least 20 of the keys"]);
    assert!(!checked.stdout.contains(MARK), "{}", checked.stdout);
    assert_eq!(checked.code, 0, "{}", checked.stdout);
}
