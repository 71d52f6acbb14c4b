//! Tests `redlockd acquire` and `redlockd hold` behind a load balancer that loses responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use redlockd::proto::AcquireRequest;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tower::ServiceExt;

use super::{CONFLICT, DONE, UNAVAILABLE};
use crate::support::*;

/// The reaction of the load balancer after it has lost the response to an acquire.
#[derive(Clone, Copy, Debug)]
enum Reaction {
    Resend,
    Fail,
}

/// Starts a load balancer that loses the responses to the first `losses` acquires. Returns its URL.
async fn start_balancer(
    proxy: &Proxy,
    losses: usize,
    reaction: Reaction,
    tasks: &mut JoinSet<()>,
) -> String {
    let channel = Channel::from_shared(proxy.url()).unwrap().connect().await.unwrap();
    let acquires = Arc::new(AtomicUsize::new(0));

    let relay = move |request: Request| async move {
        let (head, body) = request.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        let forward = || {
            let body = tonic::body::Body::new(Body::from(body.clone()));
            channel.clone().oneshot(Request::from_parts(head.clone(), body))
        };

        if head.uri.path().ends_with("/Acquire")
            && acquires.fetch_add(1, Ordering::Relaxed) < losses
        {
            let lost = forward().await.unwrap();
            to_bytes(Body::new(lost.into_body()), usize::MAX).await.unwrap();
            if let Reaction::Fail = reaction {
                return Status::unavailable("upstream reset").into_http::<Body>();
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
            let url = start_balancer(&proxy, losses, reaction, &mut tasks).await;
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
