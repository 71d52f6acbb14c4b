//! Reads when the certificates on both sides of a connection to Redis expire.
//!
//! An open connection outlives its certificates, and does not show their replacements. Each reading
//! therefore uses a new connection.

use std::sync::Arc;
use std::time::Duration;

use super::redis::RedisNode;
use crate::node::address::ServerAddress;
use crate::node::time_and_random::Env;
use crate::tls::nodes::NodeTls;
use crate::tls::validity::ValidityPeriod;
use crate::tls::validity_recorder::ValidityRecorder;

/// The validity periods of the chains that a new connection to one node uses.
#[derive(Clone, Copy, Debug)]
pub struct NodeCertificates {
    /// The proxy's chain, or `None` without a client certificate.
    pub client: Option<ValidityPeriod>,
    /// The chain that expires first among the node's server and the Sentinels or cluster members
    /// that were asked for it. `None` if no chain was verified.
    pub server: Option<ValidityPeriod>,
}

impl NodeCertificates {
    /// Connects to the encrypted `address`, for at most `timeout` unless DNS is slow.
    pub async fn read(
        address: &ServerAddress,
        tls: &NodeTls,
        timeout: Duration,
        env: &dyn Env,
    ) -> Self {
        let mut loaded = tls.current();
        let client = loaded.client_validity;
        let Some(recorder) = ValidityRecorder::install(&mut loaded) else {
            return Self { client, server: None };
        };

        let tls = Arc::new(NodeTls::fixed(loaded));
        let node = RedisNode::new(address, Some(tls), timeout, false);
        // Only the handshake matters. The node's own link reports every failure.
        let attempt = || async {
            tokio::select! {
                biased;
                opened = node.open() => opened.map(drop).map_err(drop),
                () = env.sleep_until(env.now() + timeout) => Err(()),
            }
        };
        let _ = node.retry_while_dns_is_slow(attempt).await;

        Self { client, server: recorder.earliest() }
    }
}
