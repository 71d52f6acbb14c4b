//! Tests the `List` RPC: ordering, pagination, incremental scanning and omission of secrets.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::{AcquireRequest, HeldLock, ListRequest, ListResponse, ReleaseOutcome};
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_types::StatusExt;

use crate::support::*;

type Client = LockServiceClient<Channel>;

async fn page(client: &mut Client, prefix: &str, page_size: u32, page_token: &str) -> ListResponse {
    let request = ListRequest {
        prefix: prefix.to_owned(),
        page_size,
        page_token: page_token.to_owned(),
        ..Default::default()
    };
    client.list(request).await.unwrap().into_inner()
}

/// Fetches every page, asserting that none has more than `max_locks` locks.
async fn pages(
    client: &mut Client,
    prefix: &str,
    page_size: u32,
    max_locks: usize,
) -> Vec<Vec<HeldLock>> {
    let mut all = Vec::new();
    let mut token = String::new();

    loop {
        let next = page(client, prefix, page_size, &token).await;
        assert!(next.locks.len() <= max_locks, "{}", next.locks.len());
        all.push(next.locks);
        if next.next_page_token.is_empty() {
            return all;
        }
        token = next.next_page_token;
    }
}

fn names(locks: &[HeldLock]) -> Vec<&str> {
    locks.iter().map(|lock| lock.name.as_str()).collect()
}

async fn all_names(client: &mut Client, prefix: &str) -> Vec<String> {
    pages(client, prefix, 0, 100).await.concat().into_iter().map(|lock| lock.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn list_is_sorted_paginated_and_omits_secrets() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    assert_eq!(page(&mut client, "", 0, "").await, ListResponse::default());

    seed_locks(&cluster.nodes, "orders/", 1_100);
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders") };
    let held = granted(&mut client, request).await;
    until("the lock on every node", || async {
        cluster.nodes.iter().all(|node| node.pttl("orders").is_some()).then_some(())
    })
    .await;
    granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for("other") }).await;

    let waiting = tokio::spawn({
        let mut client = client.clone();
        async move {
            client.acquire(AcquireRequest { wait: seconds(200), ..request_for("orders") }).await
        }
    });
    proxy.wait_for_metric("redlock_waiters", 1).await;

    let mut expected: Vec<String> = (1..=1_100).map(|number| format!("orders/{number}")).collect();
    expected.push("orders".to_owned());
    expected.sort();
    // A page size of 0 selects the default, and larger sizes are capped at 1,000.
    for (size, max_locks) in
        [(0, 100), (77, 77), (550, 550), (1_000, 1_000), (1_101, 1_000), (u32::MAX, 1_000)]
    {
        let pages = pages(&mut client, "orders", size, max_locks).await;
        assert_eq!(pages.len(), 1_101_usize.div_ceil(max_locks), "{size}");
        assert_eq!(names(&pages.concat()), expected, "{size}");
    }

    let first = page(&mut client, "orders", 2, "").await.locks;
    let HeldLock { owner, time_left, fencing_token, waiters, nodes, .. } = &first[0];
    assert_eq!(owner, "test");
    assert_eq!(*fencing_token, Some(token(&held)));
    assert_eq!(*waiters, 1);
    assert_eq!(*nodes, 3);
    let left = std_duration(*time_left);
    assert!(left > Duration::from_secs(120) && left < Duration::from_secs(240), "{left:?}");

    // This proxy did not grant the lock, so it does not know the token.
    let HeldLock { owner, fencing_token, waiters, nodes, .. } = &first[1];
    assert_eq!(owner, "ann");
    assert_eq!(*fencing_token, None);
    assert_eq!(*waiters, 0);
    assert_eq!(*nodes, 3);

    let output = format!("{:?}", page(&mut client, "", 1_000, "").await);
    let values = cluster.nodes[0].value("orders") + &cluster.nodes[0].value("orders/1");
    for secret in values.split([';', '.']).filter(|part| part.len() >= 32) {
        assert!(!output.contains(&secret[..32]), "{secret}");
        assert!(!output.contains(&held.lock_id[4..]), "{secret}");
    }

    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn prefix_is_not_treated_as_a_glob() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let mut client = deployment.proxy.client().await;

    let names = ["*", "**", "a*", "ab", "a?", "a[b]", "a\\", "a\\*", "ü", "a]"];
    for name in names {
        granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for(name) }).await;
    }

    for prefix in names.into_iter().chain(["", "a", "a[", "x"]) {
        let expected: BTreeSet<&str> =
            names.into_iter().filter(|name| name.starts_with(prefix)).collect();
        assert_eq!(all_names(&mut client, prefix).await, Vec::from_iter(expected), "{prefix}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn minority_keys_and_non_lock_keys_are_omitted() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;

    let [one, two, three] = [0, 1, 2].map(|node| &cluster.nodes[node]);
    seed_locks(&cluster.nodes[..2], "two", 1);
    seed_locks(&cluster.nodes[1..], "leftover", 1);
    one.cli(&["SET", "lock:leftover1", "somebody else's", "PX", "290000"]);
    two.cli(&["DEL", "lock:leftover1"]);

    // Another library's lock, and an application's key without an expiry.
    for node in &cluster.nodes {
        node.cli(&["SET", "lock:foreign", "pass;word", "PX", "290000"]);
        node.cli(&["SET", "lock:settings", "x"]);
        node.cli(&["LPUSH", "lock:list", "x"]);
        node.cli(&["SET", "lock:", "x"]);
        node.cli(&["SET", "lock:two\nlines", "x"]);
        node.cli(&["SET", "elsewhere", "x"]);
    }

    let locks = page(&mut client, "", 0, "").await.locks;
    assert_eq!(names(&locks), ["foreign", "two1"]);
    assert_eq!(locks[0].owner, "");
    assert_eq!(locks[0].nodes, 3);
    assert!(std_duration(locks[0].time_left) > Duration::from_secs(60), "{:?}", locks[0]);
    assert_eq!(locks[1].nodes, 2);

    // An unresponsive node may hold any lock, so a single other copy is enough to list it.
    one.pause();
    let locks = page(&mut client, "", 0, "").await.locks;
    assert_eq!(names(&locks), ["foreign", "leftover1", "two1"]);
    assert_eq!(locks.iter().map(|lock| lock.nodes).collect::<Vec<_>>(), [2, 1, 1]);
    let left = std_duration(locks[2].time_left);
    assert!(left > Duration::from_secs(60) && left < Duration::from_secs(600), "{left:?}");

    three.pause();
    let request = ListRequest::default();
    let status = client.list(request).await.unwrap_err();
    assert_unavailable(&status, &["2 of 3", &one.address(), &three.address(), "timeout"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_listed_after_a_node_loses_it() {
    // An empty key prefix disables resync, so the restarted node stays quarantined.
    let flags = ["--nodes-key-prefix", ""];
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().flags(&flags).start().await;
    let mut client = proxy.client().await;
    seed_locks(&cluster.nodes[..2], "a", 1);

    // The lock's holder is unaware of the data loss and still relies on the lock.
    cluster.nodes[1].restart_empty();
    until("the node without a vote", || async {
        let nodes = proxy.nodes().await;
        let connected =
            nodes.nodes[1].restarts == 1 && nodes.nodes[1].detail.contains("quarantined");
        (connected && nodes.voting == 2).then_some(())
    })
    .await;

    let locks = page(&mut client, "lock:", 0, "").await.locks;
    assert_eq!(names(&locks), ["lock:a1"]);
    assert_eq!(locks[0].nodes, 1);
    assert_contains(&run(&proxy, &["list", "lock:"]).stdout, &["lock:a1", "1 lock"]);

    // The node without a vote must not complete the quorum, in either order of listing.
    cluster.nodes[0].kill();
    for unordered in [false, true] {
        let status = client
            .list(ListRequest { prefix: "lock:".to_owned(), unordered, ..Default::default() })
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    }

    until("`top` to report too few voters", async || {
        let output = run(&proxy, &["top", "--prefix", "lock:"]).stdout;
        assert!(!output.contains("No lock is held"), "{output}");
        output.contains("Too few nodes can vote").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_prefix_or_page_token_is_rejected() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut client = proxy.client().await;
    seed_locks(&cluster.nodes, "orders/", 3);

    let valid_token = page(&mut client, "orders/", 1, "").await.next_page_token;
    assert_eq!(names(&page(&mut client, "orders/", 1, &valid_token).await.locks), ["orders/2"]);

    let cases = [
        ("a\nb", String::new(), "prefix", "control"),
        (&"p".repeat(513), String::new(), "prefix", "513"),
        ("", valid_token[1..].to_owned(), "page_token", "truncated or modified"),
        ("", "?".to_owned(), "page_token", "truncated or modified"),
        ("users/", valid_token, "page_token", "\"users/\""),
    ];
    for (prefix, page_token, field, fragment) in cases {
        let request =
            ListRequest { prefix: prefix.to_owned(), page_token, ..ListRequest::default() };
        let status = client.list(request).await.unwrap_err();

        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        let violations = status.get_details_bad_request().unwrap().field_violations;
        assert_eq!(
            violations.iter().map(|violation| violation.field.as_str()).collect::<Vec<_>>(),
            [field]
        );
        assert_contains(status.message(), &[field, fragment]);
    }

    assert_eq!(all_names(&mut client, &"p".repeat(512)).await, Vec::<String>::new());
    assert_eq!(all_names(&mut client, "redlockd:").await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn large_scan_is_incremental_and_does_not_block_other_requests() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    seed_locks(&cluster.nodes, "orders/", 20_000);

    let calls = || {
        cluster
            .nodes
            .iter()
            .map(|node| ["scan", "evalsha"].map(|command| node.command_count(command)))
    };
    let before: Vec<[u64; 2]> = calls().collect();
    assert_eq!(page(&mut client, "", 1_000, "").await.locks.len(), 1_000);

    for ([scans, calls], [scans_before, calls_before]) in calls().zip(before) {
        let steps = scans - scans_before;
        let calls = calls - calls_before;
        // Each step scans about 200 keys, slightly more if a hash bucket holds several.
        assert!((80..=110).contains(&steps), "{steps} steps");
        assert!(calls >= steps, "{steps} steps in {calls} calls");
    }

    let list = tokio::spawn({
        let mut client = client.clone();
        async move { page(&mut client, "", 1_000, "").await }
    });
    let mut acquired = 0;
    while !list.is_finished() {
        acquired += 1;
        // These names sort after the page, so they do not change it.
        let held = granted(&mut client, request_for(&format!("users/{acquired}"))).await;
        assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    }

    assert_eq!(list.await.unwrap().locks.len(), 1_000);
    assert!(acquired > 5, "{acquired} locks were taken while the list was made");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_list_requests_are_limited() {
    let flags = ["--nodes-timeout", "60s"];
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().flags(&flags).start().await;
    let client = proxy.client().await;
    seed_locks(&cluster.nodes, "a", 1);
    cluster.nodes[..2].iter().for_each(Redis::pause);

    let wait_for_inflight = |count| proxy.wait_for_metric("redlock_inflight_requests", count);
    let list = || {
        let mut client = client.clone();
        tokio::spawn(async move { page(&mut client, "", 0, "").await })
    };
    let lists = [list(), list(), list(), list()];
    wait_for_inflight(4).await;

    let status = client.clone().list(ListRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert!(status.get_details_retry_info().unwrap().retry_delay.unwrap() > Duration::ZERO);
    assert_contains(status.message(), &["4 concurrent List requests"]);

    // A cancelled or timed-out request frees its permit.
    lists[0].abort();
    wait_for_inflight(3).await;
    let mut request = Request::new(ListRequest::default());
    request.set_timeout(Duration::from_millis(300));
    let status = client.clone().list(request).await.unwrap_err();
    assert_matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled, "{status:?}");
    wait_for_inflight(3).await;

    let last = list();
    wait_for_inflight(4).await;

    cluster.nodes[..2].iter().for_each(Redis::resume);
    assert_eq!(last.await.unwrap().locks.len(), 1);
    for list in lists.into_iter().skip(1) {
        assert_eq!(list.await.unwrap().locks.len(), 1);
    }

    assert_eq!(proxy.metric("redlock_requests_total{rpc=\"List\",outcome=\"ok\"}").await, 4.0);
    assert_eq!(
        proxy.metric("redlock_requests_total{rpc=\"List\",outcome=\"resource_exhausted\"}").await,
        1.0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_filter_skips_pages_of_other_owners() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    seed_locks(&cluster.nodes, "a/", 300);
    assert_eq!(run(&proxy, &["acquire", "z", "--owner", "bob", "--ttl", "4m"]).code, 0);

    let request = ListRequest { owner: "bob".to_owned(), ..Default::default() };
    let page = client.list(request).await.unwrap().into_inner();
    assert_eq!(names(&page.locks), ["z"]);
    assert_eq!(page.next_page_token, "");

    assert_contains(&run(&proxy, &["list", "--owner", "ann"]).stdout, &["300 locks"]);
}
