//! Tests multi-key leases and subtree locks (see `docs/lock-types.md`).

use std::assert_matches;
use std::time::Duration;

use redlockd::proto::get_response::State;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::renew_response::Outcome as Renewal;
use redlockd::proto::{
    AcquireRequest, ListRequest, LockMode, ReleaseOutcome, ReleaseRequest, RenewRequest,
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
    for builder in [Deployment::nodes(3).counter_server(), Deployment::nodes(3)] {
        let Deployment { cluster, proxy } = builder.patient().start().await;
        let other = cluster.proxy().start().await;
        work([proxy, other]).await;
    }
}

#[tokio::test]
async fn multi_key_acquire_is_atomic() {
    with_either_counter(async |[proxy, other]: [Proxy; 2]| {
        let mut client = proxy.client().await;
        let mut other_client = other.client().await;

        // Advance the counter of one lock, so that the two locks' tokens differ.
        for _ in 0..5 {
            let lease = granted(&mut client, request_for("c")).await;
            release(&mut client, &lease.lock_id).await;
        }

        let both = granted(&mut client, multi_key_request(&["c", "a"])).await;
        assert_eq!(names(&mut other_client).await, ["a", "c"]);
        for name in ["a", "c"] {
            contended(&mut other_client, request_for(name)).await;
        }

        assert_eq!(
            contended(&mut other_client, multi_key_request(&["d", "b", "c"])).await.name,
            "c"
        );
        assert_eq!(names(&mut other_client).await, ["a", "c"], "nothing is left of the others");

        assert_matches!(
            renew(&mut other_client, &both.lock_id, seconds(250)).await,
            Renewal::Renewed(_)
        );
        assert!(is_held(&mut other_client, &both.lock_id).await);

        assert_eq!(release(&mut other_client, &both.lock_id).await, ReleaseOutcome::Released);
        assert_eq!(release(&mut client, &both.lock_id).await, ReleaseOutcome::NotHeld);
        assert_eq!(names(&mut client).await, [""; 0]);

        for name in ["a", "c"] {
            let later = granted(&mut other_client, request_for(name)).await;
            assert!(token(&later) > token(&both), "{name}");
        }
    })
    .await;
}

#[tokio::test]
async fn losing_one_key_loses_the_lease_and_keeps_the_rest_until_release() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let both = granted(&mut client, multi_key_request(&["a", "b"])).await;

    cluster.nodes.iter().for_each(|node| drop(node.cli(&["DEL", "lock:b"])));
    assert_matches!(renew(&mut client, &both.lock_id, seconds(200)).await, Renewal::Lost(_));
    assert!(!is_held(&mut client, &both.lock_id).await);
    contended(&mut client, request_for("a")).await;

    assert_eq!(release(&mut client, &both.lock_id).await, ReleaseOutcome::NotHeld);
    granted(&mut client, request_for("a")).await;
}

/// Multi-key requests list the names in different orders, and compete with each other and with
/// single-lock clients through two proxies.
#[tokio::test]
async fn multi_key_waiters_do_not_starve_or_deadlock() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];

    let mut single_key_tasks = tokio::task::JoinSet::new();
    for (number, name) in ["a", "b", "c", "a", "b", "c"].into_iter().enumerate() {
        let mut client = proxies[number % 2].client().await;
        single_key_tasks.spawn(async move {
            loop {
                let request = AcquireRequest { wait: seconds(100), ..request_for(name) };
                let lease = granted(&mut client, request).await;
                tokio::time::sleep(Duration::from_millis(10)).await;
                release(&mut client, &lease.lock_id).await;
            }
        });
    }

    let mut multi_key_tasks = tokio::task::JoinSet::new();
    for (number, names) in
        [["a", "b", "c"], ["c", "b", "a"], ["b", "c", "a"]].into_iter().enumerate()
    {
        let mut client = proxies[number % 2].client().await;
        multi_key_tasks.spawn(async move {
            for _ in 0..5 {
                let request = AcquireRequest { wait: seconds(100), ..multi_key_request(&names) };
                let lease = granted(&mut client, request).await;
                assert!(is_held(&mut client, &lease.lock_id).await);
                assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
            }
        });
    }

    while let Some(done) = multi_key_tasks.join_next().await {
        done.unwrap();
    }
    assert!(single_key_tasks.try_join_next().is_none(), "the single-key clients still run");
}

#[tokio::test]
async fn cancelled_waiter_releases_its_partial_keys() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let held = granted(&mut client, AcquireRequest { ttl: seconds(200), ..request_for("b") }).await;

    let mut waiter = proxy.client().await;
    let waiting = tokio::spawn(async move {
        waiter
            .acquire(AcquireRequest { wait: seconds(100), ..multi_key_request(&["a", "b", "c"]) })
            .await
    });
    until("the waiter to hold the first key", || async {
        (names(&mut proxy.client().await).await == ["a", "b"]).then_some(())
    })
    .await;

    waiting.abort();
    until("the first key to be released", || async {
        (names(&mut proxy.client().await).await == ["b"]).then_some(())
    })
    .await;
    release(&mut client, &held.lock_id).await;
}

#[tokio::test]
async fn subtree_lock_excludes_descendants_and_exclusive_ancestors() {
    with_either_counter(async |[proxy, other]: [Proxy; 2]| {
        let mut client = proxy.client().await;
        let mut other_client = other.client().await;

        let tree = granted(&mut client, subtree("//w/eu")).await;
        for name in ["//w/eu", "//w/eu/7", "//w/eu/7/8", "//w"] {
            contended(&mut other_client, request_for(name)).await;
        }
        let shared = AcquireRequest { mode: LockMode::Shared.into(), ..request_for("//w/eu/7") };
        contended(&mut other_client, shared).await;
        assert_eq!(contended(&mut other_client, subtree("//w")).await.name, "//w");

        let mut others = vec![granted(&mut other_client, subtree("//w/us")).await];
        for free in ["//w/europe", "//w/eu#1", "//v"] {
            others.push(granted(&mut other_client, request_for(free)).await);
        }

        assert_eq!(release(&mut client, &tree.lock_id).await, ReleaseOutcome::Released);
        let request = AcquireRequest { ttl: seconds(200), ..request_for("//w/eu/7") };
        let below = granted(&mut other_client, request).await;
        assert!(token(&below) > token(&tree));
        let refused = contended(&mut client, subtree("//w/eu")).await;
        assert_eq!(refused.name, "//w/eu", "{refused:?}");

        // A waiter acquires the subtree when the lock below it is released.
        let mut waiter = proxy.client().await;
        let waiting = tokio::spawn(async move {
            granted(&mut waiter, AcquireRequest { wait: seconds(100), ..subtree("//w/eu") }).await
        });
        release(&mut other_client, &below.lock_id).await;
        waiting.await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn invalid_multi_key_requests_name_the_offending_field() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;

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
        assert_eq!(status.code(), Code::InvalidArgument, "{field}: {status:?}");
        assert_contains(status.message(), &[field]);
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
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let url = proxy.url();

    let acquired = run(proxy, &["acquire", "-q", "--ttl", "200s", "a", "b"]);
    assert_eq!(acquired.code, 0);
    assert_eq!(run(proxy, &["acquire", "b"]).code, 1);
    assert_eq!(run(proxy, &["release", acquired.stdout.trim()]).code, 0);

    // Without nesting support, the inner runs would wait forever for the outer one, or be refused.
    let inner = format!("{PROGRAM} run --server {url} -n b -- printenv REDLOCK_NAME");
    let other = format!("{PROGRAM} run --server {url} -n c -- printenv REDLOCK_NAME");
    let script = format!("{inner} && {other}");
    let output = redlockd()
        .args(["run", "--server", &url, "--and", "b", "a", "--", "sh", "-c", &script])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "a\nb\nc\n", "{output:?}");

    // Variables left over from a `run` that is not an ancestor do not prove that the lock is held.
    let held = run(proxy, &["acquire", "-q", "--ttl", "200s", "a"]);
    assert_eq!(held.code, 0);
    let stray = std::process::id().to_string();
    for run in [&*proxy.process.id().to_string(), "", &format!("{stray}0000000")] {
        let mut late = redlockd();
        late.env("REDLOCK_NAME", "a").env("REDLOCK_MODE", "exclusive").env("REDLOCK_RUN", run);
        assert_eq!(
            late.args(["run", "--server", &url, "-nq", "a", "--", "true"]).status().unwrap().code(),
            Some(1)
        );
    }

    let tree = ["run", "--server", &url, "--subtree", "//w", "--", "sh", "-c"];
    let below = format!("{PROGRAM} run --server {url} -n //w/1 -- true");
    assert_eq!(redlockd().args(tree).arg(below).status().unwrap().code(), Some(1));
}

#[tokio::test]
async fn get_reports_locks_above_and_below_a_path() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let get = async |name: &str| get(&mut proxy.client().await, name).await;

    let below = [
        granted(&mut client, request_for("//w/eu/7")).await,
        granted(&mut client, request_for("//w/us")).await,
    ];
    let top = get("//w").await;
    assert_matches!(top.state, Some(State::Free(_)), "{top:?}");
    assert_eq!(top.leases_below, 2);
    assert_eq!(top.tree, None);
    assert_eq!(get("//w/eu").await.leases_below, 1);
    assert_eq!(get("//w/us").await.leases_below, 0);
    for lease in below {
        release(&mut client, &lease.lock_id).await;
    }

    granted(&mut client, AcquireRequest { owner: "mover".to_owned(), ..subtree("//w/eu") }).await;
    let inside = get("//w/eu/7/8").await;
    assert_matches!(inside.state, Some(State::Free(_)), "{inside:?}");
    let tree = inside.tree.unwrap();
    assert_eq!(tree.name, "//w/eu");
    assert_eq!(tree.holder.unwrap().owner, "mover");
    assert_eq!(get("//w/eu").await.tree, None);
    assert_eq!(get("//w/us").await.tree, None);

    let output = run(proxy, &["get", "//w/eu/7"]);
    assert_contains(&output.stdout, &["held: //w/eu and its subtree by mover"]);
}
