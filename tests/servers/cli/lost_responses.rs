//! Tests the commands behind a load balancer that loses responses.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use prost::Message;
use redlockd::proto::revoke_response::Outcome;
use redlockd::proto::{AcquireRequest, Ending, RevokeResponse, RevokedHolder};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tower::ServiceExt;

use super::{CONFLICT, DONE, UNAVAILABLE, assert_failed, assert_succeeded};
use crate::api::access::permissions::AccessFixture;
use crate::support::*;

/// The reaction of the load balancer after it has lost a response.
#[derive(Clone, Copy, Debug)]
enum Reaction {
    Resend,
    Fail,
    /// The call is denied, as by a proxy that allows only a plain revocation.
    Deny,
    /// The call stays open, and the load balancer keeps responding to pings.
    Hang,
    /// A revocation seems to have ended leases with these IDs.
    Revoked(&'static str, &'static str),
}

/// Builds the gRPC response to a revocation that has ended two leases.
fn revoked(lease: &str, other: &str) -> Response {
    let ending = Ending { lease: lease.to_owned(), ..Default::default() };
    let others = vec![RevokedHolder { lease: other.to_owned(), ..Default::default() }];
    let message = RevokeResponse { outcome: Some(Outcome::Ending(ending)), others }.encode_to_vec();

    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    Status::ok("").into_http::<Body>().map(|_| [&[0][..], &length, &message].concat().into())
}

/// Starts a load balancer that loses the responses to the calls of `method` whose zero-based numbers
/// are in `losses`. Returns its URL.
async fn start_balancer(
    proxy: &Proxy,
    method: &'static str,
    losses: Range<usize>,
    reaction: Reaction,
    tasks: &mut JoinSet<()>,
) -> String {
    let channel = Channel::from_shared(proxy.url()).unwrap().connect().await.unwrap();
    let calls = Arc::new(AtomicUsize::new(0));

    let relay = move |request: Request| async move {
        let (head, body) = request.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        let forward = || {
            let body = tonic::body::Body::new(Body::from(body.clone()));
            channel.clone().oneshot(Request::from_parts(head.clone(), body))
        };

        if head.uri.path().ends_with(method)
            && losses.contains(&calls.fetch_add(1, Ordering::Relaxed))
        {
            let lost = forward().await.unwrap();
            to_bytes(Body::new(lost.into_body()), usize::MAX).await.unwrap();
            match reaction {
                Reaction::Resend => {}
                Reaction::Fail => return Status::unavailable("upstream reset").into_http::<Body>(),
                Reaction::Deny => return Status::permission_denied("the remedy").into_http(),
                Reaction::Hang => std::future::pending().await,
                Reaction::Revoked(lease, other) => return revoked(lease, other),
            }
        }
        forward().await.unwrap().map(Body::new)
    };

    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}", incoming.local_addr().unwrap());
    let router = Server::builder().add_routes(axum::Router::new().fallback(relay).into());
    tasks.spawn(async move { router.serve_with_incoming(incoming).await.unwrap() });
    url
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_command_that_fails_after_lost_grants_leaves_no_lock() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let mut tasks = JoinSet::new();

    for [command, flag, length] in [["acquire", "--ttl", "4m"], ["hold", "--for", "1d"]] {
        for (losses, reaction, code) in [
            (1, Reaction::Resend, DONE),
            (2, Reaction::Resend, CONFLICT),
            (3, Reaction::Resend, CONFLICT),
            (1, Reaction::Fail, UNAVAILABLE),
            (2, Reaction::Fail, UNAVAILABLE),
        ] {
            let name = format!("{command}-{losses}-{reaction:?}");
            let url = start_balancer(&proxy, "/Acquire", 0..losses, reaction, &mut tasks).await;
            let output = redlockd().args([command, &name, flag, length, "--server", &url]).output();
            let output = CommandOutput::from(output.unwrap());
            assert_eq!(output.code, code, "{name}: {}", output.stderr);

            if code == DONE {
                contended(&mut client, request_for(&name)).await;
            } else {
                granted(&mut client, AcquireRequest { wait: seconds(5), ..request_for(&name) })
                    .await;
            }
        }
    }
}

/// Runs a command that tries the address `first` before `second`.
fn run_at(first: &str, second: &Proxy, args: &[&str]) -> CommandOutput {
    let servers = format!("{first},{}", second.url());
    redlockd().args(args).args(["--server", &servers]).output().unwrap().into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn an_acquire_that_times_out_continues_at_the_next_proxy() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut tasks = JoinSet::new();
    let hung = start_balancer(&proxy, "/Acquire", 0..usize::MAX, Reaction::Hang, &mut tasks).await;

    assert_succeeded(&run_at(&hung, &proxy, &["acquire", "a", "--ttl", "4m", "--wait", "4m"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_release_whose_response_is_lost_reports_no_lost_lease() {
    const TEMPORARY: i32 = 75;
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(240), ..request_for("a") };
    let lease = granted(&mut proxy.client().await, request).await;
    let mut tasks = JoinSet::new();
    let hung = start_balancer(&proxy, "/Release", 0..1, Reaction::Hang, &mut tasks).await;

    let output = run_at(&hung, &proxy, &["release", &lease.lock_id]);

    assert_eq!(output.code, TEMPORARY, "{}{}", output.stdout, output.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_revocation_whose_response_is_lost_spares_the_next_holder() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(240), ..request_for("a") };
    granted(&mut client, request.clone()).await;
    let next = tokio::spawn(async move { granted(&mut client, request).await });
    proxy.wait_for_metric("redlock_waiters", 1).await;

    let mut tasks = JoinSet::new();
    let url = start_balancer(&proxy, "/Revoke", 2..3, Reaction::Fail, &mut tasks).await;

    // The third request deletes the lease, and is repeated.
    assert_succeeded(&run_at(&url, &proxy, &["revoke", "a", "--now", "--reason", "dead"]));
    let next = next.await.unwrap();
    assert!(is_held(&mut proxy.client().await, &next.lock_id).await);

    // The second one names no lease, and is not repeated.
    let url = start_balancer(&proxy, "/Revoke", 1..2, Reaction::Fail, &mut tasks).await;
    let output = run_at(&url, &proxy, &["revoke", "a", "--now", "--reason", "dead"]);
    assert_failed(&output, UNAVAILABLE, &["may have been revoked", "`redlockd get`"]);
    contended(&mut proxy.client().await, request_for("a")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn revoke_now_revokes_nothing_if_its_first_request_is_denied_or_unanswered() {
    const NOT_ALLOWED: i32 = 77;
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(240), ..request_for("a") };
    let lease = granted(&mut client, request).await;
    let mut tasks = JoinSet::new();

    for (reaction, code, text) in
        [(Reaction::Deny, NOT_ALLOWED, "the remedy"), (Reaction::Fail, UNAVAILABLE, "reset")]
    {
        let url = start_balancer(&proxy, "/Revoke", 0..1, reaction, &mut tasks).await;
        let output = run_at(&url, &proxy, &["revoke", "a", "--now", "--reason", "dead"]);

        assert_failed(&output, code, &[text]);
        assert!(is_held(&mut client, &lease.lock_id).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn revoke_now_deletes_nothing_if_the_response_lacks_a_lease_id() {
    const SOFTWARE: i32 = 70;
    const LEASE: &str = "0123456789abcdef";
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(240), ..request_for("a") };
    granted(&mut client, request).await;
    let mut tasks = JoinSet::new();

    for reaction in [Reaction::Revoked("", LEASE), Reaction::Revoked(LEASE, "")] {
        let url = start_balancer(&proxy, "/Revoke", 1..2, reaction, &mut tasks).await;
        let output = run_at(&url, &proxy, &["revoke", "a", "--now", "--reason", "dead"]);

        contended(&mut client, request_for("a")).await;
        assert_failed(&output, SOFTWARE, &["becomes free when its lease expires"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_revocation_goes_to_a_proxy_that_can_read_the_lock_or_else_to_the_first() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(240), ..request_for("a") };
    let revoke = ["revoke", "a", "--now", "--reason", "dead"];
    let mut tasks = JoinSet::new();

    granted(&mut client, request.clone()).await;
    let failing = start_balancer(&proxy, "", 0..usize::MAX, Reaction::Fail, &mut tasks).await;
    assert_succeeded(&run_at(&failing, &proxy, &revoke));

    granted(&mut client, request).await;
    let blind = start_balancer(&proxy, "/Get", 0..usize::MAX, Reaction::Fail, &mut tasks).await;
    let output = redlockd().args(revoke).args(["--server", &format!("{blind},{blind}")]).output();
    assert_succeeded(&output.unwrap().into());
}

#[tokio::test]
async fn a_revocation_under_the_lowest_rate_limit_skips_a_proxy_without_a_quorum() {
    let access = AccessFixture::new();
    let limited = "force = [\"*\"]\nsee = [\"*\"]\nrate = 1";
    access.write(&[("worker", "lock = [\"*\"]"), ("public", limited)]);
    let mut lost = Deployment::nodes(1).patient().bootstrap().await;
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let (first, second) = (access.proxy(&lost, &[]).await, access.proxy(&cluster, &[]).await);
    let acquire = ["acquire", "a", "--ttl", "4m", "-w", "1m"];
    assert_succeeded(&access.run_as(&second, "worker", &acquire));
    lost.nodes[0].kill();

    let token = access.token("public");
    let revoke = ["revoke", "a", "--reason", "dead", "--token-file", token.to_str().unwrap()];
    let is_served = || run_at(&first.url(), &second, &revoke).code == DONE;
    until("a revocation at the second proxy", async || is_served().then_some(())).await;
}

#[tokio::test]
async fn a_revocation_without_the_see_permission_skips_a_proxy_without_a_quorum() {
    let access = AccessFixture::new();
    access.write(&[("worker", "lock = [\"*\"]"), ("public", "force = [\"*\"]")]);
    let mut lost = Deployment::nodes(1).patient().bootstrap().await;
    let first = access.proxy(&lost, &[]).await;
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let second = access.proxy(&cluster, &[]).await;
    assert_succeeded(&access.run_as(
        &second,
        "worker",
        &["acquire", "a", "--ttl", "4m", "-w", "1m"],
    ));
    lost.nodes[0].kill();

    // The health check follows the outage with a delay.
    let token = access.token("public");
    let revoke = ["revoke", "a", "--reason", "dead", "--token-file", token.to_str().unwrap()];
    let is_served = || run_at(&first.url(), &second, &revoke).code == DONE;
    until("a revocation at the second proxy", async || is_served().then_some(())).await;
    assert_eq!(second.metric_sum("redlock_requests_total", r#"rpc="Get""#).await, 0.0);
}
