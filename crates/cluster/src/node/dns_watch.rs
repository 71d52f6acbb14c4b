//! Detects that a connected node's hostname has been pointed at another server.
//!
//! Without this check, a running proxy would stay with the old server while a restarted one uses
//! the new server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::{Connection, ConnectionError};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until `host` no longer resolves to `peer`, and leads to another usable Redis process than
/// the one with `run_id`. `open` connects to the hostname.
///
/// A failed lookup changes nothing, and neither does another address of the same server. A server
/// without a `run_id` cannot be recognized, so each new address counts as another server.
pub(super) async fn moved<Server: Connection, Opening>(
    host: &str,
    peer: SocketAddr,
    run_id: impl Fn() -> Option<Arc<str>>,
    open: impl Fn() -> Opening,
) where
    Opening: Future<Output = Result<Server, ConnectionError>>,
{
    loop {
        sleep(LOOKUP_INTERVAL).await;
        let addresses = lookup_host((host, peer.port())).await.map(Vec::from_iter);
        if !addresses.is_ok_and(|all| all.iter().all(|address| address.ip() != peer.ip())) {
            continue;
        }

        let opening = open();
        if let Ok(Ok(server)) = timeout(PROBE_TIMEOUT, async { opening.await?.probe().await }).await
            && server.unusable_reason().is_none()
            && Some(server.run_id) != run_id()
        {
            return;
        }
    }
}
