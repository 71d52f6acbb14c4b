//! Tests the text and the size of the error for a missing quorum.

use std::time::Duration;

use redlockd::proto::{AcquireRequest, LockMode};
use redlockd_api::api::error::ApiError;
use redlockd_cluster::coordinator::{NoQuorum, NodeDiagnostic};
use redlockd_engine::membership::VoteStatus;
use tonic::Status;
use tonic_types::StatusExt as _;

use crate::support::*;

/// The default of nginx's `grpc_buffer_size`, less room for the headers that the server adds.
const NGINX_LIMIT: usize = 4_096 - 200;

/// The default header limit of many gRPC clients.
const CLIENT_LIMIT: usize = 8_000;

const KUBERNETES: &str = "redis.production.svc.cluster.local";
const LONG_DOMAIN: &str = "redis-headless.production-europe-west.svc.cluster.local";

fn status_of(nodes: usize, domain: &str, message: impl Fn(usize) -> String) -> Status {
    let diagnostic =
        |n| NodeDiagnostic { node: format!("redis-{n}.{domain}:6379").into(), message: message(n) };
    let error = NoQuorum::too_few_replies(nodes / 2 + 1, (0..nodes).map(diagnostic).collect());
    ApiError::from(error).into()
}

fn assert_fits(status: Status, limit: usize) {
    let response = status.into_http::<()>();
    let sizes = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    assert!(sizes.sum::<usize>() <= limit, "{response:?}");
}

#[test]
fn a_shared_quarantine_is_described_once() {
    let quarantine = |_| VoteStatus::New { left: Some(Duration::from_secs(98)) }.to_string();

    for (nodes, domain) in [(5, "example"), (5, LONG_DOMAIN), (7, KUBERNETES), (9, "example")] {
        let status = status_of(nodes, domain, quarantine);
        assert_contains(status.message(), &["for another 1m38s", "redlockd bootstrap"]);
        assert_eq!(status.message().lines().count(), 2, "{status:?}");
        assert_eq!(status.get_details_error_info().unwrap().metadata.len(), nodes);
        assert_fits(status, NGINX_LIMIT);
    }
}

#[test]
fn nodes_with_the_same_reason_share_a_line() {
    let status = status_of(3, "example", |n| ["down: refused", "timeout"][n % 2].to_owned());

    assert_eq!(
        Vec::from_iter(status.message().lines().skip(1)),
        [
            "  redis-0.example:6379, redis-2.example:6379: down: refused",
            "  redis-1.example:6379: timeout"
        ]
    );
}

#[test]
fn long_distinct_reasons_keep_their_remedies_within_the_header_limits() {
    let error = |n| format!("MISCONF {n} {}now do this", "Redis cannot save to disk. ".repeat(99));

    for (nodes, limit) in [(1, NGINX_LIMIT), (5, NGINX_LIMIT), (9, CLIENT_LIMIT)] {
        let status = status_of(nodes, LONG_DOMAIN, error);
        assert_eq!(status.message().matches("do this").count(), nodes, "{status:?}");
        assert_fits(status, limit);
    }
}

#[tokio::test]
async fn a_full_hold_index_leads_the_message() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    // The repair leaves members of an unknown format in the index.
    let fill = "local ends = (redis.call('TIME')[1] + 3600) * 1000 \
        for n = 1, 100000 do redis.call('ZADD', KEYS[1], ends + n, 'filler' .. n) end";
    cluster.nodes[0].cli(&["EVAL", fill, "1", "redlockd:holds"]);
    proxy.ready().await;

    let hold = AcquireRequest {
        mode: LockMode::Hold.into(),
        hold_for: seconds(3_600),
        ttl: seconds(300),
        ..request_for("report")
    };
    let status = acquire_error(&mut proxy.client().await, hold).await;
    assert!(status.message().starts_with("the limit of 100000 long holds"), "{status:?}");
    assert_unavailable(&status, &[&cluster.nodes[0].address()]);
    assert_eq!(status.get_details_error_info().unwrap().reason, "NO_QUORUM");
}
