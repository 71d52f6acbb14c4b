//! Tests that a proxy inside another program applies every setting.

use redlockd::config::{Layers, Origin, ProxyConfig};
use redlockd::proto::lock_service_client::LockServiceClient;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::*;

#[tokio::test]
async fn an_embedded_proxy_applies_the_settings_that_config_lacks() {
    let cluster = Deployment::nodes(1).without_bootstrap();
    let mut layers = Layers::default();
    for (key, value) in [
        ("nodes.urls", &*cluster.nodes[0].url()),
        ("nodes.on_data_loss", "resume"),
        ("nodes.cluster_id", "00000000000000ab"),
        ("limits.max_hold", "1h"),
    ] {
        layers.set(key, value.to_owned(), Origin::Dev);
    }
    let config = ProxyConfig::resolve(&layers).unwrap();

    let grpc = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", grpc.local_addr().unwrap());
    tokio::spawn(redlockd::proxy::run_configured(config, grpc, http, CancellationToken::new()));

    let mut client = LockServiceClient::connect(url).await.unwrap();
    granted(&mut client, proto::AcquireRequest { wait: seconds(50), ..request_for("a") }).await;
    assert_eq!(cluster.wait_for_id().await, "00000000000000ab");

    let mode = proto::LockMode::Hold.into();
    let hold = proto::AcquireRequest { mode, hold_for: seconds(7_200), ..request_for("b") };
    assert_eq!(acquire_error(&mut client, hold).await.code(), tonic::Code::InvalidArgument);
}
