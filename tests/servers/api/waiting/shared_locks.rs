//! Tests shared (read) locks and downgrades (see `docs/lock-types.md`).

use std::assert_matches;
use std::time::Duration;

use redlockd::proto::get_response::State;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::renew_response::Outcome as Renewal;
use redlockd::proto::{
    AcquireRequest, ListRequest, LockMode, ReleaseOutcome, ReleaseRequest, RenewRequest,
    RevokeRequest,
};
use tonic::Code;
use tonic::transport::Channel;

use crate::support::*;

fn long_request(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: seconds(200), ..request_for(name) }
}

fn shared(name: &str) -> AcquireRequest {
    AcquireRequest { mode: LockMode::Shared.into(), ..long_request(name) }
}

#[tokio::test]
async fn shared_and_exclusive_holders_exclude_each_other() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    let mut other_client = other.client().await;

    let first =
        granted(&mut client, AcquireRequest { owner: "ann".to_owned(), ..shared("config") }).await;
    let second = granted(
        &mut other_client,
        AcquireRequest { ttl: seconds(250), owner: "bob".to_owned(), ..shared("config") },
    )
    .await;

    // A grant needs only a quorum, but the counts below cover every node.
    proxy.idle().await;
    other.idle().await;
    let refused = contended(&mut client, request_for("config")).await;
    assert_eq!(refused.holders, 2);
    assert_eq!(refused.owner, "bob", "the holder whose lease ends last");

    let response = get(&mut other_client, "config").await;
    let Some(State::Held(holder)) = response.state else { panic!("{response:?}") };
    assert_eq!(holder.holders, 2);
    assert_eq!(holder.mode(), LockMode::Shared);
    assert_eq!(
        response.holders.iter().map(|holder| &*holder.owner).collect::<Vec<_>>(),
        ["bob", "ann"]
    );

    let listed = client.list(ListRequest::default()).await.unwrap().into_inner().locks;
    assert_eq!(
        listed.iter().map(|lock| (&*lock.name, lock.holders, lock.nodes)).collect::<Vec<_>>(),
        [("config", 2, 3)]
    );

    assert_matches!(
        renew(&mut other_client, &first.lock_id, seconds(300)).await,
        Renewal::Renewed(_)
    );
    for lock_id in [&second.lock_id, &first.lock_id] {
        contended(&mut client, request_for("config")).await;
        assert_eq!(release(&mut client, lock_id).await, ReleaseOutcome::Released);
        assert_eq!(release(&mut client, lock_id).await, ReleaseOutcome::NotHeld);
    }

    let exclusive = granted(&mut client, long_request("config")).await;
    assert!(token(&exclusive) > token(&first).max(token(&second)));
    assert_eq!(contended(&mut other_client, shared("config")).await.holders, 0);
}

#[tokio::test]
async fn downgrade_admits_readers_but_no_writer() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    let mut other_client = other.client().await;
    let exclusive = granted(&mut client, long_request("config")).await;

    let spawn_waiter = |request: AcquireRequest, mut client: LockServiceClient<Channel>| {
        let request = AcquireRequest { wait: seconds(100), ..request };
        tokio::spawn(async move { granted(&mut client, request).await })
    };
    let wait_for_waiter = async |proxy: &Proxy| {
        until("a queued waiter", || async {
            (get(&mut proxy.client().await, "config").await.waiters == 1).then_some(())
        })
        .await;
    };

    // The reader must be first, because a waiting writer blocks newer readers. The nodes compare
    // waiting times, so the pause gives the reader a lead that covers the delay of a request.
    let reader = spawn_waiter(shared("config"), other.client().await);
    wait_for_waiter(&other).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let writer = spawn_waiter(long_request("config"), proxy.client().await);
    wait_for_waiter(&proxy).await;

    let renewal =
        RenewRequest { lock_id: exclusive.lock_id.clone(), ttl: seconds(200), downgrade: true };
    for _ in 0..2 {
        // Repeating the downgrade with the same lock ID succeeds.
        let renewed = other_client.renew(renewal.clone()).await.unwrap().into_inner().outcome;
        assert_matches!(renewed, Some(Renewal::Renewed(_)));
    }

    let reader = reader.await.unwrap();
    assert!(!writer.is_finished());
    assert!(is_held(&mut client, &exclusive.lock_id).await);

    let already_shared = RenewRequest { lock_id: reader.lock_id.clone(), ..renewal };
    assert_eq!(client.renew(already_shared).await.unwrap_err().code(), Code::FailedPrecondition);

    for lock_id in [&reader.lock_id, &exclusive.lock_id] {
        assert!(!writer.is_finished());
        assert_eq!(release(&mut client, lock_id).await, ReleaseOutcome::Released);
    }
    assert!(token(&writer.await.unwrap()) > token(&reader));
}

/// After a downgrade, the lock ID still describes an exclusive lease. A release with `keep_for`
/// must free the lock anyway.
#[tokio::test]
async fn downgraded_lease_has_no_minimum_hold() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;
    let lease =
        granted(&mut client, AcquireRequest { ttl: seconds(200), ..request_for("config") }).await;

    let downgrade_request =
        RenewRequest { lock_id: lease.lock_id.clone(), ttl: seconds(200), downgrade: true };
    client.renew(downgrade_request).await.unwrap();

    let release = ReleaseRequest { lock_id: lease.lock_id, keep_for: seconds(100) };
    assert_eq!(
        client.release(release).await.unwrap().into_inner().outcome(),
        ReleaseOutcome::Released
    );
    granted(&mut client, request_for("config")).await;
}

#[tokio::test]
async fn continuous_readers_do_not_starve_a_writer() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];

    let mut readers = tokio::task::JoinSet::new();
    for number in 0..6 {
        let mut client = proxies[number % 2].client().await;
        readers.spawn(async move {
            loop {
                let lease =
                    granted(&mut client, AcquireRequest { wait: seconds(100), ..shared("config") })
                        .await;
                tokio::time::sleep(Duration::from_millis(20 + 10 * number as u64)).await;
                release(&mut client, &lease.lock_id).await;
            }
        });
    }

    for proxy in proxies.iter().cycle().take(6) {
        let mut client = proxy.client().await;
        let lease =
            granted(&mut client, AcquireRequest { wait: seconds(100), ..long_request("config") })
                .await;
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
    }
    assert!(readers.try_join_next().is_none(), "the readers still run");
}

#[tokio::test]
async fn revoke_targets_one_or_all_shared_holders() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;
    let mut operator = OperatorServiceClient::connect(deployment.proxy.url()).await.unwrap();

    let mut leases = Vec::new();
    for owner in ["ann", "bob", "cat"] {
        let request = AcquireRequest { owner: owner.to_owned(), ..shared("config") };
        leases.push(granted(&mut client, request).await);
    }

    let holders = get(&mut client, "config").await.holders;
    let bob = holders.iter().find(|holder| holder.owner == "bob").unwrap().lease.clone();
    let revoke = |if_lease: String| RevokeRequest {
        name: "config".to_owned(),
        reason: "test".to_owned(),
        if_lease,
        now: false,
    };

    operator.revoke(revoke(bob)).await.unwrap();
    let mut outcomes = Vec::new();
    for lease in &leases {
        outcomes.push(renew(&mut client, &lease.lock_id, seconds(300)).await);
    }
    assert_matches!(&outcomes[..], [Renewal::Renewed(_), Renewal::Lost(lost), Renewal::Renewed(_)] if lost.revoked,
        "{outcomes:?}");

    operator.revoke(revoke(String::new())).await.unwrap();
    for lease in &leases {
        let outcome = renew(&mut client, &lease.lock_id, seconds(300)).await;
        assert_matches!(&outcome, Renewal::Lost(lost) if lost.revoked);
        contended(&mut client, request_for("config")).await;
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
    }
    granted(&mut client, request_for("config")).await;
}

#[tokio::test]
async fn shared_mode_rejects_slots_and_keep_for() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;

    let status = client.acquire(AcquireRequest { slots: 2, ..shared("a") }).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_contains(status.message(), &["slots", "LOCK_MODE_SHARED"]);

    let lease = granted(&mut client, shared("a")).await;
    let kept = ReleaseRequest { lock_id: lease.lock_id, keep_for: seconds(5) };
    let status = client.release(kept).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    assert_contains(status.message(), &["keep_for"]);
}

#[tokio::test]
async fn cli_acquires_and_shows_shared_locks() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let run = |args: &[&str]| run(proxy, args);

    let acquired = run(&["acquire", "-q", "--shared", "--owner", "ann", "--ttl", "200s", "config"]);
    let shared_run = ["run", "--server", &proxy.url(), "--shared", "-n", "config", "--", "true"];
    assert_eq!(redlockd().args(shared_run).status().unwrap().code(), Some(0));
    let exclusive = ["run", "--server", &proxy.url(), "-n", "config", "--", "true"];
    assert_eq!(redlockd().args(exclusive).status().unwrap().code(), Some(1));

    let response = run(&["get", "config"]).stdout;
    assert!(response.starts_with("held: config, shared by 1\n  ann "), "{response}");
    assert_eq!(run(&["release", acquired.stdout.trim()]).code, 0);

    let acquired = run(&["acquire", "-q", "--ttl", "200s", "config"]);
    assert_eq!(run(&["renew", "--downgrade", "--ttl", "200s", acquired.stdout.trim()]).code, 0);
    assert_eq!(redlockd().args(shared_run).status().unwrap().code(), Some(0));

    assert_eq!(run(&["acquire", "--shared", "--slots", "2", "a"]).code, 64);
}
