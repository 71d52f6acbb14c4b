//! Tests the Rust client against real proxies and Redis servers, including its lease guarantees
//! while proxies die, hang or drain.
// Some recording code is used only by the fault tests.
#[allow(dead_code)]
mod failover;
mod late_requests;
mod leases;
mod lock_types;
mod recording;
mod resume;

use std::time::Duration;

use redlockd::client::Client;

use crate::support::{Cluster, Deployment, Proxy};

/// A TTL or wait time that no test reaches.
const LONG: Duration = Duration::from_secs(240);

async fn start_two_proxies() -> (Cluster, Proxy, Proxy) {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let second = cluster.proxy().start().await;
    (cluster, proxy, second)
}

async fn client_of(proxies: &[&Proxy]) -> Client {
    Client::connect(proxies.iter().map(|proxy| proxy.url())).await.unwrap()
}
