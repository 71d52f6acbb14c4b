//! Tests migrating a prefix between groups while its locks are held.

use std::assert_matches;
use std::time::Duration;

use super::*;
use crate::support::batches::{acquire_call, call_batch, grant_of};

/// Starts migrating the prefix `eu/` to the group `to`.
async fn start_migration(proxy: &Proxy, to: &str) {
    let mut operator = OperatorServiceClient::new(proxy.channel().await);
    let request =
        MoveNamesRequest { prefix: "eu/".to_owned(), group: to.to_owned(), ..Default::default() };
    operator.move_names(request).await.unwrap();
}

async fn is_migrated_to(proxy: &Proxy, to: &str) -> bool {
    let routes = proxy.nodes().await.routes;
    routes
        .iter()
        .any(|route| route.prefix == "eu/" && route.group == to && route.moves_to.is_empty())
}

/// Asserts that `name` is held. On a busy machine, the freeze of a migration can outlast a request.
async fn assert_contended_outside_the_freeze(proxy: &Proxy, name: &str) {
    let outcome = until("the end of the freeze", async || {
        match proxy.client().await.acquire(request_for(name)).await {
            Ok(response) => response.into_inner().outcome,
            Err(status) => {
                assert_contains(status.message(), &["migrating"]);
                None
            }
        }
    })
    .await;
    assert_matches!(outcome, proto::acquire_response::Outcome::Contended(_));
}

#[tokio::test]
async fn migration_loses_no_lease_and_tokens_keep_increasing() {
    let groups = TwoGroups::with_added_group(&SHORT_TTL).await;
    let proxy = groups.start_proxy(&[]).await;
    let other = groups.start_proxy(&[]).await;
    let mut client = proxy.client().await;
    let old = granted(&mut client, request_for("eu/held")).await;
    let mut last = token(&granted(&mut client, request_for("eu/token")).await);
    assert_eq!(distinct_keys(&groups.eu), [""; 0]);

    start_migration(&proxy, "eu").await;
    // Wait out the brief pause in grants at the start of the migration.
    for proxy in [&proxy, &other] {
        let first = granted(&mut proxy.client().await, waiting_request("eu/first")).await;
        release(&mut client, &first.lock_id).await;
    }

    let mut rounds = 0;
    while !is_migrated_to(&other, "eu").await {
        rounds += 1;
        let renewed = renew(&mut client, &old.lock_id, None).await;
        assert_matches!(renewed, proto::renew_response::Outcome::Renewed(_));
        // Nobody else gets it, at either proxy.
        for proxy in [&proxy, &other] {
            assert_contended_outside_the_freeze(proxy, "eu/held").await;
        }

        let name = format!("eu/{rounds}");
        let lease = granted(&mut other.client().await, waiting_request(&name)).await;
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(rounds > 1, "a migration lasts as long as the longest lease");

    until("the new route at the first proxy", || async {
        is_migrated_to(&proxy, "eu").await.then_some(())
    })
    .await;
    assert_contended_outside_the_freeze(&proxy, "eu/held").await;
    assert!(distinct_keys(&groups.eu).contains(&"lock:eu/held".to_owned()));

    let next = granted(&mut client, waiting_request("eu/token")).await;
    assert!(token(&next) > last, "{} after {last}", token(&next));
    last = token(&next);
    assert_eq!(release(&mut client, &old.lock_id).await, ReleaseOutcome::Released);
    assert_eq!(release(&mut client, &next.lock_id).await, ReleaseOutcome::Released);
    groups.eu.wait_for_no_keys().await;

    // Migrate back.
    assert_contains(
        &run(&other, &["groups", "move", "eu/", "default"]).stdout,
        &["are in group default"],
    );
    let mut client = proxy.client().await;
    until("the prefix to return", || async {
        is_migrated_to(&proxy, "default").await.then_some(())
    })
    .await;
    assert!(token(&granted(&mut client, waiting_request("eu/token")).await) > last);
}

#[tokio::test]
async fn waiters_watches_and_multi_key_leases_survive_a_migration() {
    use proto::WatchEventKind as Kind;

    let groups = TwoGroups::with_added_group(&SHORT_TTL).await;
    let proxy = groups.start_proxy(&[]).await;
    let holder = redlockd::client::Client::connect([proxy.url()]).await.unwrap();
    let lease = holder.lock("a").and("eu/1").ttl(Duration::from_secs(9)).acquire().await.unwrap();

    let mut client = proxy.client().await;
    let mut waiter = proxy.client().await;
    let waiter = tokio::spawn(async move { granted(&mut waiter, waiting_request("eu/1")).await });
    proxy.wait_for_metric("redlock_waiters", 1).await;

    let scope = Some(proto::watch_request::Scope::Name("eu/1".to_owned()));
    let mut events = client.watch(proto::WatchRequest { scope }).await.unwrap().into_inner();
    let mut next = async || {
        tokio::time::timeout(TEST_TIMEOUT, events.message())
            .await
            .expect("an event")
            .unwrap()
            .unwrap()
    };

    start_migration(&proxy, "eu").await;
    while !next().await.detail.contains("migrated to another group") {}
    while next().await.kind() != Kind::Complete {}
    assert!(is_migrated_to(&proxy, "eu").await);
    assert!(lease.is_valid());
    assert!(!waiter.is_finished());

    assert_eq!(lease.release().await, Ok(redlockd::client::Released::Freed));
    waiter.await.unwrap();
    while ![Kind::Granted, Kind::HandedOver].contains(&next().await.kind()) {}
    holder.shutdown().await;
}

#[tokio::test]
async fn a_batched_acquire_does_not_pass_a_waiter_during_a_migration() {
    let groups = TwoGroups::with_added_group(&[]).await;
    let proxy = groups.start_proxy(&[]).await;
    start_migration(&proxy, "eu").await;

    let request =
        |slots| proto::AcquireRequest { slots, ttl: seconds(280), ..waiting_request("eu/1") };
    let mut client = proxy.client().await;
    granted(&mut client, request(1)).await;

    // The waiter accepts only slot 0, so slot 1 stays free while the queue is not empty.
    let waiter = tokio::spawn(async move { granted(&mut client, request(1)).await });
    proxy.wait_for_metric("redlock_waiters", 1).await;

    let results = call_batch(&proxy, vec![acquire_call(request(2))]).await.unwrap();
    assert_matches!(results[..], [proto::call_result::Outcome::MustQueue(_)], "{results:?}");

    let without_wait = proto::AcquireRequest { wait: None, ..request(2) };
    let results = call_batch(&proxy, vec![acquire_call(without_wait)]).await.unwrap();
    assert!(grant_of(&results[0]).is_some(), "{results:?}");

    assert!(!is_migrated_to(&proxy, "eu").await);
    waiter.abort();
}

#[tokio::test]
async fn an_operator_aborts_a_migration_without_losing_a_lease() {
    let groups = TwoGroups::with_added_group(&[]).await;
    let proxy = groups.start_proxy(&[]).await;
    start_migration(&proxy, "eu").await;
    let mut client = proxy.client().await;
    let request = proto::AcquireRequest { ttl: seconds(280), ..waiting_request("eu/1") };
    let held = granted(&mut client, request).await;

    assert_contains(
        &run(&proxy, &["groups", "move", "eu/", "default"]).stdout,
        &["are in group default"],
    );
    drop(groups.eu);

    assert!(is_held(&mut client, &held.lock_id).await);
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    assert!(token(&granted(&mut client, waiting_request("eu/1")).await) > token(&held));
}

#[tokio::test]
async fn a_prefix_leaves_a_lost_group_only_by_force() {
    let groups = TwoGroups::bootstrap("\"eu/\"", &SHORT_TTL).await;
    let first = groups.start_proxy(&[]).await;
    let held = granted(&mut first.client().await, waiting_request("eu/1")).await;

    drop(first);
    drop(groups.eu);
    // The lost group has already been removed from this proxy's configuration.
    let proxy = groups.default.proxy().start().await;
    assert_contains(&run(&proxy, &["groups", "move", "eu/", "default"]).stderr, &["--force"]);

    let forced = run(&proxy, &["groups", "move", "eu/", "default", "--force"]);
    assert_contains(&forced.stdout, &["are in group default"]);
    assert_contains(&forced.stderr, &["unless group eu has a quorum, the running leases"]);

    let next = granted(&mut proxy.client().await, waiting_request("eu/1")).await;
    assert!(token(&next) > token(&held));
}
