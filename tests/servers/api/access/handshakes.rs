//! Tests a proxy that many TLS clients connect to at once.

use futures::StreamExt;
use futures::future::join_all;
use redlockd::client::Client;

use super::tls_flags;
use crate::api::session::client::RawSession;
use crate::support::certificates::Certificates;
use crate::support::*;

/// Simulates clients reconnecting after a proxy restart. Their TLS handshakes share the single
/// thread that renews leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leases_are_renewed_during_a_tls_handshake_storm() {
    let count = 20;
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let files = Certificates::new();
    let proxy =
        cluster.proxy().flags(&tls_flags(&files)).flags(&["--tls-plaintext", "true"]).start().await;

    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 6_000).await;

    let url = format!("https://{}", proxy.grpc);
    let ca = files.ca.clone();
    let storm = tokio::spawn(async move {
        let connect = |_| async {
            Client::builder([url.clone()])
                .ca_file(&ca)
                .open_timeout(TEST_TIMEOUT)
                .connect()
                .await
                .expect("every client connects")
        };
        let clients: Vec<Client> =
            futures::stream::iter(0..count).map(connect).buffer_unordered(count).collect().await;
        join_all(clients.into_iter().map(Client::shutdown)).await;
    });

    let mut renewals = 0;
    while renewals < 2 || !storm.is_finished() {
        // This times out if the lease is lost.
        session.renewed(held.lease).await;
        renewals += 1;
    }
    storm.await.unwrap();
}
