//! Tests semaphores, which admit a fixed number of holders per name (see `docs/lock-types.md`).

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::get_response::State;
use redlockd::proto::{self, AcquireRequest, GetRequest};

use crate::support::*;

fn semaphore_request(slots: u32, name: &str) -> AcquireRequest {
    AcquireRequest { slots, ..request_for(name) }
}

async fn release_at(proxy: &Proxy, lock_id: &str) -> proto::ReleaseOutcome {
    release(&mut proxy.client().await, lock_id).await
}

#[tokio::test]
async fn semaphore_admits_one_holder_per_slot() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    let mut other_client = other.client().await;

    let mut leases = Vec::new();
    for ttl in [200, 100, 200] {
        let request = AcquireRequest { ttl: seconds(ttl), ..semaphore_request(3, "pool") };
        leases.push(granted(&mut client, request).await);
    }
    leases.sort_by_key(|lease| lease.slot);
    assert_eq!(leases.iter().map(|lease| lease.slot).collect::<Vec<_>>(), [0, 1, 2]);

    let refused = contended(&mut other_client, semaphore_request(3, "pool")).await;
    assert!(
        std_duration(refused.retry_after) <= Duration::from_secs(100),
        "the first of them ends: {refused:?}"
    );

    // A mutex on the name is a semaphore of one, and a slot is a lock by its own name.
    contended(&mut other_client, request_for("pool")).await;
    contended(&mut other_client, request_for("pool#2")).await;
    assert_eq!(
        granted(&mut other_client, semaphore_request(4, "pool")).await.slot,
        3,
        "a greater number counts at once"
    );

    let get = |slots| GetRequest { name: "pool".to_owned(), slots };
    let response = other_client.get(get(5)).await.unwrap().into_inner();
    assert_matches!(response.state, Some(State::Free(_)));
    assert_eq!(response.holders.iter().map(|holder| holder.slot).collect::<Vec<_>>(), [0, 1, 2, 3]);
    assert_matches!(
        other_client.get(get(4)).await.unwrap().into_inner().state,
        Some(State::Held(_))
    );

    assert_eq!(release_at(&other, &leases[1].lock_id).await, proto::ReleaseOutcome::Released);
    let renewed = renew(&mut client, &leases[2].lock_id, seconds(200)).await;
    assert_matches!(renewed, proto::renew_response::Outcome::Renewed(_));
    assert_eq!(
        granted(&mut client, semaphore_request(3, "pool")).await.slot,
        1,
        "the only one that is free"
    );
}

/// Covers releases at the waiter's proxy and at another proxy.
#[tokio::test]
async fn waiter_gets_any_released_slot() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;

    let long = |slots| AcquireRequest { ttl: seconds(200), ..semaphore_request(slots, "pool") };
    let mut held = Vec::new();
    for _ in 0..8 {
        held.push(granted(&mut client, long(8)).await);
    }

    for releasing_proxy in [&proxy, &other, &proxy, &other] {
        let mut waiter = proxy.client().await;
        let waiting = tokio::spawn(async move {
            let request = AcquireRequest { wait: seconds(100), ..long(8) };
            waiter.acquire(request).await.unwrap().into_inner().outcome.unwrap()
        });
        until("a queued waiter", || async {
            (get(&mut client.clone(), "pool").await.waiters == 1).then_some(())
        })
        .await;

        let freed = held.remove(3);
        assert_eq!(
            release_at(releasing_proxy, &freed.lock_id).await,
            proto::ReleaseOutcome::Released
        );
        let Outcome::Granted(next) = waiting.await.unwrap() else { panic!("the wait ended") };
        assert_eq!(next.slot, freed.slot);
        held.push(next);
    }
}

/// Simulates a lost response. The retry must not take a second slot that has become free meanwhile.
#[tokio::test]
async fn retry_keeps_its_slot_when_another_is_free() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let request = |id: u8, attempt| AcquireRequest {
        request_id: vec![id; 16].into(),
        attempt,
        ..semaphore_request(2, "pool")
    };

    for (round, wait) in [(0, None), (1, seconds(5))] {
        let other = granted(&mut client, request(round, 1)).await;
        let ours = granted(&mut client, request(round + 10, 1)).await;
        assert_eq!(ours.slot, 1 - other.slot);

        assert_eq!(release_at(proxy, &other.lock_id).await, proto::ReleaseOutcome::Released);
        let retry = granted(&mut client, AcquireRequest { wait, ..request(round + 10, 2) }).await;
        assert_eq!(retry.slot, ours.slot);
        assert_eq!(release_at(proxy, &retry.lock_id).await, proto::ReleaseOutcome::Released);
    }

    let get = GetRequest { name: "pool".to_owned(), slots: 2 };
    assert_eq!(client.get(get).await.unwrap().into_inner().holders, []);
}

/// Forty clients send one request each through two proxies. A client that loses the race for one
/// slot must find another.
#[tokio::test]
async fn concurrent_callers_fill_every_slot() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];

    let callers = join_all((0..40).map(|caller| proxies[caller % 2].client())).await;
    let acquires = callers.into_iter().map(|mut client| async move {
        let request =
            AcquireRequest { ttl: seconds(200), wait: seconds(5), ..semaphore_request(25, "pool") };
        match client.acquire(request).await.unwrap().into_inner().outcome.unwrap() {
            Outcome::Granted(granted) => Some(granted.slot),
            Outcome::Contended(_) => None,
        }
    });

    let slots: Vec<u32> = join_all(acquires).await.into_iter().flatten().collect();
    assert_eq!(slots.iter().copied().collect::<BTreeSet<_>>(), (0..25).collect());
    assert_eq!(slots.len(), 25, "no slot has two holders");
}

#[tokio::test]
async fn a_retry_takes_the_slot_of_its_first_attempt() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;

    for name in 0..10_u8 {
        let attempt = |attempt| AcquireRequest {
            request_id: vec![name; 16].into(),
            attempt,
            ..semaphore_request(3, &format!("pool/{name}"))
        };
        let first = granted(&mut client, attempt(1)).await;
        let second = granted(&mut client, attempt(2)).await;
        assert_eq!(first.slot, second.slot);
        assert_eq!(
            release_at(&deployment.proxy, &first.lock_id).await,
            proto::ReleaseOutcome::NotHeld
        );
    }
}

#[tokio::test]
async fn too_many_slots_or_too_long_a_name_is_rejected() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;

    let long = "x".repeat(509);
    for (request, field) in
        [(semaphore_request(1_001, "a"), "slots"), (semaphore_request(2, &long), "name")]
    {
        let status = client.acquire(request).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        assert!(status.message().contains(field), "{}", status.message());
    }

    granted(&mut client, semaphore_request(1, &long)).await;
    granted(&mut client, semaphore_request(1_000, &long[1..])).await;
}

#[tokio::test]
async fn cli_acquires_and_shows_semaphore_slots() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let run = |args: &[&str]| run(&deployment.proxy, args);

    let acquired = run(&["acquire", "--slots", "2", "--ttl", "200s", "job"]);
    assert!(acquired.stdout.contains("  slot           "), "{}", acquired.stdout);

    let output = redlockd()
        .args(["run", "--server", &deployment.proxy.url(), "--slots", "2", "-n", "job"])
        .args(["--", "sh", "-c", "echo $REDLOCK_SLOT"])
        .output()
        .unwrap();
    let slot = String::from_utf8(output.stdout).unwrap();
    assert!(["0\n", "1\n"].contains(&&*slot), "{slot:?}");
    assert!(!acquired.stdout.contains(&format!("slot           {slot}")), "{slot:?}");

    for wrong in ["0", "1001", "many"] {
        assert_eq!(run(&["get", "--slots", wrong, "job"]).code, 64, "{wrong}");
    }

    let response = run(&["get", "--slots", "2", "job"]).stdout;
    assert!(response.starts_with("free: job, 1 of 2 semaphore slots are taken\n"), "{response}");
}
