//! Tests that a client CA without an access file makes the proxy require client certificates.

use std::collections::BTreeSet;

use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{AcquireRequest, WatchRequest, call_result};
use tonic::Code;

use super::{
    PERMISSION_DENIED, Route, UNAUTHENTICATED, http, remote_url, start_on_wildcard, unary_requests,
};
use crate::api::access::{path_str, tls_flags};
use crate::api::session::client::RawSession;
use crate::support::batches::{acquire_call, call_batch};
use crate::support::certificates::Certificates;
use crate::support::private_network::{self, OWN_ADDRESS};
use crate::support::*;

/// The methods that need no certificate. A batch checks each of its calls.
const OPEN_METHODS: [&str; 6] = [
    "LockService/Renew",
    "LockService/Check",
    "LockService/Release",
    "BatchService/RenewBatch",
    "CallBatchService/CallBatch",
    "OperatorService/WhoAmI",
];

/// Returns a proxy with a client CA. It also accepts plaintext, which has no certificate.
fn with_client_ca(cluster: &Cluster, files: &Certificates) -> ProxyBuilder {
    let flags = ["--tls-client-ca-file", path_str(&files.ca), "--tls-plaintext", "true"];
    cluster.proxy().flags(&tls_flags(files)).flags(&flags)
}

#[tokio::test]
async fn a_client_without_a_certificate_can_neither_take_nor_see_a_lock() {
    let Deployment { cluster, proxy: open } = Deployment::nodes(1).patient().start().await;
    let lock_id = granted(&mut open.client().await, request_for("a")).await.lock_id;
    let files = Certificates::new();
    let socket = files.file("socket");
    let flags = ["--socket", path_str(&socket), "--access-enforce", "false"];
    let proxy = with_client_ca(&cluster, &files).flags(&flags).start().await;

    let methods = unary_requests("").into_iter().map(|(method, _)| method);
    let protected = BTreeSet::from_iter(methods.filter(|method| !OPEN_METHODS.contains(method)));
    let tls_url = format!("https://{}", proxy.grpc);
    for route in [Route(&[], &proxy.url()), Route(&["--cacert", path_str(&files.ca)], &tls_url)] {
        assert_eq!(route.refused_methods(&lock_id, UNAUTHENTICATED), protected, "{route:?}");
    }

    let watch = proxy.client().await.watch(WatchRequest::default()).await;
    assert_eq!(watch.unwrap_err().code(), Code::Unauthenticated);

    let batch = call_batch(&proxy, vec![acquire_call(request_for("b"))]).await.unwrap();
    let call_result::Outcome::Failed(failed) = &batch[0] else { panic!("{batch:?}") };
    assert_contains(&failed.message, &["client certificate is required"]);

    let mut session = RawSession::open(&proxy).await;
    session.acquire(request_for("b"));
    let failure = session.find(|response| match response {
        ProxyMessage::Failed(failed) => Some(failed.message.clone()),
        _ => None,
    });
    assert_contains(&failure.await, &["client certificate is required"]);

    let unix = Route(&["--unix-socket", path_str(&socket)], "http://localhost");
    assert_eq!(unix.refused_methods(&lock_id, UNAUTHENTICATED), BTreeSet::new());
    assert_eq!(proxy.http_get("/index.json").await.0, 200);
}

#[tokio::test]
async fn a_running_job_without_a_certificate_keeps_its_lease() {
    let Deployment { cluster, proxy: before } = Deployment::nodes(1).patient().start().await;
    let request = AcquireRequest { ttl: seconds(60), ..request_for("a") };
    let lock_id = granted(&mut before.client().await, request).await.lock_id;
    let files = Certificates::new();
    let after = with_client_ca(&cluster, &files).start().await;

    let mut session = RawSession::open(&after).await;
    let lease = session.adopt(&lock_id, 1);
    let (adopted, _) = session.granted(lease).await;
    session.renewed(lease).await;
    assert!(is_held(&mut after.client().await, &adopted.lock_id).await);
}

#[tokio::test]
async fn a_certificate_gives_another_machine_every_permission() {
    if !private_network::enter() {
        return;
    }
    let Deployment { cluster, proxy: open } = Deployment::nodes(1).patient().start().await;
    let lock_id = granted(&mut open.client().await, request_for("a")).await.lock_id;
    let files = Certificates::new();
    let [cert, key] = ["client.pem", "client-key.pem"].map(|name| files.file(name));
    files.sign("worker", &cert, &key);
    let proxy = start_on_wildcard(with_client_ca(&cluster, &files)).await;

    // The server's certificate names only 127.0.0.1.
    let redirect = format!("::{OWN_ADDRESS}:");
    let anonymous = ["--connect-to", &redirect, "--cacert", path_str(&files.ca)];
    let certified =
        [&anonymous[..], &["--cert", path_str(&cert), "--key", path_str(&key)]].concat();
    let url = format!("https://{}", proxy.grpc);
    for code in [UNAUTHENTICATED, PERMISSION_DENIED] {
        assert_eq!(Route(&certified, &url).refused_methods(&lock_id, code), BTreeSet::new());
    }
    assert_eq!(http(&[], &remote_url(proxy.http)).0, 403);

    let flags = ["--tls-metrics", "true", "--metrics-listen", "0.0.0.0:0"];
    let tls_page = with_client_ca(&cluster, &files).flags(&flags).spawn().await;
    let page = format!("https://127.0.0.1:{}/index.json", tls_page.http.port());
    assert_eq!(http(&anonymous, &page).0, 403);
    assert_eq!(http(&certified, &page).0, 200);
}
