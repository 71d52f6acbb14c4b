//! Tests gRPC health checks, server reflection and proxy shutdown.

use std::assert_matches;
use std::collections::BTreeSet;

use futures::StreamExt;
use nix::sys::signal::Signal;
use redlockd::proto::{AcquireRequest, ReleaseOutcome};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::{v1, v1alpha};

use crate::support::*;

pub(super) const LOCK_SERVICE: &str = "redlock.v1.LockService";
const OPERATOR_SERVICE: &str = "redlock.v1.OperatorService";

pub(super) async fn health(proxy: &Proxy, service: &str) -> ServingStatus {
    let request = HealthCheckRequest { service: service.to_owned() };
    HealthClient::new(proxy.channel().await).check(request).await.unwrap().into_inner().status()
}

pub(super) async fn wait_for_lock_service(proxy: &Proxy, status: ServingStatus) {
    let what = format!("the lock service to be {status:?}");
    until(&what, || async { (health(proxy, LOCK_SERVICE).await == status).then_some(()) }).await;
}

#[tokio::test]
async fn health_distinguishes_liveness_from_readiness() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().flags(&SHORT_TTL).start().await;
    assert_eq!(health(&proxy, "").await, ServingStatus::Serving);
    wait_for_lock_service(&proxy, ServingStatus::Serving).await;

    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    wait_for_lock_service(&proxy, ServingStatus::NotServing).await;
    assert_eq!(
        health(&proxy, "").await,
        ServingStatus::Serving,
        "a lost quorum does not end the proxy"
    );
    assert_eq!(proxy.http_get("/livez").await.0, 200);
    assert_eq!(proxy.http_get("/readyz").await.0, 503);

    cluster.nodes[0].restart();
    wait_for_lock_service(&proxy, ServingStatus::Serving).await;
}

#[tokio::test]
async fn reflection_lists_the_services_in_both_versions() {
    let deployment = Deployment::nodes(1).patient().start().await;

    let query = v1::server_reflection_request::MessageRequest::ListServices(String::new());
    let request = v1::ServerReflectionRequest { host: String::new(), message_request: Some(query) };
    let mut client =
        v1::server_reflection_client::ServerReflectionClient::new(deployment.proxy.channel().await);
    let responses =
        client.server_reflection_info(futures::stream::iter([request])).await.unwrap().into_inner();
    let response = responses.collect::<Vec<_>>().await.remove(0).unwrap();

    let Some(v1::server_reflection_response::MessageResponse::ListServicesResponse(list)) =
        response.message_response
    else {
        panic!("no list");
    };
    let names: BTreeSet<String> = list.service.into_iter().map(|service| service.name).collect();
    for service in [LOCK_SERVICE, OPERATOR_SERVICE, "grpc.health.v1.Health"] {
        assert!(names.contains(service), "{service} is not in {names:?}");
    }

    let query = v1alpha::server_reflection_request::MessageRequest::FileContainingSymbol(
        LOCK_SERVICE.to_owned(),
    );
    let request =
        v1alpha::ServerReflectionRequest { host: String::new(), message_request: Some(query) };
    let list = v1alpha::server_reflection_request::MessageRequest::ListServices(String::new());
    let list =
        v1alpha::ServerReflectionRequest { host: String::new(), message_request: Some(list) };

    let mut client = v1alpha::server_reflection_client::ServerReflectionClient::new(
        deployment.proxy.channel().await,
    );
    let responses = client
        .server_reflection_info(futures::stream::iter([request, list]))
        .await
        .unwrap()
        .into_inner();
    let responses: Vec<_> =
        responses.map(|response| response.unwrap().message_response.unwrap()).collect().await;

    use v1alpha::server_reflection_response::MessageResponse as Response;
    assert_matches!(&responses[0], Response::FileDescriptorResponse(file) if !file.file_descriptor_proto.is_empty());
    let Response::ListServicesResponse(list) = &responses[1] else { panic!("no list") };
    let names: BTreeSet<&str> = list.service.iter().map(|service| service.name.as_str()).collect();
    assert!(names.contains(LOCK_SERVICE), "{names:?}");
    assert!(names.contains(OPERATOR_SERVICE), "{names:?}");
}

#[tokio::test]
async fn shutdown_fails_waiters_and_leaves_none_of_their_keys() {
    let Deployment { cluster, mut proxy } = Deployment::nodes(5).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = other.client().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;

    let mut health = HealthClient::new(proxy.channel().await);
    let mut states = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(states.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let mut client = proxy.client().await;
        waiting.spawn(async move {
            client.acquire(AcquireRequest { wait: seconds(600), ..request_for("orders/42") }).await
        });
    }
    proxy.wait_for_metric("redlock_waiters", 20).await;

    proxy.process.signal(Signal::SIGTERM);
    assert_eq!(states.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    for response in waiting.join_all().await {
        let status = response.unwrap_err();
        assert_unavailable(&status, &["shutting down", "another"]);
    }

    // A watch has no end of its own.
    drop((states, health));
    assert_eq!(proxy.process.wait_for_exit().await.code(), Some(0));

    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn shutdown_does_not_wait_past_the_drain_timeout() {
    let flags = ["--drain-timeout", "300ms"];
    let mut deployment = Deployment::nodes(3).patient().flags(&flags).start().await;
    let proxy = &mut deployment.proxy;

    let mut health = HealthClient::new(proxy.channel().await);
    let mut states = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(states.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    proxy.process.signal(Signal::SIGTERM);
    assert_eq!(states.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);

    // Neither the stream nor the connection ends by itself.
    assert_eq!(proxy.process.wait_for_exit().await.code(), Some(0));
    drop(states);
}

#[tokio::test]
async fn shutdown_waits_for_pending_releases() {
    let mut cluster = Deployment::nodes(3).counter_server().patient().bootstrap().await;

    for round in 0..5 {
        let flags = ["--threads", "4", "--drain-timeout", "60s"];
        let mut proxy = cluster.proxy().flags(&flags).start().await;

        // Without a token there is no grant: every key that an acquire sets has to be deleted
        // again.
        cluster.counter_mut().kill();
        until("the proxy to notice", || async {
            (proxy.http_get("/readyz").await.0 == 503).then_some(())
        })
        .await;

        let mut calls = tokio::task::JoinSet::new();
        for caller in 0..32 {
            let mut client = proxy.client().await;
            calls.spawn(async move {
                let mut refusals = 0;
                loop {
                    let request = AcquireRequest {
                        ttl: seconds(240),
                        ..request_for(&format!("{round}/{caller}/{refusals}"))
                    };
                    match client.acquire(request).await {
                        Err(status) if status.message().contains("token") => refusals += 1,
                        Err(_) => return refusals,
                        Ok(_) => panic!("a grant without a token"),
                    }
                }
            });
        }
        until("some acquires", || async {
            (proxy.metric("redlock_fencing_unavailable_total").await > 50.0).then_some(())
        })
        .await;

        proxy.process.signal(Signal::SIGTERM);
        assert_eq!(proxy.process.wait_for_exit().await.code(), Some(0));
        assert!(calls.join_all().await.iter().sum::<u32>() > 0);
        cluster.wait_for_no_keys().await;

        cluster.counter_mut().restart();
    }
}

#[tokio::test]
async fn signal_right_after_startup_exits_cleanly() {
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let urls = [format!("redis://127.0.0.1:{}", free_port())];
        let mut proxy = Proxy::builder().urls(&urls).counter_url(&urls[0]).patient().spawn().await;

        proxy.process.signal(signal);
        assert_eq!(proxy.process.wait_for_exit().await.code(), Some(0));
    }
}

#[tokio::test]
async fn leases_survive_the_shutdown_of_their_proxy() {
    let Deployment { cluster, mut proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let held = granted(&mut proxy.client().await, request).await;

    proxy.process.signal(Signal::SIGINT);
    assert_eq!(proxy.process.wait_for_exit().await.code(), Some(0));

    let mut client = other.client().await;
    contended(&mut client, request_for("orders/42")).await;
    assert!(is_held(&mut client, &held.lock_id).await);
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
}

/// Generic clients such as grpcurl need these types to display the details of an error.
#[tokio::test]
async fn reflection_describes_the_error_details() {
    use v1::server_reflection_request::MessageRequest::FileContainingSymbol;
    use v1::server_reflection_response::MessageResponse::FileDescriptorResponse;

    let deployment = Deployment::nodes(1).patient().start().await;
    let mut client =
        v1::server_reflection_client::ServerReflectionClient::new(deployment.proxy.channel().await);

    for name in ["BadRequest", "RetryInfo", "ErrorInfo", "Status"] {
        let message_request = Some(FileContainingSymbol(format!("google.rpc.{name}")));
        let request = v1::ServerReflectionRequest { host: String::new(), message_request };
        let mut responses = client
            .server_reflection_info(futures::stream::iter([request]))
            .await
            .unwrap()
            .into_inner();

        let response = responses.message().await.unwrap().unwrap().message_response;
        assert_matches!(response, Some(FileDescriptorResponse(_)), "{name}: {response:?}");
    }
}
