//! Detects that a connected node's hostname has been pointed at another server.
//!
//! Without this check, a running proxy would stay with the old server while a restarted one uses
//! the new server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use redlock_types::dns;
use redlockd_engine::nodes::membership_record::ANONYMOUS;
use tokio::time::{sleep, timeout};

use crate::node::pipeline::CommandTransport;
use crate::node::reserved_keys::PROBE_KEY;
use crate::node::time_and_random::{Env as _, SystemEnv};
use crate::node::wire::resp;
use crate::node::wire::server_info::first_text;
use crate::node::{Connection, ConnectionError, LinkError};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until `host` no longer resolves to `peer`, and leads to another usable Redis process than
/// that of `current`, which has `run_id`. `open` connects to the hostname.
///
/// A failed lookup changes nothing, and neither does another address of the same server.
pub(super) async fn moved<Server: Connection + CommandTransport, Opening>(
    host: &str,
    peer: SocketAddr,
    current: &impl CommandTransport,
    run_id: impl Fn() -> Option<Arc<str>>,
    open: impl Fn() -> Opening,
) where
    Opening: Future<Output = Result<Server, LinkError>>,
{
    loop {
        sleep(LOOKUP_INTERVAL).await;
        // The answer of a slow lookup also serves `open`, which could not wait for its own.
        let addresses = dns::resolve(host, peer.port(), Duration::MAX).await;
        if !addresses.is_ok_and(|all| all.iter().all(|address| address.ip() != peer.ip())) {
            continue;
        }

        let opening = open();
        let probe = async {
            let new = opening.await?;
            new.probe().await.map(|info| (new, info))
        };
        let Ok(Ok((new, info))) = timeout(PROBE_TIMEOUT, probe).await else { continue };
        if info.unusable_reason().is_some() {
            continue;
        }

        let is_same_server = if *info.run_id == *ANONYMOUS {
            timeout(PROBE_TIMEOUT, shares_data(current, &new)).await == Ok(Ok(true))
        } else {
            Some(info.run_id) == run_id()
        };
        if !is_same_server {
            return;
        }
    }
}

/// Returns whether `new` can read a random key that is written through `current`.
async fn shares_data(
    current: &impl CommandTransport,
    new: &impl CommandTransport,
) -> Result<bool, ConnectionError> {
    let key = format!("{PROBE_KEY}:{:032x}", SystemEnv.secret());
    let ttl_ms = PROBE_TIMEOUT.as_millis().to_string();
    current.exchange(1, |out| resp::write_command(out, &["SET", &key, "1", "PX", &ttl_ms])).await?;

    let replies = new.exchange(1, |out| resp::write_command(out, &["GET", &key])).await?;
    Ok(matches!(&replies[..], [Ok(value)] if first_text(value) == "1"))
}
