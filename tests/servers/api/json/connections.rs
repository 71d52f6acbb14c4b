//! Tests JSON clients that disconnect, stay idle, send incomplete requests or never read responses.

use std::time::Duration;

use bytes::Bytes;
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::api::grpc::resource_limits::{connect, open_stream};

/// Formats a raw HTTP/1.1 request for an RPC.
fn request(method: &str, body: &str) -> String {
    let head =
        format!("POST /redlock.v1.{method} HTTP/1.1\r\nhost: a\r\ncontent-type: application/json");
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

const LIST: &str = "LockService/List";

/// Writes `text`, then reads until the response contains `end` or the connection closes.
async fn send_and_read_until(stream: &mut TcpStream, text: &str, end: &str) -> String {
    // The proxy may have closed the connection.
    let _ = stream.write_all(text.as_bytes()).await;

    let mut response = Vec::new();
    let reading = async {
        while !String::from_utf8_lossy(&response).contains(end)
            && stream.read_buf(&mut response).await.is_ok_and(|read| read > 0)
        {}
    };
    tokio::time::timeout(TEST_TIMEOUT, reading).await.expect("an answer or an end");
    String::from_utf8(response).unwrap()
}

#[tokio::test]
async fn disconnected_waiter_leaves_the_queue() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let url = proxy.url();
    let held = acquire_lock(&[&url], "a");

    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let body = r#"{"name": "a", "wait": "600s"}"#;
        let mut waiter = Process::spawn(
            curl(&[version, &url], "LockService/Acquire", body).stdout(Stdio::null()),
        );
        proxy.wait_for_metric("redlock_waiters", 1).await;

        waiter.kill();
        proxy.wait_for_metric("redlock_waiters", 0).await;
    }

    // Repeat with a second request pipelined behind the waiting one.
    let mut stream = TcpStream::connect(proxy.grpc).await.unwrap();
    let pipelined =
        request("LockService/Acquire", r#"{"name": "a", "wait": "600s"}"#) + &request(LIST, "{}");
    stream.write_all(pipelined.as_bytes()).await.unwrap();
    proxy.wait_for_metric("redlock_waiters", 1).await;

    drop(stream);
    // Use a short timeout, because the OS would detect the disconnect by itself after a minute.
    until_within(Duration::from_secs(30), "the waiter to leave", || async {
        (proxy.metric("redlock_waiters").await == 0.0).then_some(())
    })
    .await;

    call_with_lock_id(&[&url], "LockService/Release", &held);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn undelivered_grant_is_released() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let requests = connect(proxy.grpc, "127.0.0.1", 0).await;

    let head = http::Request::post("http://proxy/redlock.v1.LockService/Acquire")
        .header("content-type", "application/json");
    let (response, mut body) = open_stream(&requests, head).await;
    body.send_data(Bytes::from_static(br#"{"name": "a", "ttl": "280s"}"#), true).unwrap();

    let response = response.await.unwrap();
    assert_eq!(response.status(), 200);
    assert!(!cluster.keys_on(&[0, 1, 2]).is_empty());

    drop((response, body));
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn incomplete_requests_time_out_but_idle_connections_do_not() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;

    let mut idle = TcpStream::connect(proxy.grpc).await.unwrap();
    assert_contains(
        &send_and_read_until(&mut idle, &request(LIST, "{}"), "\n\r\n").await,
        &["200 OK", "content-length"],
    );

    let mut head = TcpStream::connect(proxy.grpc).await.unwrap();
    let mut body = TcpStream::connect(proxy.grpc).await.unwrap();
    let whole = request(LIST, "{}");
    let (head_response, body_response) = tokio::join!(
        send_and_read_until(&mut head, &whole[..40], "never"),
        send_and_read_until(&mut body, &whole[..whole.len() - 1], "}\n")
    );

    assert_eq!(head_response, "", "its connection ends");
    assert_contains(&body_response, &["504", "deadline_exceeded", "not received within 10s"]);
    assert_contains(&send_and_read_until(&mut idle, &whole, "}\n").await, &["200 OK"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn pipelined_requests_with_unread_responses_use_bounded_memory() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    for number in 0..1_000 {
        let request = redlockd::proto::AcquireRequest {
            ttl: seconds(240),
            ..request_for(&format!("{number:0500}"))
        };
        granted(&mut client, request).await;
    }

    let before = proxy.resident_kib();
    let mut stream = TcpStream::connect(proxy.grpc).await.unwrap();
    let lists = request(LIST, r#"{"pageSize": 1000}"#).repeat(10_000);
    for _ in 0..50 {
        // Write until the proxy stops reading.
        if tokio::time::timeout(Duration::from_secs(2), stream.write_all(lists.as_bytes()))
            .await
            .is_err()
        {
            break;
        }
    }

    let growth = proxy.resident_kib().saturating_sub(before);
    assert!(growth < 32 * 1024, "{growth} KiB");

    acquire_lock(&[&proxy.url()], "others are served");
    let responses = send_and_read_until(&mut stream, "", "content-length").await;
    assert_contains(&responses, &["200 OK"]);
}

#[tokio::test]
async fn drain_closes_idle_connections_and_completes_in_flight_requests() {
    let flags = ["--nodes-timeout", "30s", "--drain-timeout", "60s"];
    let Deployment { cluster, mut proxy } =
        Deployment::nodes(3).patient().flags(&flags).start().await;

    let mut idle = TcpStream::connect(proxy.grpc).await.unwrap();
    let mut busy = TcpStream::connect(proxy.grpc).await.unwrap();
    assert_contains(
        &send_and_read_until(&mut idle, &request(LIST, "{}"), "}\n").await,
        &["200 OK"],
    );

    let held = acquire_lock(&[&proxy.url()], "a");
    cluster.nodes[..2].iter().for_each(Redis::pause);
    let release = request(
        "LockService/Release",
        &serde_json::json!({ "lockId": held["lockId"] }).to_string(),
    );
    let response =
        tokio::spawn(async move { send_and_read_until(&mut busy, &release, "}\n").await });
    proxy.wait_for_metric("redlock_inflight_requests", 1).await;

    proxy.process.signal(Signal::SIGTERM);
    assert_eq!(send_and_read_until(&mut idle, "", "never").await, "", "the connection closes");

    cluster.nodes[..2].iter().for_each(Redis::resume);
    assert_contains(&response.await.unwrap(), &["RELEASE_OUTCOME_RELEASED"]);
    proxy.process.wait_for_exit().await;
}

#[tokio::test]
async fn an_oversized_content_length_is_rejected_without_waiting_for_the_body() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let mut stream = TcpStream::connect(deployment.proxy.grpc).await.unwrap();

    let head = request(LIST, "").replace("content-length: 0", "content-length: 1000000000");
    let response = send_and_read_until(&mut stream, &head, "}\n").await;
    assert_contains(&response, &["HTTP/1.1 400", "65536 bytes"]);
}
