//! Tests lease revocation by `redlockd revoke` and by `take_over` requests.

use std::time::Duration;

use redlockd::client::{Client, LossReason, Released};
use redlockd::proto;

use crate::api::session::client::RawSession;
use crate::support::*;

fn revoke(proxy: &Proxy, name: &str, args: &[&str]) -> CommandOutput {
    run(proxy, &[&["revoke", name, "--reason", "it hangs"], args].concat())
}

/// Returns the holder that `Get` reports, or `None` if the lock is free.
async fn holder(proxy: &Proxy, name: &str) -> Option<proto::Holder> {
    match get(&mut proxy.client().await, name).await.state.unwrap() {
        proto::get_response::State::Held(holder) => Some(holder),
        proto::get_response::State::Free(_) => None,
    }
}

async fn connect(proxy: &Proxy) -> Client {
    Client::builder([proxy.url()]).connect().await.unwrap()
}

#[tokio::test]
async fn holder_is_notified_immediately_and_waiter_acquires_after_release() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other_proxy = cluster.proxy().start().await;
    let ann = connect(&proxy).await;
    let bob = connect(&other_proxy).await;

    let lease = ann.lock("a").owner("ann").ttl(Duration::from_secs(60)).acquire().await.unwrap();
    let waiter = tokio::spawn(async move {
        let lease = bob.lock("a").owner("bob").wait(Duration::from_secs(50)).acquire().await;
        (bob, lease)
    });
    let current = holder(&other_proxy, "a").await.unwrap();
    assert!(!current.revoked);
    assert_eq!(current.lease.len(), 16);

    let other = revoke(&proxy, "a", &["--lease", "0123456789abcdef"]);
    assert_eq!(other.code, 1, "{}", other.stderr);
    assert_contains(&other.stderr, &["another lease", &current.lease, "ann", "nothing was done"]);

    let output = revoke(&proxy, "a", &["--lease", &current.lease]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert_contains(&output.stdout, &["revoked", "ann", "free in"]);

    let lost = tokio::time::timeout(TEST_TIMEOUT, lease.lost())
        .await
        .expect("long before the next renewal");
    assert_eq!(lost.reason, LossReason::Revoked);
    assert_contains(&lost.detail, &["revoked", "it hangs"]);

    let current = holder(&other_proxy, "a").await.expect("it is still held");
    assert!(current.revoked);
    assert_eq!(current.owner, "ann");
    let again = revoke(&other_proxy, "a", &["--lease", &current.lease]);
    assert_eq!(again.code, 0, "the same lease is found again: {}", again.stderr);
    assert!(!waiter.is_finished(), "there are never two holders");

    assert_eq!(lease.release().await.unwrap(), Released::Freed);
    let (bob, next) = waiter.await.unwrap();
    let next = next.unwrap();
    assert_eq!(holder(&proxy, "a").await.unwrap().owner, "bob");
    next.release().await.unwrap();

    assert_eq!(revoke(&proxy, "a", &[]).code, 1, "it is free");
    assert_eq!(proxy.metric(r#"redlock_leases_lost_total{reason="revoked"}"#).await, 1.0);
    ann.shutdown().await;
    bob.shutdown().await;
}

/// The commands block the test's thread, so the client needs another one for its keep-alives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_at_another_proxy_is_notified_at_its_next_renewal() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other_proxy = cluster.proxy().start().await;

    let client = connect(&other_proxy).await;
    let lease = client.lock("a").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let unary = run(&other_proxy, &["acquire", "b", "-q", "--ttl", "1m"]);
    let lock_id = unary.stdout.trim();

    assert_eq!(revoke(&proxy, "a", &[]).code, 0);
    assert_eq!(revoke(&proxy, "b", &[]).code, 0);

    let lost =
        tokio::time::timeout(TEST_TIMEOUT, lease.lost()).await.expect("after a third of its TTL");
    assert_eq!(lost.reason, LossReason::Revoked, "{lost}");
    drop(lease);
    client.shutdown().await;

    let renewed = run(&other_proxy, &["renew", lock_id, "-o", "json"]);
    assert_eq!(renewed.code, 1, "{}", renewed.stderr);
    let response: serde_json::Value = serde_json::from_str(&renewed.stdout).unwrap();
    assert_eq!(response["revoked"], true);
    // With zero validity, the holder would still be stopping when the next holder starts.
    assert!(
        response["validity_ms"].as_u64().is_some_and(|left| left > 10_000),
        "it has time to stop: {response}"
    );

    let released = run(&other_proxy, &["release", lock_id, "-o", "json"]);
    assert_eq!(released.code, 0, "the holder can release a revoked lease");
    assert!(holder(&proxy, "b").await.is_none());
}

#[tokio::test]
async fn revoke_now_frees_the_lock_immediately() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let acquire = || run(&proxy, &["acquire", "a", "--ttl", "1m"]).code;
    assert_eq!(acquire(), 0);
    assert_eq!(acquire(), 1);

    let output = revoke(&proxy, "a", &["--now"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert_contains(
        &output.stdout,
        &["free: a", "may still assume that it holds the lock for another"],
    );
    assert_eq!(acquire(), 0);

    // A lock written by another Redlock library cannot be revoked.
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["SET", "lock:b", "xyz", "PX", "60000"])));
    let output = revoke(&proxy, "b", &[]);
    assert_eq!(output.code, 1);
    assert_contains(&output.stderr, &["not written by redlockd"]);

    for (args, fragments) in [
        (["--reason", "x", "--lease", "x"], "16 hex digits"),
        (["--reason", "", "--lease", ""], "1 to 256"),
    ] {
        let output = run(&proxy, &[&["revoke", "a"][..], &args].concat());
        assert_eq!(output.code, 64, "{}", output.stderr);
        assert_contains(&output.stderr, &[fragments]);
    }
}

/// The lease must stay in place, because its client may have moved to another session and still be
/// working.
#[tokio::test]
async fn closing_a_session_does_not_release_a_lease_revoked_elsewhere() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other_proxy = cluster.proxy().start().await;
    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 200_000).await;

    let output = revoke(&other_proxy, "a", &[]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    session.close();
    while let Ok(Some(_)) = session.next().await {}
    assert!(holder(&other_proxy, "a").await.expect("it runs out").revoked);

    let outcome = release(&mut other_proxy.client().await, &held.lock_id).await;
    assert_eq!(outcome, proto::ReleaseOutcome::Released, "the holder can release a revoked lease");
    assert!(holder(&other_proxy, "a").await.is_none());
}

#[tokio::test]
async fn take_over_acquires_the_lock_after_the_holder_releases_it() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let client = connect(proxy).await;

    // A path is held together with the trees above it.
    let old =
        client.lock("//a/b").and("//a/a").ttl(Duration::from_secs(280)).acquire().await.unwrap();

    let next =
        tokio::spawn(client.lock("//a/b").owner("bob").take_over().wait(TEST_TIMEOUT).acquire());
    let lost = tokio::time::timeout(TEST_TIMEOUT, old.lost()).await.unwrap();
    assert_contains(&lost.detail, &["bob takes over"]);
    proxy.wait_for_metric("redlock_waiters", 1).await;
    assert!(!next.is_finished(), "there are never two holders");

    old.release().await.unwrap();
    next.await.unwrap().unwrap().release().await.unwrap();
    client.shutdown().await;

    let mut grpc_client = proxy.client().await;
    let request = proto::AcquireRequest {
        take_over: true,
        wait: seconds(1),
        request_id: vec![7; 16].into(),
        attempt: 1,
        ..request_for("b")
    };
    granted(&mut grpc_client, request.clone()).await;

    // A retry takes the place of its first attempt, and revokes nothing.
    granted(&mut grpc_client, proto::AcquireRequest { attempt: 2, ..request.clone() }).await;

    for invalid in [
        proto::AcquireRequest { wait: None, ..request.clone() },
        proto::AcquireRequest { slots: 2, ..request },
    ] {
        assert_contains(acquire_error(&mut grpc_client, invalid).await.message(), &["take_over"]);
    }
}

#[tokio::test]
async fn take_over_requires_the_force_permission() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = super::permissions::AccessFixture::new();
    access.write(&[("worker", "lock = [\"*\"]"), ("oncall", "lock = [\"*\"]\nforce = [\"*\"]")]);
    let proxy = access.proxy(&cluster, &[]).await;
    assert_eq!(access.run_as(&proxy, "worker", &["acquire", "a", "--ttl", "4m"]).code, 0);

    let take_over = ["acquire", "--take-over", "--wait", "100ms", "a"];
    let is_revoked = || {
        access.run_as(&proxy, "worker", &["list", "-o", "json"]).stdout.contains("\"revoked\":true")
    };
    for args in [&take_over[..], &["run", "--take-over", "a", "--", "true"]] {
        let output = access.run_as(&proxy, "worker", args);
        assert_eq!(output.code, 77, "{}", output.stderr);
        assert_contains(&output.stderr, &["force"]);
        assert!(!is_revoked());
    }

    assert_eq!(access.run_as(&proxy, "oncall", &take_over).code, 1, "its holder has minutes left");
    assert!(is_revoked());
}

#[tokio::test]
async fn a_lock_id_with_the_revoked_value_is_rejected_by_every_operation() {
    use redlockd_cluster::coordinator::lock_id::LockId;
    use redlockd_engine::lease::LeaseId;
    use tonic::Code;

    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let lease =
        granted(&mut client, proto::AcquireRequest { ttl: seconds(200), ..request_for("a") }).await;

    assert_eq!(revoke(&proxy, "a", &[]).code, 0);
    let mut id = LockId::decode(&lease.lock_id).unwrap();
    id.value = id.value.revoked(LeaseId::parse(&holder(&proxy, "a").await.unwrap().lease).unwrap());
    assert!(cluster.nodes.iter().any(|node| node.value("a") == id.value.as_str()));

    let renewal = |downgrade| proto::RenewRequest { lock_id: id.encode(), ttl: None, downgrade };
    let errors = [
        client.renew(renewal(false)).await.err(),
        client.renew(renewal(true)).await.err(),
        client.check(proto::CheckRequest { lock_id: id.encode() }).await.err(),
        client
            .release(proto::ReleaseRequest { lock_id: id.encode(), keep_for: seconds(100) })
            .await
            .err(),
        client
            .acquire(proto::AcquireRequest { while_holding: vec![id.encode()], ..request_for("b") })
            .await
            .err(),
    ];
    assert_eq!(
        errors.map(|error| error.map(|status| status.code())),
        [Some(Code::InvalidArgument); 5]
    );

    let mut session = RawSession::open(&proxy).await;
    let adoption = session.adopt(&id.encode(), 1);
    assert_eq!(session.failed(adoption).await.0, Code::InvalidArgument as i32);

    assert_eq!(release(&mut client, &lease.lock_id).await, proto::ReleaseOutcome::Released);
}

#[tokio::test]
async fn revoking_a_shared_lock_prints_every_holder() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let mut client = deployment.proxy.client().await;
    let owners = ["ann", "bob", "eve"];

    for format in ["text", "json"] {
        for owner in owners {
            let request = proto::AcquireRequest {
                owner: owner.to_owned(),
                mode: proto::LockMode::Shared.into(),
                ttl: seconds(240),
                wait: seconds(60),
                ..request_for(format)
            };
            granted(&mut client, request).await;
        }
        assert_contains(&revoke(&deployment.proxy, format, &["-o", format]).stdout, &owners);
    }
}
