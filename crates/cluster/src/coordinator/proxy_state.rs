//! The state that all coordinators of a proxy share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redlockd_redis::metrics::Metrics;
use redlockd_redis::node::time_and_random::Env;
use tokio_util::sync::CancellationToken;

use super::client_activity::ClientActivity;

/// The state of a proxy that belongs to no node group and no thread. It outlives address reloads.
pub(crate) struct ProxyState {
    /// A random ID, which changes with each start.
    pub(crate) id: String,
    /// The display name, which is normally the host and port.
    pub(crate) name: String,
    pub(crate) env: Arc<dyn Env>,
    /// The metrics that describe no single Redis server.
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) client_activity: Arc<ClientActivity>,
    /// The token that is cancelled when the proxy stops granting locks.
    pub(crate) draining: CancellationToken,
    shutdown_announced: AtomicBool,
}

impl ProxyState {
    pub(crate) fn new(name: String, env: Arc<dyn Env>, metrics: Metrics) -> Self {
        Self {
            id: format!("{:016x}", env.random()),
            name,
            client_activity: Arc::new(ClientActivity::new(env.clone())),
            env,
            metrics: Arc::new(metrics),
            draining: CancellationToken::new(),
            shutdown_announced: AtomicBool::new(false),
        }
    }

    pub(crate) fn announce_shutdown(&self) {
        self.shutdown_announced.store(true, Ordering::Relaxed);
    }

    /// Returns whether the proxy has announced its shutdown or is draining.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown_announced.load(Ordering::Relaxed) || self.draining.is_cancelled()
    }
}
