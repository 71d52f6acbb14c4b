//! Tests that a multi-threaded proxy behaves as a single proxy, whichever thread accepts a
//! connection.

use super::*;

const THREADS: [&str; 2] = ["--threads", "3"];

#[tokio::test]
async fn shards_have_separate_connections_but_share_lock_state() {
    let Deployment { cluster, proxy } =
        Deployment::nodes(3).patient().flags(&THREADS).start().await;

    // Expect one connection per thread, plus that of `redis-cli`.
    until("a connection per thread", || async {
        (cluster.nodes[0].info("connected_clients") == "4").then_some(())
    })
    .await;

    let mut tokens = Vec::new();
    for number in 10..30 {
        let request =
            proto::AcquireRequest { ttl: seconds(280), ..request_for(&format!("job/{number}")) };
        tokens.push(Some(token(&granted(&mut proxy.client().await, request).await)));
    }

    let listed =
        proxy.client().await.list(ListRequest::default()).await.unwrap().into_inner().locks;
    assert_eq!(listed.iter().map(|lock| lock.fencing_token).collect::<Vec<_>>(), tokens);
    let history = run(&proxy, &["history", "--prefix", "job/", "-o", "json"]).stdout;
    assert_eq!(history.matches("granted").count(), 20);
    assert_eq!(proxy.nodes().await.nodes.len(), 3);
}

#[tokio::test]
async fn shards_share_one_wait_queue_and_its_limit() {
    let limit = ["--limits-max-waiters-per-name", "6"];
    let deployment = Deployment::nodes(3).patient().flags(&THREADS).flags(&limit).start().await;
    let proxy = &deployment.proxy;
    let request = proto::AcquireRequest { ttl: seconds(280), ..request_for("a") };
    let mut held = granted(&mut proxy.client().await, request).await;

    let mut waiters = Vec::new();
    for count in 1..=6 {
        let mut client = proxy.client().await;
        waiters.push(tokio::spawn(async move { granted(&mut client, waiting_request("a")).await }));
        proxy.wait_for_metric("redlock_waiters", count).await;
    }

    let refused = acquire_error(&mut proxy.client().await, waiting_request("a")).await;
    assert_eq!(refused.code(), Code::ResourceExhausted);

    for waiter in waiters {
        release(&mut proxy.client().await, &held.lock_id).await;
        let next = waiter.await.unwrap();
        assert!(token(&next) > token(&held), "waiters are granted in arrival order");
        held = next;
    }
}
