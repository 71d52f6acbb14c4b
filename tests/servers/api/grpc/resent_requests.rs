//! Tests acquires that a service mesh or a gRPC retry policy sends twice.

use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{AcquireRequest, LockMode};

use crate::api::session::client::RawSession;
use crate::support::*;

/// Returns the first attempt of a request, with an ID that is unique to `name`.
fn first_attempt(name: &str) -> AcquireRequest {
    let request_id = format!("{name:-<32}").into_bytes().into();
    AcquireRequest { request_id, attempt: 1, ttl: seconds(240), ..request_for(name) }
}

fn exclusive_lock_types() -> Vec<AcquireRequest> {
    let all = LockMode::All.into();
    vec![
        first_attempt("plain"),
        AcquireRequest { wait: millis(300), ..first_attempt("short-wait") },
        AcquireRequest { wait: millis(1), ..first_attempt("shortest-wait") },
        AcquireRequest { mode: all, more_names: vec!["b".into()], ..first_attempt("a") },
        first_attempt("//path/leaf"),
        AcquireRequest { wait: millis(300), ..first_attempt("//path/waiting") },
        AcquireRequest { mode: all, subtree: true, ..first_attempt("//tree/branch") },
        AcquireRequest {
            mode: LockMode::Hold.into(),
            hold_for: seconds(3_600),
            ..first_attempt("daily")
        },
    ]
}

#[tokio::test]
async fn a_copy_is_told_that_it_holds_the_lock_and_a_higher_attempt_recovers_it() {
    for nodes in [1, 3, 5] {
        let Deployment { cluster, proxy } = Deployment::nodes(nodes).patient().start().await;
        let second_proxy = cluster.proxy().start().await;
        let mut clients = [proxy.client().await, second_proxy.client().await];

        for request in exclusive_lock_types() {
            let name = &request.name;
            granted(&mut clients[0], request.clone()).await;
            let rival = AcquireRequest { request_id: vec![7; 16].into(), ..request.clone() };

            for client in &mut clients {
                assert!(contended(client, request.clone()).await.held_by_same_request, "{name}");
                assert!(!contended(client, rival.clone()).await.held_by_same_request, "{name}");
            }

            granted(&mut clients[1], AcquireRequest { attempt: 2, ..request.clone() }).await;
            let late = contended(&mut clients[1], request.clone()).await;
            assert!(!late.held_by_same_request, "{name} is held by a higher attempt");
        }
    }
}

#[tokio::test]
async fn a_copy_is_recognized_in_a_full_semaphore() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { slots: 3, ..first_attempt("pool") };

    for _ in 0..2 {
        granted(
            &mut client,
            AcquireRequest { request_id: Default::default(), attempt: 0, ..request.clone() },
        )
        .await;
    }
    let first = granted(&mut client, request.clone()).await;

    assert!(contended(&mut client, request.clone()).await.held_by_same_request);
    let second = granted(&mut client, AcquireRequest { attempt: 2, ..request }).await;
    assert_eq!(second.slot, first.slot);
}

#[tokio::test]
async fn a_copy_on_a_bare_quorum_is_recognized_while_one_of_its_nodes_is_down() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let request = first_attempt("job");

    cluster.nodes[2].cli(&["SET", "lock:job", "other", "PX", "240000"]);
    granted(&mut client, request.clone()).await;
    proxy.idle().await;
    cluster.nodes[2].cli(&["DEL", "lock:job"]);
    cluster.nodes[1].kill();

    assert!(contended(&mut client, request.clone()).await.held_by_same_request);
    granted(&mut client, AcquireRequest { attempt: 2, ..request }).await;
}

#[tokio::test]
async fn a_waiter_behind_the_copy_gets_an_ordinary_refusal() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    granted(&mut client, first_attempt("job")).await;

    let mut session = RawSession::open(&proxy).await;
    session.acquire(AcquireRequest { wait: seconds(200), ..first_attempt("job") });
    until("the copy to be refused", async || {
        let refusals = proxy.metric_sum("redlock_attempts_total", "contended").await;
        (refusals > 0.0).then_some(())
    })
    .await;

    let behind = AcquireRequest { wait: millis(50), ..request_for("job") };
    let refusal = contended(&mut client, behind).await;
    assert_eq!(refusal.place_in_line, 1);
    assert!(!refusal.held_by_same_request);
}

#[tokio::test]
async fn a_session_reports_a_copy() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(3).patient().start().await;
    granted(&mut proxy.client().await, first_attempt("job")).await;
    let mut session = RawSession::open(&proxy).await;

    for (request, is_copy) in [(first_attempt("job"), true), (request_for("job"), false)] {
        session.acquire(request);
        let refusal = session
            .find(|response| match response {
                ProxyMessage::Contended(refusal) => refusal.contended.clone(),
                _ => None,
            })
            .await;
        assert_eq!(refusal.held_by_same_request, is_copy);
    }
}
