//! Tests multi-key leases and subtree locks (see `docs/lock-types.md`).

use std::time::Duration;

use redlockd::proto::get_response::State;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::renew_response::Outcome as Renewal;
use redlockd::proto::{
    AcquireRequest, GetRequest, ListRequest, LockMode, ReleaseOutcome, ReleaseRequest, RenewRequest,
};
use tonic::Code;
use tonic::transport::Channel;

use crate::support::*;

fn multi_key_request(names: &[&str]) -> AcquireRequest {
    AcquireRequest {
        more_names: names[1..].iter().map(ToString::to_string).collect(),
        mode: LockMode::All.into(),
        ttl: seconds(200),
        ..request_for(names[0])
    }
}

fn subtree(name: &str) -> AcquireRequest {
    AcquireRequest { subtree: true, ..multi_key_request(&[name]) }
}

async fn names(client: &mut LockServiceClient<Channel>) -> Vec<String> {
    let listed = client.list(ListRequest::default()).await.unwrap().into_inner().locks;
    listed.into_iter().map(|lock| lock.name).collect()
}

/// Runs `work` twice with two proxies: once with the designated counter and once with the quorum
/// counter.
async fn with_either_counter<F: Future<Output = ()>>(work: impl Fn([Proxy; 2]) -> F) {
    for cluster in [Cluster::start(3).with_counter_server(), Cluster::start(3)] {
        let proxy = async || Proxy::start_all_voting(&cluster, &[]).await;
        work([proxy().await, proxy().await]).await;
    }
}

#[tokio::test]
async fn multi_key_acquire_is_atomic() {
    with_either_counter(async |[proxy, other]: [Proxy; 2]| {
        let (mut client, mut elsewhere) = (proxy.client().await, other.client().await);
        // Advance the counter of one lock, so that the two locks' tokens differ.
        for _ in 0..5 {
            let lease = granted(&mut client, request_for("c")).await;
            release(&mut client, &lease.lock_id).await;
        }
        let both = granted(&mut client, multi_key_request(&["c", "a"])).await;
        assert_eq!(names(&mut elsewhere).await, ["a", "c"]);
        for name in ["a", "c"] {
            contended(&mut elsewhere, request_for(name)).await;
        }
        assert_eq!(contended(&mut elsewhere, multi_key_request(&["d", "b", "c"])).await.name, "c");
        assert_eq!(names(&mut elsewhere).await, ["a", "c"], "nothing is left of the others");
        assert!(matches!(
            renew(&mut elsewhere, &both.lock_id, seconds(250)).await,
            Renewal::Renewed(_)
        ));
        assert!(is_held(&mut elsewhere, &both.lock_id).await);
        assert_eq!(release(&mut elsewhere, &both.lock_id).await, ReleaseOutcome::Released);
        assert_eq!(release(&mut client, &both.lock_id).await, ReleaseOutcome::NotHeld);
        assert_eq!(names(&mut client).await, [""; 0]);
        for name in ["a", "c"] {
            let later = granted(&mut elsewhere, request_for(name)).await;
            assert!(token(&later) > token(&both), "{name}");
        }
    })
    .await;
}

#[tokio::test]
async fn losing_one_key_loses_the_lease_and_keeps_the_rest_until_release() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let both = granted(&mut client, multi_key_request(&["a", "b"])).await;
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["DEL", "lock:b"])));
    assert!(matches!(renew(&mut client, &both.lock_id, seconds(200)).await, Renewal::Lost(_)));
    assert!(!is_held(&mut client, &both.lock_id).await);
    contended(&mut client, request_for("a")).await;
    assert_eq!(release(&mut client, &both.lock_id).await, ReleaseOutcome::NotHeld);
    granted(&mut client, request_for("a")).await;
}

/// Multi-key requests list the names in different orders, and compete with each other and with
/// single-lock clients through two proxies.
#[tokio::test]
async fn multi_key_waiters_do_not_starve_or_deadlock() {
    let cluster = Cluster::start(3);
    let proxies = [
        Proxy::start_all_voting(&cluster, &[]).await,
        Proxy::start_all_voting(&cluster, &[]).await,
    ];
    let mut crowd = tokio::task::JoinSet::new();
    for (number, name) in ["a", "b", "c", "a", "b", "c"].into_iter().enumerate() {
        let mut client = proxies[number % 2].client().await;
        crowd.spawn(async move {
            loop {
                let lease = granted(
                    &mut client,
                    AcquireRequest { wait: seconds(100), ..request_for(name) },
                )
                .await;
                tokio::time::sleep(Duration::from_millis(10)).await;
                release(&mut client, &lease.lock_id).await;
            }
        });
    }
    let mut together = tokio::task::JoinSet::new();
    for (number, names) in
        [["a", "b", "c"], ["c", "b", "a"], ["b", "c", "a"]].into_iter().enumerate()
    {
        let mut client = proxies[number % 2].client().await;
        together.spawn(async move {
            for _ in 0..5 {
                let lease = granted(
                    &mut client,
                    AcquireRequest { wait: seconds(100), ..multi_key_request(&names) },
                )
                .await;
                assert!(is_held(&mut client, &lease.lock_id).await);
                assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
            }
        });
    }
    while let Some(done) = together.join_next().await {
        done.unwrap();
    }
    assert!(crowd.try_join_next().is_none(), "they go on");
}

#[tokio::test]
async fn cancelled_waiter_releases_its_partial_keys() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let held = granted(&mut client, AcquireRequest { ttl: seconds(200), ..request_for("b") }).await;
    let mut waiter = proxy.client().await;
    let waits = tokio::spawn(async move {
        waiter
            .acquire(AcquireRequest { wait: seconds(100), ..multi_key_request(&["a", "b", "c"]) })
            .await
    });
    until("the waiter keeps the first", || async {
        (names(&mut proxy.client().await).await == ["a", "b"]).then_some(())
    })
    .await;
    waits.abort();
    until("it is gone", || async {
        (names(&mut proxy.client().await).await == ["b"]).then_some(())
    })
    .await;
    release(&mut client, &held.lock_id).await;
}

#[tokio::test]
async fn subtree_lock_excludes_descendants_and_exclusive_ancestors() {
    with_either_counter(async |[proxy, other]: [Proxy; 2]| {
        let (mut client, mut elsewhere) = (proxy.client().await, other.client().await);
        let tree = granted(&mut client, subtree("//w/eu")).await;
        for taken in ["//w/eu", "//w/eu/7", "//w/eu/7/8", "//w"] {
            contended(&mut elsewhere, request_for(taken)).await;
        }
        contended(
            &mut elsewhere,
            AcquireRequest { mode: LockMode::Shared.into(), ..request_for("//w/eu/7") },
        )
        .await;
        assert_eq!(contended(&mut elsewhere, subtree("//w")).await.name, "//w");
        let mut others = vec![granted(&mut elsewhere, subtree("//w/us")).await];
        for free in ["//w/europe", "//w/eu#1", "//v"] {
            others.push(granted(&mut elsewhere, request_for(free)).await);
        }
        assert_eq!(release(&mut client, &tree.lock_id).await, ReleaseOutcome::Released);
        let below = granted(
            &mut elsewhere,
            AcquireRequest { ttl: seconds(200), ..request_for("//w/eu/7") },
        )
        .await;
        assert!(token(&below) > token(&tree));
        let refused = contended(&mut client, subtree("//w/eu")).await;
        assert_eq!(refused.name, "//w/eu", "{refused:?}");
        // A waiter gets it, although others come below all the time.
        let mut waiter = proxy.client().await;
        let waits = tokio::spawn(async move {
            granted(&mut waiter, AcquireRequest { wait: seconds(100), ..subtree("//w/eu") }).await
        });
        release(&mut elsewhere, &below.lock_id).await;
        waits.await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn invalid_multi_key_requests_name_the_offending_field() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let many: Vec<String> = (0..65).map(|n| n.to_string()).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let deep = format!("//{}", vec!["x"; 255].join("/"));
    let shared = LockMode::Shared.into();
    for (request, field) in [
        (multi_key_request(&["a", "b", "a"]), "more_names"),
        (multi_key_request(&["a", ""]), "more_names"),
        (multi_key_request(&many), "more_names"),
        (multi_key_request(&[&deep, "a"]), "more_names"),
        (AcquireRequest { mode: 0, ..multi_key_request(&["a", "b"]) }, "mode"),
        (AcquireRequest { slots: 2, ..multi_key_request(&["a", "b"]) }, "slots"),
        (AcquireRequest { slots: 2, ..subtree("//a") }, "slots"),
        (AcquireRequest { mode: shared, ..subtree("//a") }, "subtree"),
        (subtree("//a//b"), "name"),
        (subtree("a"), "name"),
    ] {
        let status = client.acquire(request).await.unwrap_err();
        assert!(
            status.code() == Code::InvalidArgument && status.message().contains(field),
            "{field}: {status:?}"
        );
    }
    let tree = granted(&mut client, subtree("//a")).await;
    let downgrade =
        RenewRequest { lock_id: tree.lock_id.clone(), downgrade: true, ..RenewRequest::default() };
    assert_eq!(client.renew(downgrade).await.unwrap_err().code(), Code::FailedPrecondition);
    let kept = ReleaseRequest { lock_id: tree.lock_id, keep_for: seconds(5) };
    assert_eq!(client.release(kept).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn cli_supports_multi_key_and_nested_runs() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let url = proxy.url();
    let taken = run(&proxy, &["acquire", "-q", "--ttl", "200s", "a", "b"]);
    assert_eq!((taken.code, run(&proxy, &["acquire", "b"]).code), (0, 1));
    assert_eq!(run(&proxy, &["release", taken.stdout.trim()]).code, 0);
    // Without nesting support, the inner runs would wait forever for the outer one, or be refused.
    let inner = format!(
        "{} run --server {url} -n b -- printenv REDLOCK_NAME",
        env!("CARGO_BIN_EXE_redlockd")
    );
    let other = format!(
        "{} run --server {url} -n c -- printenv REDLOCK_NAME",
        env!("CARGO_BIN_EXE_redlockd")
    );
    let script = format!("{inner} && {other}");
    let output = redlockd()
        .args(["run", "--server", &url, "--and", "b", "a", "--", "sh", "-c", &script])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "a\nb\nc\n", "{output:?}");
    // Variables left over from a `run` that is not an ancestor do not prove that the lock is held.
    let held = run(&proxy, &["acquire", "-q", "--ttl", "200s", "a"]);
    let stray = std::process::id().to_string();
    for run in [&*proxy.process.id().to_string(), "", &format!("{stray}0000000")] {
        let mut late = redlockd();
        late.env("REDLOCK_NAME", "a").env("REDLOCK_MODE", "exclusive").env("REDLOCK_RUN", run);
        assert_eq!(
            late.args(["run", "--server", &url, "-nq", "a", "--", "true"]).status().unwrap().code(),
            Some(1)
        );
    }
    assert_eq!(held.code, 0);
    let tree = ["run", "--server", &url, "--subtree", "//w", "--", "sh", "-c"];
    let below = format!("{} run --server {url} -n //w/1 -- true", env!("CARGO_BIN_EXE_redlockd"));
    assert_eq!(redlockd().args(tree).arg(below).status().unwrap().code(), Some(1));
}

#[tokio::test]
async fn get_reports_locks_above_and_below_a_path() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let get = async |name: &str| {
        let request = GetRequest { name: name.to_owned(), slots: 0 };
        proxy.client().await.get(request).await.unwrap().into_inner()
    };
    let below = [
        granted(&mut client, request_for("//w/eu/7")).await,
        granted(&mut client, request_for("//w/us")).await,
    ];
    let top = get("//w").await;
    assert!(matches!(top.state, Some(State::Free(_))), "{top:?}");
    assert_eq!((top.leases_below, top.tree), (2, None));
    assert_eq!((get("//w/eu").await.leases_below, get("//w/us").await.leases_below), (1, 0));
    for lease in below {
        release(&mut client, &lease.lock_id).await;
    }

    granted(&mut client, AcquireRequest { owner: "mover".to_owned(), ..subtree("//w/eu") }).await;
    let inside = get("//w/eu/7/8").await;
    assert!(matches!(inside.state, Some(State::Free(_))), "{inside:?}");
    let tree = inside.tree.unwrap();
    assert_eq!((tree.name.as_str(), tree.holder.unwrap().owner.as_str()), ("//w/eu", "mover"));
    assert_eq!((get("//w/eu").await.tree, get("//w/us").await.tree), (None, None));
    let output = redlockd().args(["get", "//w/eu/7", "--server", &proxy.url()]).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(output.contains("held: //w/eu and its subtree by mover"), "{output}");
}
